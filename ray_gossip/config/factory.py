"""Imports and calls the user's functions: model, data and optimizer factories, losses, metrics and training loops.

Whatever such a function raises becomes a one-line ConfigError that names the config key and the line of user code.
Throughout this module, `key` is a config key such as `model.factory`, and `name` is its value,
`package.module:function`.
"""

from __future__ import annotations

import importlib
import inspect
import traceback
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any

from ray_gossip.errors import ConfigError, UserError
from ray_gossip.migrations.configs import upgrade_function_name
from ray_gossip.text import did_you_mean_suffix

Factory = Callable[..., Any]

CALLED_WITH = ("outputs", "labels")  # the arguments of a loss or a metric
_HOW_TO_FIND_MODULE = (
    "looked in the current folder, next to the config, in module_path, on PYTHONPATH and in site-packages; set "
    "module_path to its folder"
)
_LOOP_ARGUMENTS = ("config",)
_GPU_ERRORS = ("OutOfMemoryError", "AcceleratorError")  # not the user's mistake; by name, to avoid importing torch


@dataclass(frozen=True, kw_only=True)
class Factories:
    """Functions passed from Python. They take precedence over the names in the config, which stays pure data."""

    model: Factory | None = None
    data: Factory | None = None
    loop: Factory | None = None
    loop_config: Any = None  # the argument of `loop`


NAMED = Factories()  # no function was passed: the config names them all


def qualified_name(factory: Factory) -> str:
    """Returns `package.module:function` for a function, or for the class of a callable object."""
    named = factory if hasattr(factory, "__qualname__") else type(factory)
    return f"{named.__module__}:{named.__qualname__}"


def import_callable(key: str, name: str) -> Factory:
    """Imports a callable. Raises ConfigError if that fails."""
    module_name, _, path = upgrade_function_name(name).partition(":")
    with _reraise_as_config_error(f"{key}={name}: cannot import {module_name}"):
        try:
            found: Any = importlib.import_module(module_name)
        except ModuleNotFoundError as error:
            if not is_missing_module(name, error):
                raise
            raise ConfigError(f"{key}={name}: there is no module {error.name}; {_HOW_TO_FIND_MODULE}") from error
    for part in path.split("."):
        if not hasattr(found, part):
            raise ConfigError(
                f"{key}={name}: there is no {part} in {module_name}{did_you_mean_suffix(part, dir(found))}"
            )
        found = getattr(found, part)
    if not callable(found):
        raise ConfigError(f"{key}={name} cannot be called: it is of type {type(found).__name__}")
    factory: Factory = found
    return factory


def is_missing_module(name: str, error: BaseException | None) -> bool:
    """Returns whether the module of `package.module:function` was not found, and not one that it imports."""
    return isinstance(error, ModuleNotFoundError) and name.startswith((f"{error.name}.", f"{error.name}:"))


def import_checked_function(key: str, name: str, *, takes: Sequence[str]) -> Factory:
    """Imports a function. Raises ConfigError unless it accepts the positional arguments `takes`."""
    function = import_callable(key, name)
    if (signature := signature_or_none(function)) is not None:
        check_positional_arguments(key, name, signature, takes=takes)
    return function


def call_user_function(key: str, name: str, function: Factory, *arguments: Any) -> Any:
    """Calls a user function and turns whatever it raises into a ConfigError."""
    with _reraise_as_config_error(f"{key}={name}"):
        return function(*arguments)


