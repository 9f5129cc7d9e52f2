"""Which records of other peers the DHT stores: readable, few enough, and signed by the peer that they name."""

from __future__ import annotations

import hashlib
import struct
from pathlib import Path
from time import monotonic
from typing import Any

from cryptography.exceptions import InvalidSignature
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import padding
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey, Ed25519PublicKey
from cryptography.hazmat.primitives.asymmetric.rsa import RSAPublicKey
from hivemind.dht.crypto import DHTRecord, RecordValidatorBase
from hivemind.proto import crypto_pb2
from hivemind.utils import MSGPackSerializer, get_dht_time

from ray_gossip.gossip.peer_messages import MalformedMessageError, unpack_untrusted

SHORT_LIVED_S = 600.0  # records that expire later are long-lived; ours are the claims to peer indices
_MAX_SHORT_LIVED, _MAX_LONG_LIVED = 2**26, 2**22  # bytes: enough for 10,000 declarations and 4,000 claims
_OVERHEAD = 1024  # bytes that hivemind needs per record
_HEADROOM = 2048  # bytes reserved per record, so that a declaration can grow even when the quota is used up
_PAUSE_S = 1.0  # between two scans for expired records


class _Quota:
    """A byte quota for records. Expired records are dropped when it is used up."""

    def __init__(self, max_bytes: int, headroom: int = 0) -> None:
        self._max_bytes = max_bytes
        self._headroom = headroom
        self._reservations: dict[tuple[bytes, bytes], tuple[int, float]] = {}
        self._bytes = 0
        self._scanned_at = -_PAUSE_S

    def reserve(self, name: tuple[bytes, bytes], num_bytes: int, expires: float) -> bool:
        before, until = self._reservations.get(name, (0, 0.0))
        if expires <= until:
            return True  # the stored record is newer and stays
        if num_bytes > before and self._bytes + num_bytes + self._headroom - before > self._max_bytes:
            self._drop_expired_reservations()
            before, _ = self._reservations.get(name, (0, 0.0))
        reserved = before if num_bytes <= before else num_bytes + self._headroom
        if reserved > before and self._bytes + reserved - before > self._max_bytes:
            return False
        self._reservations[name] = (reserved, expires)
        self._bytes += reserved - before
        return True

    def _drop_expired_reservations(self) -> None:
        if monotonic() < self._scanned_at + _PAUSE_S:
            return
        now = get_dht_time()
        self._scanned_at = monotonic()
        self._reservations = {name: held for name, held in self._reservations.items() if held[1] > now}
        self._bytes = sum(num_bytes for num_bytes, _ in self._reservations.values())


class QuotaValidator(RecordValidatorBase):
    """Rejects records that exceed the quota. A renewed record replaces its previous version."""

    def __init__(
        self, *, max_short_lived_bytes: int = _MAX_SHORT_LIVED, max_long_lived_bytes: int = _MAX_LONG_LIVED
    ) -> None:
        self._short_lived = _Quota(max_short_lived_bytes, _HEADROOM)
        self._long_lived = _Quota(max_long_lived_bytes)

    def validate(self, record: DHTRecord) -> bool:
        quota = self._long_lived if record.expiration_time - get_dht_time() > SHORT_LIVED_S else self._short_lived
        num_bytes = len(record.value) + _OVERHEAD
        return quota.reserve((record.key, record.subkey), num_bytes, record.expiration_time)

    @property
    def priority(self) -> int:
        """The lowest priority, so that only records that pass all other validators use the quota."""
        return -1


_MAX_RECORD_BYTES = 64 * 1024  # our largest record, a declaration with a sketch, has a few thousand
_MAX_LIFETIME_S = 8 * 24 * 3600.0  # a claim to a peer index lasts a week


class FormatValidator(RecordValidatorBase):
    """Rejects records that are too large, expire too late, or cannot be unpacked."""

    def validate(self, record: DHTRecord) -> bool:
        # the negation also rejects NaN
        if len(record.value) > _MAX_RECORD_BYTES or not record.expiration_time - get_dht_time() <= _MAX_LIFETIME_S:
            return False
        try:
            unpack_untrusted(record.value)
        except MalformedMessageError:
            return False
        return True


_LENGTHS = struct.Struct("!HH")  # of the signature and of the public key, at the end of an entry
_ED25519_KEY = b"\x08\x01\x12\x40"  # libp2p's protobuf of a private key: its type, then seed and public key
_ED25519_ID = b"\x00\x24\x08\x01\x12\x20"  # prefix of a peer id that contains the public key
_SHA256_ID = b"\x12\x20"  # prefix of a peer id that is the digest of a public key
_RSA_EXPONENT, _RSA_BITS = 65537, 4096  # hivemind's exponent and our size limit; other keys can take seconds to verify
_MAX_VERIFIED = 10_000
_PADDING = padding.PSS(mgf=padding.MGF1(hashes.SHA256()), salt_length=padding.PSS.DIGEST_LENGTH)


