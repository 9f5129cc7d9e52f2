"""A donor survives any request for its model, and the joining peer gets the optimizer's state or says why not."""

import json
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace

import pytest
import torch
from torch import nn
from torch.optim import LBFGS, SGD, Adam, SparseAdam

from ray_gossip.state.loop_state import LoopState
from ray_gossip.state.tensors.model_state import ModelState
from ray_gossip.swarm.joining.snapshot import Snapshot
from ray_gossip.swarm.link.ipc import load_from_memfd, save_to_memfd
from ray_gossip.system import usage
from tests.unit.swarm.joining.test_joining import ScriptedNetwork, entry
from tests.unit.swarm.network.local_donors import DonorStub, download

NO_STATE = "this peer got the swarm's model, but no optimizer state: "


class Peer:
    def __init__(self, make_optimizer, model=None):
        self.model = model or nn.Embedding(6, 4)
        self.optimizer = make_optimizer and make_optimizer(self.model.parameters())
        averaged = ModelState(self.model)
        self.snapshot = Snapshot(torch.empty(averaged.size), averaging_state=dict, usual_step_s=lambda: 30.0)
        self.snapshot.attach(LoopState(self.model, averaged, self.optimizer))

    def train(self):
        def closure():
            self.optimizer.zero_grad()
            loss = (self.model(torch.tensor([0, 2, 5])) - 1).pow(4).mean()
            loss.backward()
            return loss

        for _ in range(3):
            self.optimizer.step(closure)
        return self

    def request(self):
        """Returns the future of a request that the training thread has answered."""
        with ThreadPoolExecutor(1) as pool:
            asked = pool.submit(self.snapshot.copy_for_transfer)
            while not asked.done():
                self.snapshot.serve_model_requests(7, within_s=0.01)
        return asked

    def download(self, donor):
        """Returns the donor's model after the whole way through both network processes."""
        model = load_from_memfd(save_to_memfd(donor.request().result()), is_read_only=True)
        arrived = download(DonorStub(model), unaveraged_digest=self.snapshot.unaveraged_digest())
        return load_from_memfd(save_to_memfd(arrived))

    def join(self, donor):
        """Takes over the donor's model, and returns the warnings."""
        warnings = self.snapshot.load_transferred_model(self.download(donor))
        assert torch.equal(self.model.weight, donor.model.weight)
        return warnings


def momentum(parameters):
    return SGD(parameters, lr=0.1, momentum=0.9)


class EightBit(SGD):
    """Keeps its momentum as uint8 with a scale, as bitsandbytes does."""

    @torch.no_grad()
    def step(self, closure):
        with torch.enable_grad():
            closure()
        (parameter,) = self.param_groups[0]["params"]
        state = self.state[parameter]
        old = (state["codes"].view(torch.int8) * state["scale"]) if state else 0.0
        new = 0.9 * old + parameter.grad
        state["scale"] = new.abs().max() / 127
        state["codes"] = (new / state["scale"]).to(torch.int8).view(torch.uint8)
        parameter -= 0.1 * new


class WithoutStateDict(Adam):
    def state_dict(self):
        pytest.fail("state_dict() may wait for other ranks")

    def load_state_dict(self, state_dict):
        pytest.fail("load_state_dict() may wait for other ranks")


class Wrapper(torch.optim.Optimizer):
    def __init__(self, params):
        super().__init__(params, {})
        self.inner = Adam(self.param_groups[0]["params"], lr=0.1)

    def step(self, closure):
        self.inner.step(closure)


class Quantized(torch.Tensor):
    """Wraps its codes, as the tensors of torchao do."""

    @staticmethod
    def __new__(cls, codes):
        return torch.Tensor._make_wrapper_subclass(cls, codes.shape, dtype=torch.float32)

    def __init__(self, codes):
        self.codes = codes

    def __tensor_flatten__(self):
        return ["codes"], None

    @classmethod
    def __torch_dispatch__(cls, function, types, args, kwargs=None):
        if function in (torch.ops.aten.detach.default, torch.ops.aten.copy_.default):
            return cls(args[0].codes)
        raise NotImplementedError(function)


