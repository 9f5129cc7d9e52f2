"""The `emulate:` section."""

from __future__ import annotations

import math
from typing import Annotated, Any, ClassVar

from pydantic import Field, ValidationError, ValidationInfo, ValidatorFunctionWrapHandler, field_validator

from ray_gossip.config.error_text import masked_repr
from ray_gossip.config.section import Meaning, Section

_Rate = Annotated[float, Field(ge=0.01, le=1e7)]
_Latency = Annotated[float, Field(ge=0, le=1000)]
_Slowdown = Annotated[float, Field(ge=1, le=1000)]
_EXPECTED_VALUES = {
    "mbit_per_s": "a number of Mbit/s from 0.01 to 1e7, such as 1000 for 1 Gbit/s",
    "latency_ms": "a number of milliseconds from 0 to 1000",
    "slowdown": "a factor from 1 to 1000",
}
_NEUTRAL_VALUES = {"mbit_per_s": math.inf, "latency_ms": 0.0, "slowdown": 1.0}


class EmulateConfig(Section):
    """A slower network or slower peers than you have, for experiments. Off by default."""

    meaning: ClassVar[Meaning] = Meaning(changeable=True)

    mbit_per_s: _Rate | tuple[_Rate, ...] | None = None
    """The rate of each peer's link in each direction, or a list with one rate for each peer. Unset: the real one."""
    latency_ms: _Latency | tuple[_Latency, ...] | None = None
    """The one-way delay that is added to what a peer sends, or a list with one delay for each peer."""
    slowdown: _Slowdown | tuple[_Slowdown, ...] | None = None
    """How many times longer a local step takes, or a list with one factor for each peer: [1, 1, 1, 3]."""

    @property
    def is_enabled(self) -> bool:
        """Whether any peer is slower than it could be. A latency of 0 and a slowdown of 1 count as unset."""
        return bool(self.active_keys)

    @property
    def active_keys(self) -> list[str]:
        return [key for key, neutral in _NEUTRAL_VALUES.items() if any(each != neutral for each in self.values(key))]

    def values(self, key: str) -> tuple[float, ...]:
        """Returns the values of a key for all peers: none if it is unset, or one if all have the same."""
        value = getattr(self, key)
        if value is None:
            return ()
        return value if isinstance(value, tuple) else (value,)

    def value_of_peer(self, key: str, peer_index: int) -> float:
        """Returns a peer's value, which has no effect if the key is unset. For further peers, a list repeats."""
        values = self.values(key) or (_NEUTRAL_VALUES[key],)
        return values[peer_index % len(values)]

    def describe(self) -> str:
        """Returns the keys that have an effect, as on a command line. Empty if there are none."""
        settings = []
        for key in self.active_keys:
            text = ",".join(f"{each:g}" for each in self.values(key))
            settings.append(f"emulate.{key}=[{text}]" if "," in text else f"emulate.{key}={text}")
        return " ".join(settings)

    def describe_wrong_length(self, num_peers: int) -> str | None:
        """Returns an error message if a list does not fit a swarm that starts with so many peers.

        Any list fits a peer that starts alone, because others may join it.
        """
        for key, value in self:
            if isinstance(value, tuple) and num_peers not in (1, len(value)):
                return (
                    f"emulate.{key} is a list of {len(value)}, but the swarm starts with {num_peers} peers: give one "
                    "value for each peer, or one number for all"
                )
        return None

    @field_validator(*_EXPECTED_VALUES, mode="wrap")
    @classmethod
    def _name_expected_values(cls, value: Any, check: ValidatorFunctionWrapHandler, info: ValidationInfo) -> Any:
        expected = _EXPECTED_VALUES[info.field_name or ""]
        error = ValueError(f"got {masked_repr(value)}; give {expected}, or a list with one for each peer")
        items = value if isinstance(value, (list, tuple)) else [value]
        if not items or any(isinstance(each, (bool, set)) for each in items):
            raise error
        try:
            return check(value)
        except ValidationError:
            raise error from None
