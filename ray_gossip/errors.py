"""The error tree.

    RayGossipError
    ├── UserError          the user can fix it: one line, exit code 2, nothing was trained
    │   ├── ConfigError        a key of the config
    │   ├── DataError          a data set is missing or damaged
    │   ├── ResourceError      the cluster cannot hold what was asked for
    │   └── OverflowsError     of a model whose gradients 16 bits do not hold
    └── SwarmError         the run could not go on: every peer died, none came up in time
        └── DivergedError      a peer's parameters are no numbers any more, and no replacement would fare better

A round that fails is not an error but a value: `records.RoundReport.outcome`.
"""


class RayGossipError(Exception):
    """Everything that this package raises on purpose."""


class UserError(RayGossipError):
    """The user can fix it. The message is one line that names the key and the fix, whatever was typed."""

    def __str__(self) -> str:
        return one_line(super().__str__())


class ConfigError(UserError):
    """A config key is unknown, has the wrong type, or is out of range."""


class DataError(UserError):
    """A data set is missing or damaged."""


class ResourceError(UserError):
    """The Ray cluster has too few CPUs, GPUs or nodes for this swarm."""


class OverflowsError(UserError):
    """Gradients are not finite with train.precision=fp16, however small their scale: no local step comes of them."""


class SwarmError(RayGossipError):
    """The swarm as a whole could not go on."""


class DivergedError(SwarmError):
    """The training of this peer has diverged."""


_LONGEST = 2000  # characters of a message: what was typed may have any length


def one_line(text: str) -> str:
    """Line breaks and other characters that steer a terminal are written out; of a long text the middle is left out."""
    if len(text) > _LONGEST:
        text = f"{text[: _LONGEST // 2]} ... {text[-_LONGEST // 2 :]}"
    return "".join(each if each.isprintable() else each.encode("unicode_escape").decode() for each in text)


def last_line(error: BaseException) -> str:
    """What a traceback that came from another process ends with: the error itself."""
    lines = [line.strip() for line in str(error).splitlines() if line.strip()] or [type(error).__name__]
    return one_line(lines[-1])
