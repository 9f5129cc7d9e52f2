"""The records that the DHT accepts: within a quota, readable, and signed by the peer that they name."""

from dataclasses import replace

import pytest
from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric import rsa
from hivemind.dht.crypto import DHTRecord
from hivemind.dht.validation import CompositeValidator
from hivemind.p2p import P2P
from hivemind.proto import crypto_pb2
from hivemind.utils import MSGPackSerializer, get_dht_time
from hypothesis import given
from hypothesis import strategies as st
from ray_gossip.hive.dht_validators import FormatValidator, QuotaValidator, SignatureValidator, write_new_identity

KB, DAY_S = 1024, 24 * 3600.0
NOW = 1e9


@pytest.fixture
def clock(monkeypatch):
    now = [NOW]
    monkeypatch.setattr("ray_gossip.hive.dht_validators.get_dht_time", lambda: now[0])
    monkeypatch.setattr("ray_gossip.hive.dht_validators.monotonic", lambda: now[0])
    return now


def record(name, *, kilobytes=7, expires=NOW + 15.0):
    """Returns a record that takes 8 KB with its overhead, plus 2 KB of headroom if it is short-lived."""
    return DHTRecord(b"key", name.to_bytes(4, "big"), bytes(kilobytes * KB), expires)


def num_taken(records, names, *, expires):
    return sum(records.validate(record(name, expires=expires)) for name in names)


def test_full_quota_rejects_new_records_until_old_ones_expire(clock):
    records = QuotaValidator(max_short_lived_bytes=1000 * KB, max_long_lived_bytes=100 * KB)
    assert num_taken(records, range(500), expires=NOW + 15.0) == 100
    clock[0] += 14.0
    assert num_taken(records, range(500, 600), expires=NOW + 29.0) == 0
    clock[0] += 2.0
    assert num_taken(records, range(500, 700), expires=NOW + 31.0) == 100


def test_long_lived_and_short_lived_records_have_separate_quotas(clock):
    records = QuotaValidator(max_short_lived_bytes=1000 * KB, max_long_lived_bytes=100 * KB)
    assert num_taken(records, range(1000), expires=NOW + 7 * DAY_S) == 12
    assert num_taken(records, range(1000, 2000), expires=NOW + 15.0) == 100


def test_growing_record_counts_against_quota_at_current_size(clock):
    records = QuotaValidator(max_short_lived_bytes=100 * KB)
    assert all(records.validate(record(0, expires=NOW + 1.0 + step / 100)) for step in range(50))
    assert records.validate(record(0, kilobytes=57, expires=NOW + 2.0))
    assert not records.validate(record(1, kilobytes=57))
    assert records.validate(record(1, kilobytes=37))
    assert not records.validate(record(0, kilobytes=60, expires=NOW + 3.0))


def test_smaller_but_older_version_of_stored_record_frees_no_quota(clock):
    records = QuotaValidator(max_short_lived_bytes=1000 * KB)
    names = range(100)
    assert num_taken(records, names, expires=NOW + 500.0) == 100
    assert all(records.validate(record(name, kilobytes=0, expires=NOW + 400.0)) for name in names)
    assert not records.validate(record(1000, kilobytes=0))


def test_existing_record_may_grow_slightly_when_quota_is_full(clock):
    records = QuotaValidator(max_short_lived_bytes=1000 * KB)
    assert records.validate(record(0))
    assert num_taken(records, range(1, 1000), expires=NOW + 500.0) == 99
    assert not records.validate(record(1000, kilobytes=0, expires=NOW + 16.0))
    grown = record(0, expires=NOW + 16.0)
    assert records.validate(replace(grown, value=grown.value + bytes(2000)))


def test_records_rejected_by_other_validators_use_no_quota():
    bounded = QuotaValidator(max_short_lived_bytes=100 * KB)
    both = CompositeValidator([bounded, FormatValidator()])
    for name in range(100):
        assert not both.validate(DHTRecord(b"key", name.to_bytes(4, "big"), b"\xc1" * 10 * KB, 0.0))
    assert bounded.validate(record(0, kilobytes=97, expires=1.0))


# Signatures.


@pytest.fixture(params=["ed25519", "rsa"], scope="module")
def peer(request, tmp_path_factory):
    path = tmp_path_factory.mktemp("identity") / "key"
    if request.param == "rsa":
        P2P.generate_identity(str(path))
    else:
        write_new_identity(path)
    records = SignatureValidator(path.read_bytes())
    return records, records._own


def record_of(owner, value=b"value"):
    return DHTRecord(b"key", MSGPackSerializer.dumps(owner), value, 1234.5)


def test_signed_record_is_accepted_only_if_unmodified(peer):
    records, own = peer
    record = record_of(own)
    signed = replace(record, value=records.sign_value(record))
    assert records.validate(signed)
    assert records.strip_value(signed) == b"value"
    for changed in (
        replace(signed, key=b"other"),
        replace(signed, expiration_time=9999.0),
        replace(signed, value=b"w" + signed.value[1:]),
        replace(signed, subkey=MSGPackSerializer.dumps(b"x" + own[1:])),
        record,
    ):
        assert not records.validate(changed)


def test_record_signed_by_wrong_peer_is_rejected(peer, tmp_path):
    records, own = peer
    write_new_identity(tmp_path / "other")
    other = SignatureValidator((tmp_path / "other").read_bytes())
    record = record_of(own)
    assert not records.validate(replace(record, value=other.sign_value(record)))
    signed_as_itself = other.sign_value(record_of(other._own))
    assert not records.validate(replace(record, value=signed_as_itself))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("exponent", "bits", "is_taken"), [(65537, 2048, True), (3, 2048, False), (65537, 5120, False)]
)
def test_rsa_keys_with_unusual_exponent_or_size_are_rejected(exponent, bits, is_taken):
    """An exponent of thousands of bits blocks the DHT's event loop for 30 ms."""
    key = rsa.generate_private_key(public_exponent=exponent, key_size=bits)
    der = key.private_bytes(
        serialization.Encoding.DER, serialization.PrivateFormat.TraditionalOpenSSL, serialization.NoEncryption()
    )
    records = SignatureValidator(crypto_pb2.PrivateKey(key_type=crypto_pb2.RSA, data=der).SerializeToString())
    record = record_of(records._own)
    assert records.validate(replace(record, value=records.sign_value(record))) is is_taken


def test_record_without_owner_is_rejected(peer):
    records, own = peer
    signed = records.sign_value(record_of(own))
    for value in (b"value", signed):
        assert not records.validate(record_of(None, value))


@given(subkey=st.binary(max_size=80), value=st.binary(max_size=400))
def test_malformed_record_is_rejected_without_raising(subkey, value):
    records = SignatureValidator(b"\x08\x01\x12\x40" + bytes(64))
    record = DHTRecord(b"key", subkey, value, 1.0)
    assert not records.validate(record)
    records.strip_value(record)


def test_oversized_record_is_rejected():
    for size, is_taken in ((1000, True), (100_000, False)):
        value = MSGPackSerializer.dumps(bytes(size))
        assert FormatValidator().validate(DHTRecord(b"key", b"", value, get_dht_time() + 60)) is is_taken