@pytest.mark.parametrize(
    ("make_optimizer", "is_sparse"),
    [
        (momentum, True),
        (lambda parameters: SparseAdam(parameters, lr=0.1), True),
        (lambda parameters: LBFGS(parameters, lr=0.1, max_iter=2), False),
        (EightBit, False),
        (lambda parameters: WithoutStateDict(parameters, lr=0.1), False),
        (Wrapper, False),
    ],
    ids=["sparse momentum", "SparseAdam", "LBFGS", "uint8", "no state_dict", "wrapper"],
)
def test_joining_peer_trains_like_donor_after_loading_optimizer_state(make_optimizer, is_sparse):
    torch.manual_seed(0)
    donor, joining, stateless = (Peer(make_optimizer, nn.Embedding(6, 4, sparse=is_sparse)) for _ in range(3))
    assert joining.join(donor.train()) == []
    stateless.model.load_state_dict(donor.model.state_dict())
    expected = donor.train().model.weight
    torch.testing.assert_close(joining.train().model.weight, expected, atol=1e-6 if is_sparse else 0.0, rtol=0.0)
    assert not torch.allclose(stateless.train().model.weight, expected, atol=1e-5, rtol=0.0)


def holding_itself():
    found = []
    found.append(found)
    return found


@pytest.mark.parametrize(
    ("make_value", "reason"),
    [
        (lambda: Quantized(torch.zeros(3, dtype=torch.uint8)), "the donor's holds a Quantized, which cannot be sent"),
        (torch.Generator, "the donor's holds a Generator, which cannot be sent"),
        (holding_itself, "RecursionError"),
        (lambda: torch.tensor(torch.nan), "the donor's is not finite"),
    ],
)
def test_joining_peer_warns_with_reason_when_optimizer_state_is_untransferable(make_value, reason):
    donor, joining = Peer(Adam).train(), Peer(Adam)
    donor.optimizer.state[donor.model.weight]["extra"] = make_value()
    (warning,) = joining.join(donor)
    assert warning.startswith(NO_STATE + reason)
    assert not joining.optimizer.state
    joining.train()
    donor.train()


def with_extra_parameter(parameters):
    return Adam([*parameters, nn.Parameter(torch.zeros(1))])


@pytest.mark.parametrize(
    ("make_optimizer", "reason"),
    [
        (momentum, "the donor's optimizer is Adam, and this one is SGD"),
        (with_extra_parameter, "the donor's Adam has other parameters in its groups, or has them in another order"),
        (lambda parameters: Adam(parameters, amsgrad=True), "the donor's Adam differs from this one in amsgrad"),
    ],
)
def test_joining_peer_warns_when_optimizer_differs_from_donor(make_optimizer, reason):
    joining = Peer(make_optimizer)
    assert joining.join(Peer(Adam).train()) == [NO_STATE + reason]
    assert not joining.optimizer.state
    joining.train()


def test_joining_peer_warns_when_donor_has_no_optimizer():
    assert Peer(Adam).join(Peer(None)) == [NO_STATE + "the donor did not pass its optimizer to join"]


def test_joining_peer_warns_when_optimizer_stores_state_in_attributes():
    class Hiding(SGD):
        def state_dict(self):
            return {"history": self.history}

    donor = Peer(Hiding)
    donor.optimizer.history = [torch.ones(3)]
    assert Peer(Hiding).join(donor) == [NO_STATE + "Hiding keeps its state outside of optimizer.state"]


def test_low_memory_donor_sends_model_without_optimizer_state(monkeypatch):
    donor = Peer(Adam).train()
    monkeypatch.setattr(usage, "free_and_total_memory", lambda: (4 * donor.model.weight.nbytes + 50, 10**9))
    assert Peer(Adam).join(donor) == [NO_STATE + "the donor's machine has no memory left for a copy of it"]


