"""The config: its schema, loading and overrides. Imports no heavy library, so that errors are reported at once.

All three processes use it.

A run is described by one YAML file plus dotted overrides (`gossip.group_size=2`). The defaults alone are a complete
run. Sections are frozen and reject unknown keys. The docstring of a field is its text in `ray-gossip keys`.

    swarm.py  gossip.py  data.py  model.py  optimizer.py  train.py  checkpoint.py  faults.py  tracking.py
                    one section each
    section.py      the base class, field types and validators that sections share
    schema.py       the whole config, and the checks across sections
    loading.py      reads and writes YAML, and applies overrides
    masking.py      masks secrets in what is written or printed
    error_text.py   turns a validation error into one line
    unused_settings.py      finds settings that have no effect on a run
    key_reference.py    the text of `ray-gossip keys`
"""

from __future__ import annotations

from ray_gossip.config.data import DataConfig
from ray_gossip.config.faults import TIMED_FAULTS, FaultsConfig
from ray_gossip.config.gossip import GossipConfig
from ray_gossip.config.loading import (
    check_key,
    check_value,
    dump,
    load,
    load_unvalidated_tree,
    mask_secrets_in_cli_argument,
    parse_config_text,
    read_yaml,
    replace_values,
    to_config,
    write_yaml,
)
from ray_gossip.config.masking import check_no_masked_secrets, keys_with_masked_secrets, mask_secrets, masked_config
from ray_gossip.config.model import ModelConfig
from ray_gossip.config.optimizer import OptimizerConfig
from ray_gossip.config.schema import Config, parse, parse_with_schema
from ray_gossip.config.section import Section, flags_by_key
from ray_gossip.config.swarm import SwarmConfig
from ray_gossip.config.train import TrainConfig
from ray_gossip.config.unused_settings import unused_setting_notices

__all__ = [
    "TIMED_FAULTS",
    "Config",
    "DataConfig",
    "FaultsConfig",
    "GossipConfig",
    "ModelConfig",
    "OptimizerConfig",
    "Section",
    "SwarmConfig",
    "TrainConfig",
    "check_key",
    "check_no_masked_secrets",
    "check_value",
    "dump",
    "flags_by_key",
    "keys_with_masked_secrets",
    "load",
    "load_unvalidated_tree",
    "mask_secrets",
    "mask_secrets_in_cli_argument",
    "masked_config",
    "parse",
    "parse_config_text",
    "parse_with_schema",
    "read_yaml",
    "replace_values",
    "to_config",
    "unused_setting_notices",
    "write_yaml",
]
