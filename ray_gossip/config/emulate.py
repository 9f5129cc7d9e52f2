"""The `emulate:` section."""

from __future__ import annotations

from typing import Annotated, ClassVar

from pydantic import Field

from ray_gossip.config.section import Meaning, Section

_Rate = Annotated[float, Field(ge=0.01, le=1e7)]
_Latency = Annotated[float, Field(ge=0, le=1000)]
_Slowdown = Annotated[float, Field(ge=1, le=1000)]


class EmulateConfig(Section):
    """A slower network or slower peers than you have, for experiments. Off by default."""

    meaning: ClassVar[Meaning] = Meaning(changeable=True)

    mbit_per_s: _Rate | tuple[_Rate, ...] | None = None
    """The rate of each peer's link, or a list with one rate for each peer. Unset: the real one."""
    latency_ms: _Latency | tuple[_Latency, ...] | None = None
    """The one-way delay that is added to what a peer sends, or a list with one delay for each peer."""
    slowdown: _Slowdown | tuple[_Slowdown, ...] | None = None
    """How many times longer a local step takes, or a list with one factor for each peer: [1, 1, 1, 3]."""

    @property
    def is_enabled(self) -> bool:
        return self != EmulateConfig()

    def values(self, key: str) -> tuple[float, ...]:
        """Returns the values of a key for all peers: none if it is unset, or one if all have the same."""
        value = getattr(self, key)
        if value is None:
            return ()
        return value if isinstance(value, tuple) else (value,)
