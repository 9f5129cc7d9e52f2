"""Causes as text, in run folders, and from run folders that stored only the text."""

import json
from dataclasses import replace

import pytest

from ray_gossip.events.causes import (
    Cause,
    Code,
    attach_peer_indices_to_causes,
    cause_codes,
    describe_causes,
    main_cause_code,
)
from ray_gossip.events.records import to_json
from ray_gossip.migrations.runs import parse_causes
from ray_gossip.swarm.link.external_records import pack_record, unpack_record
from ray_gossip.telemetry.replay import read_records
from tests.unit.telemetry_records import finished, report

CAUSES = (Cause(Code.NO_GROUP, "3"), Cause(Code.UNREACHABLE, peer_index=1), Cause(Code.TOO_LATE, "2.5", 102))
TEXT = "no group of 3: peer-01 could not be reached; peer-102 did not come within 2.5 s"


def read_back(folder, *events):
    (folder / "events.jsonl").write_text("".join(f"{json.dumps(event)}\n" for event in events))
    return list(read_records(folder))


def test_causes_are_formatted_as_one_line():
    assert describe_causes(CAUSES) == TEXT
    assert describe_causes([Cause(Code.INCOMPLETE, "40%")]) == "40% of the mean arrived"
    assert describe_causes([Cause(Code.OTHER, "{0} {x}")]) == "{0} {x}"


def test_same_main_cause_is_chosen_regardless_of_order_of_causes():
    assert main_cause_code(CAUSES) is main_cause_code(reversed(CAUSES)) is Code.UNREACHABLE


def test_failure_cause_names_peer_that_sent_it_not_peer_index_it_claims():
    claimed = {"B": Cause(Code.BUSY, peer_index=0), "A": Cause(Code.LOST), "unknown": Cause(Code.LOST, peer_index=0)}
    assert [cause.peer_index for cause in attach_peer_indices_to_causes(claimed, {"A": 1, "B": 2})] == [1, 2, None]


def test_causes_round_trip_through_event_log_and_wire_format(tmp_path):
    sent = replace(report(0, 1, outcome="alone"), cause="in other words", causes=CAUSES)
    assert read_back(tmp_path, to_json(sent)) == [sent]
    assert unpack_record(pack_record(sent)) == sent


def test_cause_codes_are_recovered_from_text_only_event_log(tmp_path):
    notice = {"event": "Notice", "peer_index": 1, "wall_time": 1.0}
    round, end, restarted, restored = read_back(
        tmp_path,
        to_json(report(0, 1)) | {"cause": TEXT},
        to_json(finished(0)) | {"final_cause": "no other member in the swarm"},
        notice | {"text": "trouble: it follows from the other records"},
        notice | {"text": "the libp2p daemon of this peer died; another one took its place after 0.4 s"},
        notice | {"text": "the training has diverged: its loss is not finite; it goes on with the model of peer-00"},
    )
    assert round.cause == TEXT
    assert round.causes == tuple(cause._replace(detail="") for cause in CAUSES)
    assert end.final_causes == (Cause(Code.NO_OTHERS),)
    assert (restarted.code, restarted.took_s, restored.code) == ("restarted", 0.4, "restored")


@pytest.mark.parametrize("code", Code, ids=lambda code: code.name)
def test_every_cause_code_is_parsed_from_its_stored_text(code):
    assert code in cause_codes(parse_causes(f"peer-01 {code}"))
