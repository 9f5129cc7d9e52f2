"""The base class of config sections, and the field types and validators that they share."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Annotated, Any, ClassVar

from pydantic import BaseModel, ConfigDict, Field, ValidationInfo, field_validator


@dataclass(frozen=True)
class Meaning:
    """Flags of a config key, set on its field or as the default of its section."""

    shared: bool = False
    """All peers must have the same value, because it determines the groups or what they exchange. It is part of the
    swarm settings."""
    changeable: bool = False
    """The value may change when a run continues from a saved state, as in population based training."""
    option: bool = False
    """The key is also an option of `ray-gossip peer`."""


# General bounds. A key that needs narrower ones sets its own.
Seconds = Annotated[float, Field(ge=0.001, le=1_000_000)]  # timers count milliseconds in 31 bits
Peers = Annotated[int, Field(ge=1, le=10_000)]
Count = Annotated[int, Field(ge=0, le=1_000_000_000)]  # of steps, rounds, samples
Positive = Annotated[int, Field(ge=1, le=1_000_000_000)]


class Section(BaseModel):
    """Base class of all sections. Instances are frozen, and unknown keys are errors."""

    meaning: ClassVar[Meaning] = Meaning()  # the default for this section's keys
    model_config = ConfigDict(frozen=True, extra="forbid", use_attribute_docstrings=True, allow_inf_nan=False)

    @field_validator("*", mode="before")
    @classmethod
    def _reject_bool(cls, value: Any, info: ValidationInfo) -> Any:
        """Rejects booleans for other types: YAML reads yes and on as true, which Python would accept as 1."""
        if isinstance(value, bool) and cls.model_fields[info.field_name or ""].annotation is not bool:
            raise ValueError(f"this key does not take true or false, got {str(value).lower()}")
        return value


def meanings(schema: type[BaseModel], prefix: str = "") -> dict[str, Meaning]:
    """Returns the flags of each dotted key of a schema."""
    found: dict[str, Meaning] = {}
    for name, field in schema.model_fields.items():
        if isinstance(field.annotation, type) and issubclass(field.annotation, Section):
            found |= meanings(field.annotation, f"{prefix}{name}.")
        else:
            declared = [each for each in field.metadata if isinstance(each, Meaning)]
            found[prefix + name] = declared[0] if declared else getattr(schema, "meaning", Meaning())
    return found
