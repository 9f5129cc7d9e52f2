"""The records that the DHT accepts."""

import math

import pytest
from hivemind.dht.crypto import DHTRecord
from hivemind.utils import MSGPackSerializer, get_dht_time

from ray_gossip.swarm.network.dht import FormatValidator

DAY_S = 24 * 3600.0


def is_accepted(value, lifetime_s=60.0):
    return FormatValidator().validate(DHTRecord(b"key", b"", value, get_dht_time() + lifetime_s))


def test_oversized_or_unreadable_record_is_rejected():
    assert is_accepted(MSGPackSerializer.dumps(bytes(1000)))
    assert not is_accepted(MSGPackSerializer.dumps(bytes(100_000)))
    assert not is_accepted(b"\xc1")


@pytest.mark.parametrize("lifetime_s", [9 * DAY_S, math.inf, math.nan])
def test_record_that_outlives_index_claim_is_rejected(lifetime_s):
    assert is_accepted(b"\x01", 7 * DAY_S)
    assert not is_accepted(b"\x01", lifetime_s)