def write_new_identity(path: Path) -> None:
    """Writes the key of a new peer id to a file."""
    key = Ed25519PrivateKey.generate()
    path.write_bytes(_ED25519_KEY + key.private_bytes_raw() + key.public_key().public_bytes_raw())


class SignatureValidator(RecordValidatorBase):
    """Signs this peer's records, and verifies that each record is signed by the peer in its subkey.

    Args:
        identity: the key of this peer's id, as libp2p writes it: Ed25519 or RSA.
    """

    def __init__(self, identity: bytes) -> None:
        self._identity = identity
        self._verified = set[bytes]()  # digests of verified records
        if identity.startswith(_ED25519_KEY):
            key = Ed25519PrivateKey.from_private_bytes(identity[4:36])
            self._public = b""
            self._own = _ED25519_ID + key.public_key().public_bytes_raw()
        else:
            public = self._rsa_private_key().public_key()
            self._public = public.public_bytes(
                serialization.Encoding.DER, serialization.PublicFormat.SubjectPublicKeyInfo
            )
            self._own = _rsa_peer_id(self._public)

    def sign_value(self, record: DHTRecord) -> bytes:
        if _record_owner_id(record) != self._own:
            return record.value  # unsigned, so every node rejects it
        content = _bytes_to_sign(record, record.value)
        if self._public:
            signature = self._rsa_private_key().sign(content, _PADDING, hashes.SHA256())
        else:
            signature = Ed25519PrivateKey.from_private_bytes(self._identity[4:36]).sign(content)
        return record.value + signature + self._public + _LENGTHS.pack(len(signature), len(self._public))

    def validate(self, record: DHTRecord) -> bool:
        # Each read of the members returns the same records from about twenty nodes.
        digest = hashlib.blake2b(_bytes_to_sign(record, record.value), digest_size=16).digest()
        if digest in self._verified:
            return True
        is_valid = self._verify_signature(record)
        if is_valid:
            if len(self._verified) >= _MAX_VERIFIED:
                self._verified.clear()
            self._verified.add(digest)
        return is_valid

    def _verify_signature(self, record: DHTRecord) -> bool:
        owner = _record_owner_id(record)
        parts = _split_signed_value(record.value)
        if owner is None or parts is None:
            return False
        value, signature, public = parts
        content = _bytes_to_sign(record, value)
        try:
            if owner.startswith(_ED25519_ID) and not public:
                Ed25519PublicKey.from_public_bytes(owner[len(_ED25519_ID) :]).verify(signature, content)
                return True
            key = _parse_public_key(public)
            if not isinstance(key, RSAPublicKey) or _rsa_peer_id(public) != owner:
                return False
            if key.public_numbers().e != _RSA_EXPONENT or key.key_size > _RSA_BITS:
                return False
            key.verify(signature, content, _PADDING, hashes.SHA256())
        except (InvalidSignature, ValueError):
            return False
        return True

    def strip_value(self, record: DHTRecord) -> bytes:
        parts = _split_signed_value(record.value)
        return record.value if parts is None else parts[0]

    @property
    def priority(self) -> int:
        """The highest priority, so that this validator signs last and validates first."""
        return 10

    def _rsa_private_key(self) -> Any:
        data = crypto_pb2.PrivateKey.FromString(self._identity).data
        return serialization.load_der_private_key(data, password=None)


def _parse_public_key(public: bytes) -> Any:
    """Parses a DER public key. Raises ValueError if it is invalid."""
    try:
        return serialization.load_der_public_key(public)
    except Exception as error:  # cryptography raises various errors for untrusted bytes
        raise ValueError("no public key") from error


def _record_owner_id(record: DHTRecord) -> bytes | None:
    """Returns the peer id in the subkey of a record, or None."""
    try:
        name = MSGPackSerializer.loads(record.subkey)
    except Exception:  # msgpack raises various errors for untrusted bytes
        return None
    return name if isinstance(name, bytes) else None


def _split_signed_value(value: bytes) -> tuple[bytes, bytes, bytes] | None:
    """Splits a signed value into content, signature and public key. Returns None if it is too short."""
    if len(value) < _LENGTHS.size:
        return None
    of_signature, of_public = _LENGTHS.unpack(value[-_LENGTHS.size :])
    begin = len(value) - _LENGTHS.size - of_signature - of_public
    if begin < 0:
        return None
    return value[:begin], value[begin : begin + of_signature], value[begin + of_signature : -_LENGTHS.size]


def _bytes_to_sign(record: DHTRecord, value: bytes) -> bytes:
    """Returns the bytes that are signed: key, subkey, value and expiration time."""
    content: bytes = MSGPackSerializer.dumps([record.key, record.subkey, value, record.expiration_time])
    return content


def _rsa_peer_id(public: bytes) -> bytes:
    """Returns the peer id of an RSA key."""
    wrapped = crypto_pb2.PublicKey(key_type=crypto_pb2.RSA, data=public).SerializeToString()
    return _SHA256_ID + hashlib.sha256(wrapped).digest()
