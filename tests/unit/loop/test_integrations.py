"""Callbacks of other trainers: what they refuse, what they hand on, and which part of the data is whose."""

from __future__ import annotations

import importlib
from collections.abc import Iterator
from contextlib import nullcontext
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import numpy as np
import pytest
import torch
from torch import nn
from torch.utils.data import DataLoader, IterableDataset, get_worker_info

import ray_gossip
from ray_gossip.config.schema import parse
from ray_gossip.errors import UserError
from ray_gossip.events.records import Notice
from ray_gossip.integrations import trainer_peer as callback_module
from ray_gossip.integrations.trainer_peer import (
    TrainerPeer,
    check_data_parallel,
    infer_batch_size,
    peer_folder_name,
)
from ray_gossip.loop.metrics import metrics_to_scalars
from ray_gossip.loop.session import Session, use_session


def session_of(peer_index: int, num_peers: int, *, run_id: str = "a-run") -> Session:
    swarm_settings = SimpleNamespace(run_id=run_id)
    identity: Any = SimpleNamespace(peer_index=peer_index, swarm_settings=swarm_settings)
    config = parse({"swarm": {"num_peers": num_peers}})
    return Session(config, identity, torch.device("cpu"))


@pytest.mark.parametrize("num_peers", [1, 2, 3, 7])
@pytest.mark.parametrize("size", [7, 8, 100])
def test_each_sample_belongs_to_exactly_one_shard(num_peers: int, size: int) -> None:
    shards = []
    for index in range(num_peers):
        with use_session(session_of(index, num_peers)):
            shard = ray_gossip.shard_of(list(range(size)))
            shards.append([shard[place] for place in range(len(shard))])
    assert sorted(sample for shard in shards for sample in shard) == list(range(size))
    assert max(map(len, shards)) - min(map(len, shards)) <= 1


@pytest.mark.parametrize("size", [6, 7, 8])
def test_peers_that_average_gradients_get_the_shards_of_distributed_sampler(size: int) -> None:
    for index in range(3):
        session = session_of(index, 3)
        session.config = parse({"swarm": {"num_peers": 3}, "gossip": {"average": "gradients"}})
        with use_session(session):
            expected = torch.utils.data.DistributedSampler(range(size), 3, index, shuffle=False)
            assert [*ray_gossip.shard_of(range(size))] == [*expected]


@pytest.mark.slow
def test_shard_of_hugging_face_dataset_keeps_dataset_type() -> None:
    datasets = pytest.importorskip("datasets")
    whole = datasets.Dataset.from_dict({"text": [f"line {number}" for number in range(10)]})
    with use_session(session_of(1, 3)):
        shard = ray_gossip.shard_of(whole)
    assert isinstance(shard, datasets.Dataset)
    assert shard["text"][:] == ["line 1", "line 4", "line 7"]


class Stream(IterableDataset[int]):
    def __iter__(self) -> Iterator[int]:
        yield from range(10)


@pytest.mark.parametrize("num_workers", [0, 2])
def test_iterable_dataset_items_belong_to_exactly_one_shard(num_workers: int) -> None:
    items: list[int] = []
    for index in range(3):
        with use_session(session_of(index, 3)):
            loader = DataLoader(ray_gossip.shard_of(Stream()), batch_size=None, num_workers=num_workers)
        items += [int(item) for item in loader]
    assert sorted(items) == list(range(10))


class Split(IterableDataset[int]):
    """Gives each worker of a DataLoader a part, as torch's documentation has it."""

    def __iter__(self) -> Iterator[int]:
        worker = get_worker_info()
        yield from range(10) if worker is None else range(worker.id, 10, worker.num_workers)


def hugging_face_stream() -> Any:
    datasets = pytest.importorskip("datasets")
    return datasets.Dataset.from_dict({"number": [*range(10)]}).to_iterable_dataset(num_shards=2)


@pytest.mark.thorough
@pytest.mark.parametrize("stream", [Split, hugging_face_stream])
@pytest.mark.parametrize("num_workers", [0, 2])
def test_worker_aware_iterable_dataset_items_belong_to_exactly_one_shard(stream: Any, num_workers: int) -> None:
    items: list[int] = []
    for index in range(3):
        with use_session(session_of(index, 3)):
            loader = DataLoader(ray_gossip.shard_of(stream()), batch_size=None, num_workers=num_workers)
        items += [int(item["number"] if isinstance(item, dict) else item) for item in loader]
    assert sorted(items) == list(range(10))


