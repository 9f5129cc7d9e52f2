"""The exceptions of this package.

    RayGossipError
    ├── UserError          the user can fix it: one line, exit code 2, nothing was trained
    │   ├── ConfigError        a key of the config
    │   ├── DataError          a data set is missing or damaged
    │   ├── ResourceError      the cluster cannot hold what was asked for
    │   └── OverflowsError     the gradients overflow in fp16
    └── SwarmError         the run could not continue: every peer died, or none started in time
        └── DivergedError      a peer's parameters are not finite, and a replacement would diverge too

A round that fails is not an error but a value: `records.RoundReport.outcome`.
"""


class RayGossipError(Exception):
    """The base class of all exceptions that this package raises on purpose."""


class UserError(RayGossipError):
    """An error that the user can fix. The message names the key and the fix, and is always one line."""

    def __str__(self) -> str:
        return one_line(super().__str__())


class ConfigError(UserError):
    """A config key is unknown, has the wrong type, or is out of range."""


class DataError(UserError):
    """A data set is missing or damaged."""


class ResourceError(UserError):
    """The Ray cluster has too few CPUs, GPUs or nodes for this swarm."""


class OverflowsError(UserError):
    """Gradients overflow with train.precision=fp16 at every loss scale, so no local step succeeds."""


class SwarmError(RayGossipError):
    """The swarm as a whole could not continue."""


class DivergedError(SwarmError):
    """The training of this peer has diverged."""


_MAX_LENGTH = 2000  # characters in a message, which may quote input of any length


def one_line(text: str) -> str:
    """Escapes line breaks and other control characters, and cuts out the middle of a long text."""
    if len(text) > _MAX_LENGTH:
        text = f"{text[: _MAX_LENGTH // 2]} ... {text[-_MAX_LENGTH // 2 :]}"
    return "".join(each if each.isprintable() else each.encode("unicode_escape").decode() for each in text)


def last_line(error: BaseException) -> str:
    """Returns the last line of a traceback from another process, which names the error."""
    lines = [line.strip() for line in str(error).splitlines() if line.strip()] or [type(error).__name__]
    return one_line(lines[-1])
