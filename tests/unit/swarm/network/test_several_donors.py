"""A group gives its reference and its answers to a peer that is behind."""

import pytest
import torch

from ray_gossip.mixing.worth import Worth
from ray_gossip.swarm.link.ipc import StateTransfer
from ray_gossip.swarm.protocol.messages import AnswerInfo, AnswersRequest, ModelOrigin
from tests.unit.swarm.codec.test_codec import Swarm
from tests.unit.swarm.network.local_donors import RECEIVER, DonorStub, download, downloader_for, run

SIZE = 150_001
IDS = ("0", "1", "2")


class Rounds:
    """The answers of four real rounds, and the model that a donor would copy after each."""

    def __init__(self):
        swarm = Swarm(2, SIZE, compression="4bit")
        peer = swarm.peers[0]
        self.layout = peer.layout
        self.answers = []
        self.models = []
        for round in range(4):
            previous_id = peer.references[0].id
            plan = swarm.train(1)[0].plan
            content = peer.answer[: self.layout.message_bytes(plan.format)].numpy().copy()
            self.answers.append((AnswerInfo(previous_id, round, plan), content))

            state, origin = peer.read(), ModelOrigin(Worth(age=round), plan.reference_id, round)
            peer.codec.read_blocks(peer.references[0].values, out=state)
            moments = {"moments": torch.full([SIZE // 2], float(round))}
            self.models.append(StateTransfer(local_step=round, state=state, origin=origin, optimizer_state=moments))

    def donors(self, copied_after=(3, 3, 3)):
        stubs = [DonorStub(self.models[round], self.layout) for round in copied_after]
        for stub in stubs:
            stub.donor.answers.keep_for(RECEIVER, 0)
            for answer, content in self.answers:
                stub.donor.answers.add(0, answer, content, members=IDS)
        return stubs


@pytest.fixture(scope="module")
def rounds():
    return Rounds()


def assert_same_reference(arrived, expected):
    assert isinstance(arrived, StateTransfer), arrived
    assert arrived.origin == expected.origin
    assert torch.equal(arrived.state[:SIZE].view(torch.int32), expected.state[:SIZE].view(torch.int32))


@pytest.mark.parametrize("is_whole", [True, False])
@pytest.mark.parametrize("copied_after", [(3, 3, 3), (0, 1, 3), (2, 0, 1)], ids=str)
def test_latest_reference_travels_once_in_parts_from_all_donors(rounds, copied_after, is_whole):
    stubs = rounds.donors(copied_after)
    assert_same_reference(download(*stubs, axis=0, is_whole=is_whole), rounds.models[max(copied_after)])
    assert all(stub.sent_bytes["parameters"] for stub in stubs)
    assert sum(stub.sent_bytes["parameters"] for stub in stubs) == 4 * SIZE
    assert [stub.sent_bytes["rest"] > 0 for stub in stubs] == [is_whole, False, False]


@pytest.mark.parametrize("dying", range(3))
def test_donor_that_dies_midway_costs_only_its_part(rounds, dying):
    stubs = rounds.donors((0, 1, 3))
    stubs[dying].dies_after_bytes = 30_000
    arrived = download(*stubs, axis=0)
    assert_same_reference(arrived, rounds.models[3])
    assert sum(stub.sent_bytes["parameters"] for stub in stubs) == 4 * SIZE
    first_survivor = stubs[1 if dying == 0 else 0]
    torch.testing.assert_close(arrived.optimizer_state, first_survivor.model.optimizer_state)


def test_groupmate_that_lacks_the_later_answers_sends_nothing(rounds):
    stubs = rounds.donors((3, 3, 0))
    stubs[2].donor.answers.clear()
    assert_same_reference(download(*stubs, axis=0), rounds.models[3])
    assert not stubs[2].sent_bytes


def test_one_groupmate_with_wrong_bytes_does_not_prevent_the_download(rounds):
    stubs = rounds.donors()
    stubs[2].alter = lambda chunk: bytes(len(chunk))
    assert_same_reference(download(*stubs, axis=0), rounds.models[3])


@pytest.mark.parametrize("dies_after_bytes", [0, 10_000, 10**9])
def test_peer_gets_each_missed_answer_once_and_no_model(rounds, dies_after_bytes):
    stubs, missed = rounds.donors(), rounds.answers[1:]
    stubs[0].dies_after_bytes = dies_after_bytes

    async def fetch(downloader):
        listed = await downloader.list_answers(IDS, AnswersRequest(0, rounds.models[0].origin.reference_id))
        assert [*listed] == [answer for answer, _ in missed]
        return torch.cat([content async for _, content in downloader.fetch_answers(IDS, 0, listed)])

    arrived = run(fetch(downloader_for(*stubs)), stubs)
    assert torch.equal(arrived, torch.cat([torch.from_numpy(content) for _, content in missed]))
    assert sum(stub.sent_bytes.total() for stub in stubs) == len(arrived)


def test_no_answers_follow_an_unknown_reference(rounds):
    stubs = rounds.donors()
    assert run(downloader_for(*stubs).list_answers(IDS, AnswersRequest(0, 12345)), stubs) is None


def test_offer_keeps_the_latest_answer_if_the_trainer_has_yet_to_apply_some(rounds):
    """A slow peer has listened to two rounds, and serves requests before it applies their answers."""
    stub = DonorStub(rounds.models[1], rounds.layout)
    for answer, content in rounds.answers:
        stub.donor.answers.add(0, answer, content, members=["0"])
    download(stub, axis=0)
    assert stub.donor.answers.answers_since(0, rounds.models[2].origin.reference_id)