def call_factory(
    key: str,
    name: str,
    factory: Factory | None,
    *,
    returns: type,
    args: Mapping[str, Any],
    offered: Mapping[str, Any] | None = None,
) -> Any:
    """Calls a factory and returns the result.

    Args:
        factory: the function to call. If None, `name` is imported.
        returns: the required type of the result.
        args: keyword arguments that are always passed.
        offered: keyword arguments that are passed only if the factory has a parameter of that name.

    Raises:
        ConfigError: the factory cannot be imported, rejects the arguments, raises, or returns another type.
    """
    factory = factory or import_callable(key, name)
    if (signature := signature_or_none(factory)) is not None:
        args = bind_factory_arguments(key, name, signature, args=args, offered=offered or {})
    with _reraise_as_config_error(f"{key}={name}"):
        result = factory(**args)
    if not isinstance(result, returns):
        raise ConfigError(
            f"{key}={name} returned {type(result).__name__}, not a {returns.__module__}.{returns.__qualname__}"
        )
    return result


def signature_or_none(function: Factory) -> inspect.Signature | None:
    """Returns the signature, or None for a function written in C that has none."""
    try:
        return inspect.signature(function)
    except (TypeError, ValueError):
        return None


def bind_factory_arguments(
    key: str, name: str, signature: inspect.Signature, *, args: Mapping[str, Any], offered: Mapping[str, Any]
) -> dict[str, Any]:
    """Returns the arguments for a factory, as described in `call_factory`. Raises ConfigError if it rejects them."""
    accepted = {parameter: value for parameter, value in offered.items() if parameter in signature.parameters}
    arguments = {**accepted, **args}
    try:
        signature.bind(**arguments)
    except TypeError as error:
        section = key.partition(".")[0]
        parameters = ", ".join(signature.parameters)
        see = "optimizer.lr" if section == "optimizer" and "'lr'" in str(error) else f"{section}.args"
        raise ConfigError(f"{key}={name} has the parameters ({parameters}): {error}; see {see}") from None
    return arguments


def bind_loop_arguments(key: str, name: str, signature: inspect.Signature, argument: Any) -> tuple[Any, ...]:
    """Returns the arguments for a training loop: `(argument,)`, or `()` if it needs none and `argument` is None or {}.

    Raises:
        ConfigError: the loop has other parameters, such as one for each key of `argument`.
    """
    variadic = (inspect.Parameter.VAR_POSITIONAL, inspect.Parameter.VAR_KEYWORD)
    parameters = signature.parameters.values()
    needs_one = any(each.default is each.empty and each.kind not in variadic for each in parameters)
    if not needs_one and (argument is None or (isinstance(argument, Mapping) and not argument)):
        return ()
    if len(parameters) > 1:
        raise _signature_error(key, name, signature, _LOOP_ARGUMENTS)
    check_positional_arguments(key, name, signature, takes=_LOOP_ARGUMENTS)
    return (argument,)


def check_positional_arguments(key: str, name: str, signature: inspect.Signature, *, takes: Sequence[str]) -> None:
    """Raises ConfigError unless the signature accepts the positional arguments `takes`."""
    try:
        signature.bind(*takes)
    except TypeError:
        raise _signature_error(key, name, signature, takes) from None


def _signature_error(key: str, name: str, signature: inspect.Signature, takes: Sequence[str]) -> ConfigError:
    parameters = ", ".join(signature.parameters)
    return ConfigError(f"{key}={name} has the parameters ({parameters}), but is called with ({', '.join(takes)})")


@contextmanager
def _reraise_as_config_error(prefix: str) -> Iterator[None]:
    """Turns exceptions of user code into a ConfigError, including SystemExit, so that no peer exits silently."""
    try:
        yield
    except UserError:
        raise
    except (Exception, SystemExit) as error:
        if type(error).__name__ in _GPU_ERRORS:
            raise
        frames = [frame for frame in traceback.extract_tb(error.__traceback__) if not _is_internal_file(frame.filename)]
        location = f" ({frames[-1].filename}, line {frames[-1].lineno})" if frames else ""
        raise ConfigError(f"{prefix}: {type(error).__name__}: {error}{location}") from error


def _is_internal_file(file: str) -> bool:
    """An error within torch is the mistake of its caller."""
    return file.startswith("<frozen") or "/site-packages/torch/" in file or file in (__file__, importlib.__file__)
