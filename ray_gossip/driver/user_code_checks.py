"""Checks the functions and the optimizer that a config names. Every check raises ConfigError.

`check_user_code_in_process` imports them. An import may exit, hang or print, so a driver calls
`check_user_code_in_subprocess` instead, which takes as long as importing torch and is skipped if nothing needs it.
"""

from __future__ import annotations

import contextlib
import inspect
import json
import os
import re
import signal
import subprocess
import sys
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from importlib.util import find_spec
from typing import Any

from ray_gossip.config.data import DataConfig
from ray_gossip.config.factory import (
    CALLED_WITH,
    NAMED,
    Factories,
    bind_factory_arguments,
    bind_loop_arguments,
    check_positional_arguments,
    import_callable,
    is_missing_module,
    signature_or_none,
)
from ray_gossip.config.schema import Config, parse
from ray_gossip.errors import ConfigError, UserError
from ray_gossip.system.installation import has_torch

_SignatureCheck = Callable[[str, str, inspect.Signature], object]  # called with key, name and signature

_KNOWN_OPTIMIZERS = ("SGD", "Adam", "AdamW")  # need no check unless they have arguments
_PROGRAM = f"import json, sys; sys.path[:] = json.loads(sys.argv.pop()); from {__name__} import main; main()"


def check_user_code_in_process(
    config: Config, *, is_on_cluster: bool = False, on_import: Callable[[str], None] = lambda _: None
) -> None:
    """Imports each named function, checks its signature, and has torch check the optimizer.

    Args:
        is_on_cluster: the peers run on other machines. A module that fails here then passes, because it may need their
            packages, files or GPUs.
        on_import: called with `key=name` before each import.
    """
    for key, name, check_signature in _functions_named_in_config(config, NAMED):
        on_import(f"{key}={name}")
        try:
            function = import_callable(key, name)
        except ConfigError as error:
            if is_on_cluster and _may_work_on_other_machine(name, error.__cause__):
                continue
            raise
        signature = signature_or_none(function)
        if signature is not None:
            check_signature(key, name, signature)

    if not is_on_cluster or (has_torch() and config.optimizer.factory is None):
        from ray_gossip.builtin.optimizer import check_optimizer  # imports torch

        check_optimizer(config.optimizer)
    if config.model.library and not is_on_cluster:
        from ray_gossip.models.libraries import check_name

        check_name(config.model)


def _may_work_on_other_machine(name: str, import_error: BaseException | None) -> bool:
    if is_missing_module(name, import_error):  # a client without torch also lacks the libraries that the config names
        return not has_torch() and find_spec(re.split("[.:]", name)[0]) is None
    return import_error is not None and not isinstance(import_error, SyntaxError)


def check_user_code_in_subprocess(
    configs: Sequence[Config], *, factories: Factories = NAMED, is_on_cluster: bool = False, timeout_s: float = 60.0
) -> None:
    """Runs `check_user_code_in_process` for all configs in one subprocess.

    Args:
        timeout_s: a check that takes longer passes, and the peers report any error later.
    """
    reduced = (_config_for_import_checks(config, factories, is_on_cluster=is_on_cluster) for config in configs)
    texts = dict.fromkeys(config.model_dump_json() for config in reduced if config != Config())
    if texts:
        _run_check_subprocess(list(texts), is_on_cluster=is_on_cluster, timeout_s=timeout_s)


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

    texts, is_on_cluster = json.load(sys.stdin)
    try:
        for text in texts:
            config = parse(json.loads(text))
            check_user_code_in_process(config, is_on_cluster=is_on_cluster, on_import=lambda key: reply(importing=key))
    except UserError as error:
        reply(error=str(error))
    else:
        reply(done=True)
    os._exit(0)  # does not wait for threads that user modules started


def _run_check_subprocess(texts: Sequence[str], *, is_on_cluster: bool, timeout_s: float) -> None:
    with subprocess.Popen(
        [sys.executable, "-c", _PROGRAM, json.dumps(sys.path)],
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        stderr=subprocess.DEVNULL,
        text=True,
        start_new_session=True,
    ) as process:
        try:
            replies, _ = process.communicate(json.dumps([texts, is_on_cluster]), timeout=timeout_s)
        except subprocess.TimeoutExpired:
            return
        finally:
            with contextlib.suppress(ProcessLookupError):  # also kills processes that user modules started
                os.killpg(process.pid, signal.SIGKILL)
    last: dict[str, Any] = json.loads(replies.splitlines()[-1]) if replies else {"importing": "the config"}
    if "error" in last:
        raise ConfigError(last["error"])
    if "importing" in last and not is_on_cluster:
        raise ConfigError(f"{last['importing']}: importing it ended the process with exit code {process.returncode}")


def _config_for_import_checks(config: Config, factories: Factories, *, is_on_cluster: bool) -> Config:
    """Returns the default config with those sections of `config` that only an import can check."""
    sections = {key.partition(".")[0] for key, _, _ in _functions_named_in_config(config, factories)}
    if config.model.library and not is_on_cluster:
        sections.add("model")
    optimizer = config.optimizer
    if optimizer.factory is None and (optimizer.name not in _KNOWN_OPTIMIZERS or optimizer.args):
        sections.add("optimizer")
    return Config().model_copy(update={section: getattr(config, section) for section in sections})
