"""Checks the functions and the optimizer that a config names. Every check raises ConfigError.

`check_functions_in_source` parses the user's modules and runs none of their code, so it also works on a machine that
lacks their dependencies. `check_user_code_in_process` imports them. An import may exit, hang or print, so a driver
calls `check_user_code_in_subprocess` instead, which takes as long as importing torch and is skipped if nothing needs
it.
"""

from __future__ import annotations

import ast
import contextlib
import inspect
import json
import os
import signal
import subprocess
import sys
import warnings
from collections.abc import Callable, Iterator, Sequence
from functools import lru_cache, partial
from importlib.machinery import ModuleSpec
from importlib.util import find_spec
from inspect import Parameter
from itertools import accumulate
from typing import Any

from ray_gossip.config import Config, DataConfig, parse
from ray_gossip.config.error_text import suggest_names
from ray_gossip.config.factory import (
    CALLED_WITH,
    NAMED,
    Factories,
    bind_factory_arguments,
    bind_loop_arguments,
    check_positional_arguments,
    import_callable,
    signature_or_none,
)
from ray_gossip.errors import ConfigError, UserError
from ray_gossip.migrations.configs import upgrade_function_name
from ray_gossip.system.installation import has_torch
from ray_gossip.text import did_you_mean_suffix

_SignatureCheck = Callable[[str, str, inspect.Signature], object]  # called with key, name and signature

_KNOWN_OPTIMIZERS = ("SGD", "Adam", "AdamW")  # need no check unless they have arguments
_SEARCH_PATH = "looked in the current folder, next to the config, in module_path, on PYTHONPATH and in site-packages"
_PROGRAM = f"import json, sys; sys.path[:] = json.loads(sys.argv.pop()); from {__name__} import main; main()"


def check_functions_in_source(config: Config, factories: Factories = NAMED) -> None:
    """Checks that each named function exists and accepts its arguments, as far as its source code shows."""
    for key, name, check_signature in _functions_named_in_config(config, factories):
        module_name, _, path = upgrade_function_name(name).partition(":")
        label = f"{key}={name}"
        module = _find_module(label, module_name)
        if module is None:
            continue
        tree = _parse_module(label, module)
        function = path.partition(".")[0]
        names = _defined_names(tree)
        if names is not None and function not in names:
            raise ConfigError(
                f"{label}: there is no {function} in {module.origin}{did_you_mean_suffix(function, names)}"
            )
        for node in tree.body:
            if isinstance(node, ast.FunctionDef) and node.name == path and not node.decorator_list:
                check_signature(key, name, _signature_from_ast(node.args))


def check_optimizer_name(name: str | None) -> None:
    """Looks the name up in the source of torch.optim, which is much faster than importing torch."""
    if name is None:
        return
    label = f"optimizer.name={name}"
    module = _find_module(label, "torch.optim")
    names = None if module is None else _defined_names(_parse_module(label, module))
    if names is not None and name not in names:
        classes = [each for each in names if each[0].isupper() and each != "Optimizer"]
        raise ConfigError(f"{label} is not in torch.optim; {suggest_names(name, classes)}")


def check_user_code_in_process(config: Config, *, on_import: Callable[[str], None] = lambda _: None) -> None:
    """Imports each named function, checks its signature, and has torch check the optimizer.

    Args:
        on_import: called with `key=name` before each import.
    """
    for key, name, check_signature in _functions_named_in_config(config, NAMED):
        on_import(f"{key}={name}")
        if (signature := signature_or_none(import_callable(key, name))) is not None:
            check_signature(key, name, signature)
    from ray_gossip.builtin.optimizer import check_optimizer  # imports torch

    check_optimizer(config.optimizer)
    if config.model.library:
        from ray_gossip.models.libraries import check_name

        check_name(config.model)


def check_user_code_in_subprocess(
    configs: Sequence[Config], *, factories: Factories = NAMED, import_modules: bool, timeout_s: float = 60.0
) -> None:
    """Runs `check_user_code_in_process` for all configs in one subprocess.

    Args:
        import_modules: if False, checks only the optimizers of torch. Use it when the peers run on other machines,
            which may have packages that this one lacks.
        timeout_s: a check that takes longer passes, and the peers report any error later.
    """
    for name in {config.optimizer.name for config in configs}:
        check_optimizer_name(name)
    reduced = (_config_for_import_checks(config, factories, import_modules=import_modules) for config in configs)
    texts = dict.fromkeys(config.model_dump_json() for config in reduced if config != Config())
    if texts:
        _run_check_subprocess(list(texts), timeout_s=timeout_s)