def test_sharding_returns_whole_dataset_if_there_is_no_driver_or_no_other_peer() -> None:
    samples = [1, 2, 3]
    assert ray_gossip.shard_of(samples) is samples
    with use_session(session_of(0, 1)):
        assert ray_gossip.shard_of(samples) is samples


def test_peer_beyond_initial_peer_count_gets_same_shard_as_an_initial_peer() -> None:
    with use_session(session_of(5, 2)):
        assert list(ray_gossip.shard_of([0, 1, 2, 3])) == [1, 3]


@pytest.mark.parametrize(
    ("dataset", "line"),
    [
        (3, "shard_of(dataset): a int has neither a length nor an iterator"),
        ([1], "shard_of(dataset): it has 1 sample, and there are 2 peers"),
    ],
)
def test_sharding_rejects_non_dataset_and_dataset_with_too_few_samples(dataset: Any, line: str) -> None:
    with use_session(session_of(0, 2)), pytest.raises(UserError) as error:
        ray_gossip.shard_of(dataset)
    assert str(error.value) == line


def test_each_peer_of_multi_peer_run_gets_own_output_folder() -> None:
    assert peer_folder_name() is None
    with use_session(session_of(0, 1)):
        assert peer_folder_name() is None
    with use_session(session_of(3, 4)):
        assert peer_folder_name() == "a-run-peer-03"


def test_multi_device_trainer_requires_ddp_and_matching_process_count() -> None:
    check_data_parallel(1, is_supported=False, fix="how")
    check_data_parallel(2, is_supported=True, fix="how")
    with pytest.raises(UserError, match="uses 2 devices without DistributedDataParallel or FSDP2: how"):
        check_data_parallel(2, is_supported=False, fix="how")
    with use_session(session_of(0, 2)), pytest.raises(UserError, match=r"has 1: set swarm\.gpus_per_peer=2"):
        check_data_parallel(2, is_supported=True, fix="how")


def test_batch_size_is_inferred_from_first_tensor_without_consuming_iterators() -> None:
    tensor, stream = torch.zeros(8, 3), iter([torch.zeros(4)])
    for batch in (tensor, [torch.tensor(3.0), tensor], {"scale": np.array(2.0), "text": "ab", "x": (tensor,)}):
        assert infer_batch_size(batch) == 8
    unknown: Any
    for unknown in (stream, "text", [], None, torch.tensor(1.0), {"a": np.zeros(3)}):
        assert infer_batch_size(unknown) is None
    assert len(list(stream)) == 1


class Peer:
    """What `join` would return."""

    world_size, bytes_sent = 3, 2_500_000

    def __init__(self) -> None:
        self.runtime = SimpleNamespace(backward_hooks=SimpleNamespace())
        self.rounds = {"averaged": 4, "alone": 1}
        self.reported: list[dict[str, float]] = []
        self.left: list[bool] = []

    def report(self, metrics: dict[str, float]) -> None:
        self.reported.append(metrics_to_scalars(metrics)[0])

    def saw(self, samples: int) -> None:
        pass

    def leave(self, *, agree: bool) -> None:
        self.left.append(agree)


@pytest.fixture
def joined(monkeypatch: pytest.MonkeyPatch) -> list[Peer]:
    peers: list[Peer] = []

    def join(*_: Any, **__: Any) -> Peer:
        peers.append(Peer())
        return peers[-1]

    monkeypatch.setattr(callback_module, "join", join)
    return peers


def joined_trainer_peer(how_to_shard: str = "dealing it") -> TrainerPeer:
    model = nn.Linear(1, 1)
    member = TrainerPeer({}, how_to_shard=how_to_shard)
    member.join_swarm(model, torch.optim.SGD(model.parameters(), lr=0.1))
    return member


def test_logged_metrics_are_reported_except_non_numeric_and_gossip_keys(joined: list[Peer]) -> None:
    ours = joined_trainer_peer().report({"loss": 0.5, "text": "none", "gossip/peers": 3.0, "epoch": 1})
    assert joined[0].reported == [{"loss": 0.5, "epoch": 1}]
    assert ours == {
        "gossip/peers": 3.0,
        "gossip/megabytes_sent": 2.5,
        "gossip/rounds_alone": 1.0,
        "gossip/rounds_averaged": 4.0,
    }


def test_overlong_metric_name_is_truncated_to_its_suffix(joined: list[Peer]) -> None:
    joined_trainer_peer().report({f"{150 * 'x'}_loss": 1.0})
    assert [name[-20:] for name in joined[0].reported[0]] == [f"{15 * 'x'}_loss"]


