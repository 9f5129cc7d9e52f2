"""A condition is an emulated network with its peers' speeds. A sweep compares trials only within a condition."""

from __future__ import annotations

from typing import Any

Condition = tuple[tuple[str, Any], ...]  # the swept keys of `emulate` with their values; empty if none is swept

RATE_KEY = "emulate.mbit_per_s"
LINK_KEYS = (RATE_KEY, "emulate.latency_ms")
_WORDS = {  # for a value, and for none
    RATE_KEY: ("{} Mbit/s", "the real bandwidth"),
    "emulate.latency_ms": ("{} ms", "the real latency"),
    "emulate.slowdown": ("slowdown {}", "no slowdown"),
}


def is_condition_key(key: str) -> bool:
    return key in _WORDS


def format_condition(condition: Condition) -> str:
    """Returns a text such as `1,000 Mbit/s, slowdown 1/1/3`."""
    parts = []
    for key, value in condition:
        with_value, without = _WORDS[key]
        parts.append(without if value is None else with_value.format(format_numbers(value)))
    return ", ".join(parts)


def format_numbers(value: Any) -> str:
    """Returns one number, or those of all peers."""
    numbers = value if isinstance(value, tuple) else (value,)
    return "/".join(f"{float(number):,.10g}" for number in numbers)
