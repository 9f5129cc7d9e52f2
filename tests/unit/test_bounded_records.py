"""The records that the DHT accepts: within a quota, readable, and signed by the peer that they name."""

from dataclasses import replace

import pytest
from hivemind.dht.crypto import DHTRecord
from hivemind.dht.validation import CompositeValidator

from ray_gossip.hive.dht_records import BoundedRecords, ReadableRecords

KB, DAY_S = 1024, 24 * 3600.0
NOW = 1e9


@pytest.fixture
def clock(monkeypatch):
    now = [NOW]
    monkeypatch.setattr("ray_gossip.hive.dht_records.get_dht_time", lambda: now[0])
    monkeypatch.setattr("ray_gossip.hive.dht_records.monotonic", lambda: now[0])
    return now


def record(name, *, kilobytes=7, expires=NOW + 15.0):
    """Returns a record that takes 8 KB with its overhead, plus 2 KB of headroom if it is short-lived."""
    return DHTRecord(b"key", name.to_bytes(4, "big"), bytes(kilobytes * KB), expires)


def num_taken(records, names, *, expires):
    return sum(records.validate(record(name, expires=expires)) for name in names)


def test_records_are_accepted_until_the_quota_is_full_and_again_after_they_expire(clock):
    records = BoundedRecords(max_short_lived_bytes=1000 * KB, max_long_lived_bytes=100 * KB)
    assert num_taken(records, range(500), expires=NOW + 15.0) == 100
    clock[0] += 14.0
    assert num_taken(records, range(500, 600), expires=NOW + 29.0) == 0
    clock[0] += 2.0
    assert num_taken(records, range(500, 700), expires=NOW + 31.0) == 100


def test_long_lived_records_do_not_use_the_quota_of_declarations(clock):
    records = BoundedRecords(max_short_lived_bytes=1000 * KB, max_long_lived_bytes=100 * KB)
    assert num_taken(records, range(1000), expires=NOW + 7 * DAY_S) == 12
    assert num_taken(records, range(1000, 2000), expires=NOW + 15.0) == 100


def test_a_growing_record_is_counted_at_its_current_size(clock):
    records = BoundedRecords(max_short_lived_bytes=100 * KB)
    assert all(records.validate(record(0, expires=NOW + 1.0 + step / 100)) for step in range(50))
    assert records.validate(record(0, kilobytes=57, expires=NOW + 2.0))
    assert not records.validate(record(1, kilobytes=57))
    assert records.validate(record(1, kilobytes=37))
    assert not records.validate(record(0, kilobytes=60, expires=NOW + 3.0))


def test_an_outdated_record_frees_no_quota(clock):
    records = BoundedRecords(max_short_lived_bytes=1000 * KB)
    names = range(100)
    assert num_taken(records, names, expires=NOW + 500.0) == 100
    assert all(records.validate(record(name, kilobytes=0, expires=NOW + 400.0)) for name in names)
    assert not records.validate(record(1000, kilobytes=0))


def test_a_declaration_may_grow_slightly_when_the_quota_is_full(clock):
    records = BoundedRecords(max_short_lived_bytes=1000 * KB)
    assert records.validate(record(0))
    assert num_taken(records, range(1, 1000), expires=NOW + 500.0) == 99
    assert not records.validate(record(1000, kilobytes=0, expires=NOW + 16.0))
    grown = record(0, expires=NOW + 16.0)
    assert records.validate(replace(grown, value=grown.value + bytes(2000)))


def test_records_that_other_validators_reject_use_no_quota():
    bounded = BoundedRecords(max_short_lived_bytes=100 * KB)
    both = CompositeValidator([bounded, ReadableRecords()])
    for name in range(100):
        assert not both.validate(DHTRecord(b"key", name.to_bytes(4, "big"), b"\xc1" * 10 * KB, 0.0))
    assert bounded.validate(record(0, kilobytes=97, expires=1.0))