def _functions_named_in_config(config: Config, factories: Factories) -> Iterator[tuple[str, str, _SignatureCheck]]:
    """Yields key, name and signature check of each function that the config names and `factories` does not replace."""
    model = config.model
    data = config.data
    optimizer = config.optimizer
    train = config.train
    if model.factory is not None and factories.model is None:
        offered = dict.fromkeys(("in_shape", "num_outputs", "num_classes"))  # only the names matter here
        yield "model.factory", model.factory, partial(bind_factory_arguments, args=model.args, offered=offered)
    if data.factory is not None and factories.data is None:
        yield "data.factory", data.factory, partial(_check_data_factory, data)
    if optimizer.factory is not None:
        check = partial(bind_factory_arguments, args={**optimizer.args, "params": ()}, offered=optimizer.lr_kwargs)
        yield "optimizer.factory", optimizer.factory, check
    if ":" in train.loss:
        yield "train.loss", train.loss, partial(check_positional_arguments, takes=CALLED_WITH)
    for metric, name in train.metrics.items():
        yield f"train.metrics.{metric}", name, partial(check_positional_arguments, takes=CALLED_WITH)
    if train.loop is not None and factories.loop is None:
        yield "train.loop", train.loop, partial(bind_loop_arguments, argument=train.loop_args)


def _check_data_factory(data: DataConfig, key: str, name: str, signature: inspect.Signature) -> None:
    bind_factory_arguments(key, name, signature, args=data.factory_args(signature), offered={})


# The subprocess


def main() -> None:
    """Runs in the subprocess: reads configs from standard input and writes JSON lines to standard output."""
    replies = os.fdopen(os.dup(sys.stdout.fileno()), "w", buffering=1)
    os.dup2(sys.stderr.fileno(), sys.stdout.fileno())  # keeps the output of user modules out of the replies

    def reply(**message: Any) -> None:
        print(json.dumps(message), file=replies)

    try:
        for text in json.load(sys.stdin):
            check_user_code_in_process(parse(json.loads(text)), on_import=lambda label: reply(importing=label))
    except UserError as error:
        reply(error=str(error))
    else:
        reply(done=True)
    os._exit(0)  # does not wait for threads that user modules started


def _run_check_subprocess(texts: Sequence[str], *, timeout_s: float) -> None:
    with subprocess.Popen(
        [sys.executable, "-c", _PROGRAM, json.dumps(sys.path)],
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        stderr=subprocess.DEVNULL,
        text=True,
        start_new_session=True,
    ) as process:
        try:
            replies, _ = process.communicate(json.dumps(texts), timeout=timeout_s)
        except subprocess.TimeoutExpired:
            return
        finally:
            with contextlib.suppress(ProcessLookupError):  # also kills processes that user modules started
                os.killpg(process.pid, signal.SIGKILL)
    last: dict[str, Any] = json.loads(replies.splitlines()[-1]) if replies else {"importing": "the config"}
    if "error" in last:
        raise ConfigError(last["error"])
    if "importing" in last:
        raise ConfigError(f"{last['importing']}: importing it ended the process with exit code {process.returncode}")


def _config_for_import_checks(config: Config, factories: Factories, *, import_modules: bool) -> Config:
    """Returns the default config with those sections of `config` that only an import can check."""
    keys = [key for key, _, _ in _functions_named_in_config(config, factories)] if import_modules else []
    sections = {key.partition(".")[0] for key in keys}
    if config.model.library and import_modules:
        sections.add("model")
    optimizer = config.optimizer
    if optimizer.factory is None and (optimizer.name not in _KNOWN_OPTIMIZERS or optimizer.args):
        sections.add("optimizer")
    return Config().model_copy(update={section: getattr(config, section) for section in sections})


# Reading source code