def test_reporting_metrics_after_leave_requires_a_driver(
    joined: list[Peer],
) -> None:
    assert TrainerPeer({}, how_to_shard="").report({"loss": 1.0}) == {}
    for session, reported in ((None, []), (session_of(0, 1), [{"eval_loss": 1.0}])):
        with nullcontext() if session is None else use_session(session):
            member = joined_trainer_peer()
            member.leave_swarm(agree=True)
            member.leave_swarm(agree=True)
            assert member.report({"eval_loss": 1.0}) == {}
        assert (joined[-1].left, joined[-1].reported) == ([True], reported)


def test_restarting_training_leaves_swarm_before_joining_again(joined: list[Peer]) -> None:
    member = joined_trainer_peer()
    model = nn.Linear(1, 1)
    member.join_swarm(model, torch.optim.SGD(model.parameters(), lr=0.1))
    assert [peer.left for peer in joined] == [[False], []]


def test_peer_warns_when_training_on_unsharded_data_in_swarm(joined: list[Peer]) -> None:
    session = session_of(0, 2)
    with use_session(session):
        joined_trainer_peer("shard_of(dataset)")
        notice = session.records.get_nowait()
        assert isinstance(notice, Notice)
        assert "it trains on the whole data set" in notice.text
        assert "shard_of(dataset) gives each its part" in notice.text
        ray_gossip.shard_of([1, 2, 3])
        joined_trainer_peer()
        assert session.records.empty()
    with use_session(alone := session_of(0, 1)):
        joined_trainer_peer()
        assert alone.records.empty()


def fit(
    folder: Path,
    *callbacks: Any,
    ckpt_path: Any = None,
    package: str = "lightning.pytorch",
    extra_tensors: Any = (),
    **options: Any,
) -> Any:
    """Two batches of Lightning's own small model; returns its Trainer."""
    lightning = pytest.importorskip(package)
    from ray_gossip.integrations.lightning import GossipCallback

    trainer = lightning.Trainer(
        default_root_dir=folder,
        accelerator="cpu",
        max_epochs=1,
        limit_train_batches=2,
        limit_val_batches=0,
        enable_progress_bar=False,
        enable_model_summary=False,
        callbacks=[GossipCallback(extra_tensors=extra_tensors), *callbacks],
        **options,
    )
    trainer.fit(importlib.import_module(f"{package}.demos.boring_classes").BoringModel(), ckpt_path=ckpt_path)
    return trainer


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore")
@pytest.mark.parametrize("package", ["lightning.pytorch", "pytorch_lightning"])
@pytest.mark.slow
def test_lightning_writes_logs_and_checkpoints_to_per_peer_folders(
    joined: list[Peer], tmp_path: Path, package: str
) -> None:
    lightning = pytest.importorskip(package)
    callbacks, loggers = lightning.callbacks, lightning.loggers
    both = [loggers.TensorBoardLogger(tmp_path / "tb"), loggers.CSVLogger(tmp_path / "csv", name="mine", prefix="my")]
    chosen = loggers.CSVLogger(tmp_path / "csv", version="chosen")
    with use_session(session_of(1, 2)):
        fit(tmp_path, callbacks.LearningRateMonitor(), logger=both, log_every_n_steps=1, package=package)
        fit(tmp_path, callbacks.ModelCheckpoint(dirpath=tmp_path / "own"), logger=chosen, package=package)
        fit(tmp_path, logger=False, package=package)
    checkpoints = [str(path.parent.relative_to(tmp_path)) for path in sorted(tmp_path.rglob("*.ckpt"))]
    assert checkpoints == [
        "checkpoints/a-run-peer-01",
        "own/a-run-peer-01",
        "tb/lightning_logs/a-run-peer-01/checkpoints",
    ]
    assert (tmp_path / "csv" / "mine" / "a-run-peer-01" / "metrics.csv").exists()


@pytest.mark.filterwarnings("ignore")
@pytest.mark.slow
def test_lightning_fit_resumed_from_final_checkpoint_still_joins_swarm(joined: list[Peer], tmp_path: Path) -> None:
    (checkpoint,) = [fit(tmp_path).checkpoint_callback.best_model_path]
    fit(tmp_path, ckpt_path=checkpoint)
    assert [peer.left for peer in joined] == [[True], [True]]


class Line(nn.Module):
    """As a Hugging Face Trainer has them: its own loss is in what it returns."""

    def __init__(self) -> None:
        super().__init__()
        self.line = nn.Linear(1, 1)

    def forward(self, x: torch.Tensor, labels: torch.Tensor) -> dict[str, torch.Tensor]:
        outputs = self.line(x)
        return {"loss": nn.functional.mse_loss(outputs, labels), "logits": outputs}


