"""Deep copies of a state keep its values and its ties."""

import io

import pytest
import torch
from torch import nn

from ray_gossip.state.tensors.tensor_memory import copy_state_to_cpu, have_same_bytes, iter_tensor_bytes


def test_state_copy_preserves_tied_weights():
    embedding, head = nn.Embedding(1000, 8), nn.Linear(8, 1000, bias=False)
    head.weight = embedding.weight
    model = nn.Sequential(embedding, head)
    copy = copy_state_to_cpu({"model": model.state_dict(), "more": [embedding.weight.t(), embedding.weight[:1]]})
    file = io.BytesIO()
    torch.save(copy["model"], file)
    assert len(file.getvalue()) < 1.2 * 1000 * 8 * 4
    with torch.no_grad():
        embedding.weight.zero_()
    assert copy["model"]["0.weight"].abs().sum() > 0
    assert torch.equal(copy["more"][0], copy["model"]["1.weight"].t())
    assert copy["more"][1].shape == (1, 8)


def test_different_views_of_same_memory_are_copied_correctly():
    numbers = torch.tensor([1 + 2j, 3 + 4j])
    views = {"whole": numbers, "first": numbers[:1], "conj": numbers.conj(), "real": torch.view_as_real(numbers)}
    views |= {"square": torch.arange(4.0).view(2, 2), "none": torch.empty(0), "also none": torch.empty(0, 3)}
    views["turned"] = views["square"].t()
    for name, copy in copy_state_to_cpu(views).items():
        assert torch.equal(copy, views[name]), name


def test_temporary_tensors_at_reused_address_are_copied_separately():
    class Made(dict[str, int]):
        def items(self):
            return ((key, torch.full((1000,), value)) for key, value in super().items())

    found = copy_state_to_cpu(Made({str(value): value for value in range(20)}))
    assert [int(found[str(value)][0]) for value in range(20)] == [*range(20)]


@pytest.mark.parametrize(
    "view",
    [lambda x: x, lambda x: x.view(2, -1), lambda x: x.view(1000, -1).t(), lambda x: x[:5].expand(10**6, 5)],
    ids=["flat", "long rows", "transposed", "expanded"],
)
def test_bytes_of_large_tensor_come_in_small_pieces_in_row_major_order(view):
    tensor = view(torch.arange(5_000_000, dtype=torch.float32))
    pieces = list(iter_tensor_bytes(tensor))
    assert max(map(len, pieces)) <= 2**23
    assert b"".join(pieces) == tensor.contiguous().numpy().tobytes()


def test_comparison_in_pieces_ignores_strides_and_finds_last_difference():
    tensor = torch.full((2000, 2000), torch.nan)
    other = tensor.clone().t()
    assert have_same_bytes(tensor, other)
    other[-1, -1] = 0.0
    assert not have_same_bytes(tensor, other)