def _find_module(label: str, module_name: str) -> ModuleSpec | None:
    """Locates a module without importing its parent packages, which `importlib.util.find_spec` would do.

    Returns None if a parent package changes its `__path__`, or if only the cluster can have the package.
    """
    library = module_name.partition(".")[0]
    if not (has_torch() or sys.modules.get(library) or find_spec(library)):  # a client lacks the nodes' libraries
        return None

    path: list[str] | None = None  # None means sys.path
    *packages, _ = accumulate(module_name.split("."), "{}.{}".format)
    for package in packages:
        spec = _find_spec(label, package, path)
        if _uses_package_path(_parse_module(label, spec)):
            return None
        path = list(spec.submodule_search_locations or ())
    return _find_spec(label, module_name, path)


def _find_spec(label: str, module_name: str, path: list[str] | None) -> ModuleSpec:
    loaded: ModuleSpec | None = getattr(sys.modules.get(module_name), "__spec__", None)
    if loaded is not None:
        return loaded
    for finder in sys.meta_path:
        if hasattr(finder, "find_spec") and (spec := finder.find_spec(module_name, path)) is not None:
            return spec
    raise ConfigError(f"{label}: there is no module {module_name}; {_SEARCH_PATH}; set module_path to its folder")


def _parse_module(label: str, module: ModuleSpec) -> ast.Module:
    """Returns a module's syntax tree. A module without source is treated as one that may define any name."""
    get_source = getattr(module.loader, "get_source", None)
    try:
        source = get_source(module.name) if get_source is not None else None
        return _parse_source("from elsewhere import *" if source is None else source)
    except SyntaxError as error:
        line = f", line {error.lineno}" if error.lineno else ""
        raise ConfigError(f"{label}: {module.origin}{line}: {error.msg}") from None
    except (ImportError, ValueError, RecursionError, MemoryError) as error:  # not UTF-8, a NUL byte, deep nesting
        raise ConfigError(f"{label}: {module.origin} cannot be read: {error}") from None


# Cached because a sweep checks thousands of configs that name the same few modules.
@lru_cache(maxsize=64)
def _parse_source(source: str) -> ast.Module:
    with warnings.catch_warnings():
        warnings.simplefilter("ignore", SyntaxWarning)  # the process that imports the module shows them
        warnings.simplefilter("ignore", DeprecationWarning)
        return ast.parse(source)


@lru_cache(maxsize=64)
def _uses_package_path(tree: ast.Module) -> bool:
    return any(isinstance(node, ast.Name) and node.id == "__path__" for node in ast.walk(tree))


@lru_cache(maxsize=64)
def _defined_names(tree: ast.Module) -> set[str] | None:
    """Returns the names that a module may define, or None if it may define any name."""
    names: set[str] = set()
    for node in ast.walk(tree):
        match node:
            case ast.FunctionDef(name=name) | ast.AsyncFunctionDef(name=name) | ast.ClassDef(name=name):
                names.add(name)
            case ast.Name(id=name, ctx=ast.Store()):
                names.add(name)
            case ast.alias(name=name, asname=asname):
                names.add(asname or name.partition(".")[0])
    return None if names & {"*", "__getattr__"} else names


def _signature_from_ast(arguments: ast.arguments) -> inspect.Signature:
    """Returns what `inspect.signature` would, but without annotations and with None for each default value."""
    positional = [*arguments.posonlyargs, *arguments.args]
    num_required = len(positional) - len(arguments.defaults)
    parameters = []
    for index, argument in enumerate(positional):
        kind = Parameter.POSITIONAL_ONLY if index < len(arguments.posonlyargs) else Parameter.POSITIONAL_OR_KEYWORD
        parameters.append(Parameter(argument.arg, kind, default=Parameter.empty if index < num_required else None))
    if arguments.vararg is not None:
        parameters.append(Parameter(arguments.vararg.arg, Parameter.VAR_POSITIONAL))
    for argument, expression in zip(arguments.kwonlyargs, arguments.kw_defaults, strict=True):
        default = Parameter.empty if expression is None else None
        parameters.append(Parameter(argument.arg, Parameter.KEYWORD_ONLY, default=default))
    if arguments.kwarg is not None:
        parameters.append(Parameter(arguments.kwarg.arg, Parameter.VAR_KEYWORD))
    return inspect.Signature(parameters)