def hugging_face_trainer(
    folder: Path, *, max_steps: int = 2, saves: str = "no", extra_tensors: Any = (), **hooks: Any
) -> Any:
    """Each step is logged and followed by an evaluation. `hooks` are those of one more callback."""
    transformers = pytest.importorskip("transformers")
    from ray_gossip.integrations.transformers import prepare_trainer

    callback = transformers.TrainerCallback()
    vars(callback).update(hooks)
    arguments = transformers.TrainingArguments(
        output_dir=str(folder),
        max_steps=max_steps,
        logging_steps=1,
        eval_strategy="steps",
        save_strategy=saves,
        save_steps=1,
        report_to="none",
        use_cpu=True,
        disable_tqdm=True,
    )
    samples = [{"x": torch.ones(1), "labels": torch.ones(1)}] * 8
    trainer = transformers.Trainer(Line(), arguments, train_dataset=samples, eval_dataset=samples, callbacks=[callback])
    return prepare_trainer(trainer, extra_tensors=extra_tensors)


@pytest.mark.filterwarnings("ignore")
@pytest.mark.slow
def test_hugging_face_gossip_metrics_appear_in_logs_but_not_evaluation_results(
    joined: list[Peer], tmp_path: Path
) -> None:
    """A search for hyperparameters sums up all that it returns."""
    logged, evaluated = list[dict[str, Any]](), list[dict[str, Any]]()
    hugging_face_trainer(
        tmp_path,
        on_log=lambda *_, logs, **__: logged.append(logs),
        on_evaluate=lambda *_, metrics, **__: evaluated.append(metrics),
    ).train()
    assert ["gossip/peers" in logs for logs in logged if "loss" in logs] == [True, True]
    assert ["gossip/peers" in metrics for metrics in evaluated] == [False, False]
    assert sum("eval_loss" in metrics for metrics in joined[0].reported) == 2


@pytest.mark.filterwarnings("ignore")
@pytest.mark.slow
def test_interrupted_hugging_face_training_leaves_swarm(joined: list[Peer], tmp_path: Path) -> None:
    def interrupt(*_: Any, **__: Any) -> None:
        raise KeyboardInterrupt

    with pytest.raises(KeyboardInterrupt):
        hugging_face_trainer(tmp_path, on_step_end=interrupt).train()
    assert joined[0].left == [False]


@pytest.mark.filterwarnings("ignore")
@pytest.mark.slow
def test_hugging_face_trainer_resumes_from_latest_checkpoint_of_any_peer(joined: list[Peer], tmp_path: Path) -> None:
    def steps_of(session: Session, *, until: int) -> list[int]:
        steps: list[int] = []

        def count(_: Any, state: Any, *__: Any, **___: Any) -> None:
            steps.append(state.global_step)

        with use_session(session):
            trainer = hugging_face_trainer(tmp_path, max_steps=until, saves="steps", on_step_end=count)
            trainer.train(resume_from_checkpoint=True)
        return steps

    assert steps_of(session_of(1, 2, run_id="first"), until=2) == [1, 2]
    (tmp_path / "first-peer-00" / "checkpoint-9").mkdir(parents=True)  # of one that was killed while it wrote
    again = session_of(0, 2, run_id="second")
    assert steps_of(again, until=4) == [3, 4]
    notice = again.records.get_nowait()
    assert isinstance(notice, Notice)
    assert notice.text == f"its trainer goes on from {tmp_path}/first-peer-01/checkpoint-2"


@pytest.mark.filterwarnings("ignore")
@pytest.mark.slow
def test_misspelled_extra_tensor_name_raises_in_lightning_and_hugging_face(tmp_path: Path) -> None:
    pytest.importorskip("lightning")
    pytest.importorskip("transformers")
    with use_session(session_of(0, 1)), pytest.raises(UserError, match="the model has no tensor or module 'lien'"):
        hugging_face_trainer(tmp_path, extra_tensors=["lien"]).train()
    with use_session(session_of(0, 1)), pytest.raises(UserError, match="the model has no tensor or module 'lyer'"):
        fit(tmp_path, extra_tensors=["lyer"])


def test_misspelled_option_is_refused_at_the_call() -> None:
    with pytest.raises(UserError, match="the option sharework is unknown; did you mean share_work"):
        TrainerPeer({"sharework": True}, how_to_shard=None)