def test_donor_copy_error_fails_request_without_crashing_training_thread():
    donor = Peer(Adam).train()
    weight, donor.model.weight = donor.model.weight, nn.Parameter(torch.zeros(1))
    assert "weight is [1]" in str(donor.request().exception())
    donor.model.weight = weight
    assert Peer(Adam).join(donor) == []


def with_description(memory, description):
    return memory | {next(iter(memory)): torch.tensor([*json.dumps(description).encode()], dtype=torch.uint8)}


@pytest.mark.parametrize(
    "damage",
    [
        lambda memory: dict([*memory.items()][:-1]),
        lambda memory: {
            name: tensor + 100 if tensor.dtype is torch.int64 else tensor for name, tensor in memory.items()
        },
        lambda memory: with_description(memory, {"optimizers": [3]}),
        lambda memory: with_description(memory, {"reason": "\x1b[2J"}),
        lambda memory: {"SGD/0": torch.zeros(1)},
    ],
    ids=["missing tensor", "index out of range", "wrong structure", "control characters", "unknown keys"],
)
def test_joining_peer_warns_and_continues_after_malformed_optimizer_state(damage):
    donor, joining = (Peer(momentum, nn.Embedding(6, 4, sparse=True)) for _ in range(2))
    arrived = joining.download(donor.train())
    (warning,) = joining.snapshot.load_transferred_model(
        replace(arrived, optimizer_state=damage(arrived.optimizer_state))
    )
    assert warning.startswith(NO_STATE)
    assert warning.isprintable()
    assert not joining.optimizer.state
    joining.train()


def test_missing_optimizer_state_is_reported_only_once():
    own = Peer(Adam)
    answers = [own.download(Peer(None))]
    network = ScriptedNetwork(*answers, *answers)
    joining = entry(network, own.snapshot)
    joining._download_from_advanced_peer()
    joining._download_from_advanced_peer()
    assert [notice.text.startswith(NO_STATE) for notice in network.notices] == [True]


def with_buffer(buffer):
    model = nn.Embedding(6, 4)
    model.register_buffer("table", buffer)
    return model


@pytest.mark.filterwarnings("ignore:Sparse")
@pytest.mark.parametrize("layout", [torch.sparse_coo, torch.sparse_csr, torch.sparse_csc])
def test_joining_peer_receives_sparse_buffer_from_donor(layout):
    tables = [torch.ones(3, 3).triu(), torch.eye(3)]
    donor, joining = (Peer(Adam, with_buffer(table.to_sparse(layout=layout))) for table in tables)
    assert joining.join(donor) == []
    assert joining.model.table.layout is layout
    assert torch.equal(joining.model.table.to_dense(), tables[0])


def test_sparse_buffer_is_transferred_without_dense_conversion():
    graphs = [torch.sparse_coo_tensor([[n], [7]], [1.0], (10**7, 10**7), check_invariants=True) for n in (1, 2)]
    donor, joining = (Peer(Adam, with_buffer(graph)) for graph in graphs)
    assert joining.join(donor) == []
    assert joining.model.table.coalesce().indices().tolist() == [[1], [7]]


@pytest.mark.filterwarnings("ignore:.*quantize")
@pytest.mark.parametrize(
    "quantize",
    [lambda values: Quantized(values.byte()), lambda values: torch.quantize_per_tensor(values, 1.0, 0, torch.quint8)],
    ids=["subclass", "quint8"],
)
def test_joining_peer_warns_only_if_quantized_buffer_differs_from_donor(quantize):
    donor, same, other = (Peer(Adam, with_buffer(quantize(torch.full([3], value)))) for value in (1.0, 1.0, 2.0))
    assert same.join(donor) == []
    assert other.join(donor) == ["quantized tensors and tensor subclasses keep this peer's own values: table"]
