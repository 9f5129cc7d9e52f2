"""What `import ray_gossip` offers, and that it stays light."""

import pydoc
import subprocess
import sys

import pytest
import torch
from torch import nn

import ray_gossip
from ray_gossip import GossipTrainer
from ray_gossip.config.schema import Config
from ray_gossip.errors import ConfigError, UserError


def test_importing_package_loads_no_heavy_dependencies():
    imports = "import sys, ray_gossip.config.loading"
    program = f"{imports}; print({{'torch', 'ray', 'hivemind', 'numpy'}} & set(sys.modules))"
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, check=True, timeout=60.0)
    assert done.stdout == "set()\n"


def test_exported_names_exist_and_package_runs_as_module():
    assert issubclass(ray_gossip.ConfigError, ray_gossip.UserError)
    assert all(callable(getattr(ray_gossip, name)) for name in ray_gossip.__all__)
    command = [sys.executable, "-m", "ray_gossip", "--version"]
    done = subprocess.run(command, capture_output=True, text=True, check=True, timeout=60.0)
    assert ray_gossip.__version__ in done.stdout


def test_help_of_the_package_describes_lazily_imported_names():
    text = pydoc.render_doc(ray_gossip, renderer=pydoc.plaintext)
    assert "class GossipTrainer(" in text
    assert "class LoopPeer(" in text


def test_trainer_arguments_override_config_file(tmp_path):
    (tmp_path / "config.yaml").write_text("{swarm: {num_peers: 3, final_s: 9}, model: {name: mlp}}")
    arguments = {"data": "my.data:load", "num_peers": 2, "cpus_per_peer": 0.5, "gpus_per_peer": 0}
    trainer = GossipTrainer(model=lambda: nn.Linear(64, 10), config=tmp_path / "config.yaml", **arguments)
    swarm, model, data = trainer.config.swarm, trainer.config.model, trainer.config.data
    assert (swarm.num_peers, swarm.cpus_per_peer, swarm.final_s) == (2, 0.5, 9)
    assert (model.name, data.name, data.factory) == (None, None, "my.data:load")
    assert GossipTrainer().config == Config()


def test_train_loop_config_overrides_loop_args_from_config():
    config = {"train": {"loop": "my.script:main", "loop_args": {"lr": 0.1}}}
    named, handed_over = GossipTrainer(config=config), GossipTrainer(lambda config: None, config=config)
    others = GossipTrainer(lambda config: None, train_loop_config={"lr": 0.2}, config=config)
    for trainer, lr in ((named, 0.1), (handed_over, 0.1), (others, 0.2)):
        given = trainer._factories.loop_config
        assert (trainer.config.train.loop_args if given is None else given) == {"lr": lr}


@pytest.mark.parametrize(
    ("arguments", "named"),
    [
        ({"num_peers": 0}, "swarm.num_peers=0"),
        ({"model": nn.Linear(2, 2)}, "model=lambda: "),
        ({"data": [1]}, "data is a list"),
        ({"data": "nowhere:load"}, "data.factory=nowhere:load"),
    ],
)
def test_invalid_trainer_arguments_raise_before_run_starts(arguments, named, tmp_path):
    with pytest.raises(ConfigError, match=named):
        GossipTrainer(**arguments, run_dir=tmp_path / "run").fit()
    assert not (tmp_path / "run").exists()


@pytest.mark.parametrize(
    ("model", "options", "named"),
    [
        (nn.Linear(2, 2), {"config": {"engine": "hivemind"}}, "engine=hivemind"),
        (nn.Linear(2, 2), {"config": {"gossip": {"average_momentum": True}}}, "gossip.average_momentum"),
        (nn.Linear(2, 2), {"config": {"gossip": {"group_size": 0}}}, "gossip.group_size=0"),
        (nn.Linear(2, 2), {"initial_peers": ["/ip4/127.0.0.1/tcp/4011"]}, "initial_peers /ip4/127.0.0.1/tcp/4011"),
        (nn.Linear(2, 2), {"host_maddrs": ["127.0.0.1:4011"]}, "host_maddrs 127.0.0.1:4011"),
        (nn.Linear(2, 2).double(), {}, "torch.float64"),
        (nn.ReLU(), {}, "no parameters"),
        (nn.LazyLinear(3), {}, "forward pass"),
    ],
)
def test_join_rejects_invalid_model_or_options_with_one_line_error(model, options, named):
    with pytest.raises(UserError) as error:
        ray_gossip.join(model, **options)
    assert named in str(error.value)
    assert "\n" not in str(error.value)


@pytest.mark.skipif(not torch.cuda.is_available(), reason="needs a GPU")
def test_join_works_after_cuda_is_initialized():
    model = nn.Linear(2, 2).cuda()
    with ray_gossip.join(model) as peer:
        peer.step()
