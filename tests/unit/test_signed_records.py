"""Signed DHT records."""

from dataclasses import replace

import pytest
from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric import rsa
from hivemind.dht.crypto import DHTRecord
from hivemind.p2p import P2P
from hivemind.proto import crypto_pb2
from hivemind.utils import MSGPackSerializer, get_dht_time
from hypothesis import given
from hypothesis import strategies as st

from ray_gossip.hive.dht_records import ReadableRecords, SignedRecords, make_identity


@pytest.fixture(params=["ed25519", "rsa"], scope="module")
def peer(request, tmp_path_factory):
    path = tmp_path_factory.mktemp("identity") / "key"
    if request.param == "rsa":
        P2P.generate_identity(str(path))
    else:
        make_identity(path)
    records = SignedRecords(path.read_bytes())
    return records, records._own


def record_of(owner, value=b"value"):
    return DHTRecord(b"key", MSGPackSerializer.dumps(owner), value, 1234.5)


def test_a_signed_record_passes_and_any_change_fails(peer):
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


def test_a_record_in_the_name_of_another_peer_fails(peer, tmp_path):
    records, own = peer
    make_identity(tmp_path / "other")
    other = SignedRecords((tmp_path / "other").read_bytes())
    record = record_of(own)
    assert not records.validate(replace(record, value=other.sign_value(record)))
    signed_as_itself = other.sign_value(record_of(other._own))
    assert not records.validate(replace(record, value=signed_as_itself))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("exponent", "bits", "is_taken"), [(65537, 2048, True), (3, 2048, False), (65537, 5120, False)]
)
def test_keys_that_are_slow_to_verify_are_rejected(exponent, bits, is_taken):
    """An exponent of thousands of bits blocks the DHT's event loop for 30 ms."""
    key = rsa.generate_private_key(public_exponent=exponent, key_size=bits)
    der = key.private_bytes(
        serialization.Encoding.DER, serialization.PrivateFormat.TraditionalOpenSSL, serialization.NoEncryption()
    )
    records = SignedRecords(crypto_pb2.PrivateKey(key_type=crypto_pb2.RSA, data=der).SerializeToString())
    record = record_of(records._own)
    assert records.validate(replace(record, value=records.sign_value(record))) is is_taken


def test_a_record_without_an_owner_fails(peer):
    records, own = peer
    signed = records.sign_value(record_of(own))
    for value in (b"value", signed):
        assert not records.validate(record_of(None, value))


@given(subkey=st.binary(max_size=80), value=st.binary(max_size=400))
def test_a_malformed_record_fails_without_an_exception(subkey, value):
    records = SignedRecords(b"\x08\x01\x12\x40" + bytes(64))
    record = DHTRecord(b"key", subkey, value, 1.0)
    assert not records.validate(record)
    records.strip_value(record)


def test_an_oversized_record_is_rejected():
    for size, is_taken in ((1000, True), (100_000, False)):
        value = MSGPackSerializer.dumps(bytes(size))
        assert ReadableRecords().validate(DHTRecord(b"key", b"", value, get_dht_time() + 60)) is is_taken
