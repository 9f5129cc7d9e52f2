"""The trainers' callbacks refuse DeepSpeed and FSDP1 by name, also on one device, as for offloading."""

from types import SimpleNamespace

import pytest

from ray_gossip.errors import UserError

pytestmark = pytest.mark.slow  # they import the trainers


@pytest.mark.parametrize("num_devices", [1, 2])
@pytest.mark.parametrize(("strategy", "name"), [("DeepSpeedStrategy", "DeepSpeed"), ("FSDPStrategy", "FSDP1")])
def test_lightning_callback_refuses_strategy(strategy, name, num_devices):
    strategies = pytest.importorskip("lightning.pytorch.strategies")
    from ray_gossip.integrations.lightning import GossipCallback

    # Lightning builds a Trainer with these strategies only on GPUs.
    trainer = SimpleNamespace(strategy=object.__new__(getattr(strategies, strategy)), world_size=num_devices)
    with pytest.raises(UserError, match=f"^this trainer uses {name}, which a peer cannot: use Trainer"):
        GossipCallback().setup(trainer, None, "fit")


def test_prepare_trainer_refuses_deepspeed(tmp_path):
    transformers = pytest.importorskip("transformers")
    from ray_gossip.integrations.transformers import prepare_trainer

    arguments = transformers.TrainingArguments(str(tmp_path), use_cpu=True)
    assert arguments.deepspeed_plugin is None
    arguments.deepspeed_plugin = object()  # a real one needs DeepSpeed to be installed
    with pytest.raises(UserError, match=r"^this trainer uses DeepSpeed, which a peer cannot: use TrainingArguments"):
        prepare_trainer(SimpleNamespace(args=arguments))
