"""What a key of the config means beyond the peer that has it. Said once, at the key or for its whole section."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Annotated, Any, ClassVar

from pydantic import BaseModel, ConfigDict, Field, ValidationInfo, field_validator


@dataclass(frozen=True)
class Meaning:
    shared: bool = False
    """All peers of a swarm must have the same value: it decides who meets whom, and about what. The swarm
    settings hold it."""
    changeable: bool = False
    """A run may go on with another value from a state that this one led to, as in a population. Model, swarm and data
    stay as they are."""
    option: bool = False
    """One gives it to a single peer: an option of `ray-gossip peer`."""


# Bounds that every machine bears; where less is possible, the key says so.
Seconds = Annotated[float, Field(ge=0.001, le=1_000_000)]  # timers count milliseconds in 31 bits
Peers = Annotated[int, Field(ge=1, le=10_000)]
Count = Annotated[int, Field(ge=0, le=1_000_000_000)]  # of steps, rounds, samples
Positive = Annotated[int, Field(ge=1, le=1_000_000_000)]


class Section(BaseModel):
    """Base of all sections: frozen, unknown keys refused."""

    meaning: ClassVar[Meaning] = Meaning()  # of its keys that do not say otherwise
    model_config = ConfigDict(frozen=True, extra="forbid", use_attribute_docstrings=True, allow_inf_nan=False)

    def __setstate__(self, state: dict[Any, Any]) -> None:
        """Gives their defaults to keys that did not exist when a sweep pickled this section."""
        defaults = {
            name: field.get_default(call_default_factory=True) for name, field in type(self).model_fields.items()
        }
        super().__setstate__({**state, "__dict__": defaults | state["__dict__"]})

    @field_validator("*", mode="before")
    @classmethod
    def _not_a_switch(cls, value: Any, info: ValidationInfo) -> Any:
        """To YAML, yes and on are true; to Python, true is 1."""
        if isinstance(value, bool) and cls.model_fields[info.field_name or ""].annotation is not bool:
            raise ValueError(f"this key does not take true or false, got {str(value).lower()}")
        return value


def meanings(schema: type[BaseModel], prefix: str = "") -> dict[str, Meaning]:
    """What each dotted key of a schema means."""
    found: dict[str, Meaning] = {}
    for name, field in schema.model_fields.items():
        if isinstance(field.annotation, type) and issubclass(field.annotation, Section):
            found |= meanings(field.annotation, f"{prefix}{name}.")
        else:
            said = [each for each in field.metadata if isinstance(each, Meaning)]
            found[prefix + name] = said[0] if said else getattr(schema, "meaning", Meaning())
    return found
