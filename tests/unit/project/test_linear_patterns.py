"""Regular expressions, and the checks that use them, take linear time on long input."""

from __future__ import annotations

import contextlib
import time
from collections.abc import Callable

import pytest

from ray_gossip.config.loading import YamlError, read_yaml
from ray_gossip.config.section import check_function_path
from ray_gossip.errors import ConfigError, is_secret_name, mask_secrets_for_printing
from ray_gossip.system.addresses import check_multiaddr


def check_host(host: str) -> None:
    check_multiaddr("--host", f"/dns/{host}/tcp/1", names_peer=False)


def check_peer_id(peer_id: str) -> None:
    check_multiaddr("--host", f"/dns/a/tcp/1/p2p/{peer_id}", names_peer=True)


@pytest.mark.parametrize("host", ["raygossip-training-cluster-headnode-1", "a.b-c.example.", "a" * 63])
def test_valid_host_name_is_accepted(host: str) -> None:
    check_host(host)


@pytest.mark.parametrize(
    "host", ["a" * 60 + "!", "a" * 60 + "-", "a" * 64, "a..b", "ab--c", "-a", ".", "a." * 127 + "a"]
)
def test_invalid_host_name_is_rejected(host: str) -> None:
    with pytest.raises(ConfigError, match="is not a valid host name"):
        check_host(host)


def test_host_name_with_underscore_is_rejected_with_suggested_fix() -> None:
    with pytest.raises(ConfigError, match="accepts no _, so use its IP address"):
        check_host("raygossip-training-cluster-headnode_1")


@pytest.mark.thorough
@pytest.mark.parametrize(
    "function", [check_host, check_peer_id, check_function_path, read_yaml, mask_secrets_for_printing, is_secret_name]
)
def test_text_parsers_run_in_linear_time_on_long_input(function: Callable[[str], object]) -> None:
    for unit in ("a", "A", "1", "a.", "://a:", "@", "token=", "token=,", "'"):
        for start in ("", "s3://a:", "token="):
            started_s = time.process_time()
            with contextlib.suppress(ConfigError, ValueError, YamlError):
                function(start + unit * (100_000 // len(unit)) + "z")
            assert time.process_time() - started_s < 10.0, (start, unit)  # quadratic time would be about a minute
