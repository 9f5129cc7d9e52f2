"""The exceptions of this package, and what makes their messages safe to print: one line, without secrets.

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

import re
import unicodedata
from collections.abc import Callable


class RayGossipError(Exception):
    """The base class of all exceptions that this package raises on purpose."""

    def __init__(self, *args: object) -> None:
        super().__init__(*(mask_secrets_for_printing(each) if isinstance(each, str) else each for each in args))


class UserError(RayGossipError):
    """An error that the user can fix. The message names the key and the fix, and is always one line."""

    def __str__(self) -> str:
        return to_masked_printable_line(super().__str__())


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


def to_masked_printable_line(text: str, *, is_prose: bool = False) -> str:
    """Masks secrets, escapes line breaks and other control characters, and cuts out the middle of a long text.

    Args:
        is_prose: keep the spaces and joiners of other languages. In an error they are escaped, because an invisible
            character may be its cause.
    """
    text = mask_secrets_for_printing(text)
    if len(text) > _MAX_LENGTH:
        text = f"{text[: _MAX_LENGTH // 2]} ... {text[-_MAX_LENGTH // 2 :]}"

    def is_shown(character: str) -> bool:
        if character.isprintable():
            return True
        return is_prose and (unicodedata.category(character) == "Zs" or character in "\u200c\u200d")

    return "".join(each if is_shown(each) else each.encode("unicode_escape").decode() for each in text)


def first_line(error: BaseException) -> str:
    """Returns the first line of an error's message, or else its type. An OSError gives its reason without the path."""
    reason = error.strerror if isinstance(error, OSError) else None
    text = (reason or str(error)).strip()
    return to_masked_printable_line(text.splitlines()[0]) if text else type(error).__name__


def error_message_as_one_line(error: BaseException) -> str:
    """Returns all lines of an error's message as one line, or else its type."""
    text = str(error) or type(error).__name__
    return to_masked_printable_line("; ".join(line.strip() for line in text.splitlines()))


def last_traceback_line(error: BaseException) -> str:
    """Returns the last line of a traceback from another process, which names the error."""
    lines = [line.strip() for line in str(error).splitlines() if line.strip()] or [type(error).__name__]
    return to_masked_printable_line(lines[-1])


# Secrets in text. `config/masking.py` applies these functions to a config.

MASK = "***"

_MIN_REMEMBERED_LENGTH = 8  # a shorter secret would also match parts of ordinary words
_MAX_TOKEN_ID_DIGITS = 6  # no language model has a larger vocabulary
_remembered: set[str] = set()

_WORD = re.compile(r"[A-Z]?[a-z]+|[A-Z]+(?![a-z])")
_SECRET_NAME = re.compile(  # the end of a name, in lower case and with _ before each word
    r"(pass(word|wd|phrase)s?|secrets?|token|credentials?|authorization|_(auth|pwd|cookie)|_(db|user|smtp)_pass"
    r"|(api|access|secret|private|account|auth|app|client|license|encryption|signing|subscription|wandb|openai)_?keys?"
    r"|(api|access|auth|hf)_?tokens|_(hf|kaggle)_key|_(creds|bearer|github_pat|token_hf|secret_value)"
    r"|_(api_key|password|hf_token)_(?!file|path|dir|env|var|name|id|len|min|max)[a-z]{1,20})\Z"
)
_VOCABULARY_NAME = re.compile(
    r"_(eos|bos|eot|eod|sos|pad|padding|unk|unknown|oov|sep|cls|class|mask|blank|start|end|stop|special|prefix|suffix"
    r"|delimiter|image|video|audio|placeholder|per|by|next|first|last|drop|instance|initializer|think)_?token\Z"
)
_SECRET_PARAMETERS = ("key", "sig", "signature", "x-amz-signature", "x-goog-signature")  # only in the query of a URI
# These match even without an @, so that no part of a text is scanned twice.
_PASSWORD = re.compile(  # a password may hold / and @; Path collapses //; digits are a port; :: chains URLs
    r"(://?[^\s/:@\[]*:)(?![0-9]{1,5}[/?,]|:)([^\s@]*(?:@[^\s@/?]*(?=@))*)(@?)"
)
_PASSWORD_AFTER_EMAIL = re.compile(r"(://[^\s/:@]*@[^\s/:@]*:)([^\s/]*(?=@))?(@?)")
_BEARER = re.compile(r"(?<=Bearer )[\w.~+/=-]{16,}")
_TOKEN_AS_USER = re.compile(r"(https?://)([^\s/:@?]*)(@?)")
_NAME = re.compile(r"""(?<![\w.-])(?:(--[\w.-]+) (?=[^\s-])|([\w.-]+)(?:=|["']: ?(?=["'])))""")
_VALUE = re.compile(r"""'([^']+)|"([^"]+)|([^\s&'"]*[^\s&'",;:)}])""")


def is_secret_name(name: str) -> bool:
    """Returns whether a key names a secret, as `hf_token` and `apiKey` do, but `eos_token` and `secret_file` do not."""
    words = "".join(f"_{word.lower()}" for word in _WORD.findall(name))
    return _SECRET_NAME.search(words) is not None and _VOCABULARY_NAME.search(words) is None


def is_secret_value(name: str, value: object) -> bool:
    """Returns whether the value of a key that names a secret is one. `token: true` and `token: <s>` are not."""
    if value is None or isinstance(value, bool) or value in ("", "..."):
        return False
    if not name.lower().endswith("token"):
        return True
    text = str(value)
    is_token_id = len(text) <= _MAX_TOKEN_ID_DIGITS and text.lstrip("-").isdigit()
    return not is_token_id and text[0] + text[-1] not in ("<>", "[]")


def mask_secret_patterns(text: str, *, on_secret: Callable[[str], object] = lambda _: None) -> str:
    """Masks the passwords of URIs, and the values in `token=...`, `--token ...` and `'token': '...'`."""

    def mask_uri_user_info(match: re.Match[str]) -> str:
        before, secret, at_sign = match.groups()
        is_image_digest = match.string.startswith("sha256:", match.end())
        if not (secret and at_sign) or is_image_digest:
            return match.group()
        on_secret(secret)
        return f"{before}{MASK}@"

    for pattern in (_PASSWORD_AFTER_EMAIL, _PASSWORD, _TOKEN_AS_USER):
        text = pattern.sub(mask_uri_user_info, text)
    for token in _BEARER.findall(text):
        on_secret(token)
    text = _BEARER.sub(MASK, text)
    parts = []
    copied = 0
    position = 0
    while name := _NAME.search(text, position):
        position, key = name.end(), name[1] or name[2]
        is_parameter = text.endswith(("?", "&"), 0, name.start()) and key.lower() in _SECRET_PARAMETERS
        if (is_parameter or is_secret_name(key)) and (value := _VALUE.match(text, position)):
            start, position = value.span(value.lastindex or 0)
            if is_secret_value(key, text[start:position]):
                on_secret(text[start:position])
                parts += [text[copied:start], MASK]
                copied = position
    return "".join([*parts, text[copied:]])


def remember_secret(secret: str) -> None:
    """Makes `mask_secrets_for_printing` mask this string wherever it occurs, for the rest of this process."""
    if len(secret) >= _MIN_REMEMBERED_LENGTH:
        _remembered.add(secret)


def mask_secrets_for_printing(text: str) -> str:
    """Masks a message, a URI or a command as `mask_secret_patterns` does, and also all remembered secrets."""
    for secret in sorted(_remembered, key=len, reverse=True):
        text = text.replace(secret, MASK)
    return mask_secret_patterns(text)
