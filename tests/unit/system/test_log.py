"""The package's own log and its switch."""

import logging
from logging.handlers import BufferingHandler

import pytest

from ray_gossip.cli.arguments import main
from ray_gossip.swarm.access.auth_tokens import Secret
from ray_gossip.system.log import FILE_VARIABLE, LEVEL_VARIABLE, configure_logger, suppress_and_log


@pytest.fixture
def logger(request, monkeypatch):
    monkeypatch.delenv(LEVEL_VARIABLE, raising=False)
    logger = logging.getLogger(request.node.name)
    yield logger
    for handler in logger.handlers:
        handler.close()


def test_terminal_and_root_logger_get_nothing_by_default(logger, capsys, caplog):
    configure_logger(logger.name)
    logger.error("a failure")
    assert capsys.readouterr().err == caplog.text == ""


@pytest.mark.parametrize("has_file", [False, True])
@pytest.mark.parametrize("is_first", [False, True])
def test_level_and_handler_of_a_script_stay(logger, has_file, is_first, monkeypatch, capsys, tmp_path):
    (tmp_path / "log").touch()
    monkeypatch.setenv(FILE_VARIABLE, str(tmp_path / "log") if has_file else "")
    if not is_first:
        configure_logger(logger.name)
    logger.setLevel(logging.DEBUG)
    logger.addHandler(handler := BufferingHandler(10))
    configure_logger(logger.name)
    logger.debug("detail")
    assert [record.msg for record in handler.buffer] == ["detail"]
    assert capsys.readouterr().err == (tmp_path / "log").read_text() == ""


def test_script_that_sets_only_a_level_gets_the_log_in_its_root_logger(logger, caplog):
    logger.setLevel(logging.INFO)
    configure_logger(logger.name)
    logger.info("joined")
    assert caplog.messages == ["joined"]


def test_file_gets_info_once_by_default(logger, monkeypatch, tmp_path):
    monkeypatch.setenv(FILE_VARIABLE, str(tmp_path / "log"))
    configure_logger(logger.name)
    configure_logger(logger.name)
    logger.debug("detail")
    with suppress_and_log(logger, "dial", OSError):
        raise OSError("no route")
    (line,) = (tmp_path / "log").read_text().splitlines()
    assert line.endswith("could not dial: OSError('no route')")


def test_debug_adds_tracebacks_without_secrets(logger, monkeypatch, capsys):
    monkeypatch.setenv(LEVEL_VARIABLE, "DEBUG")
    configure_logger(logger.name)
    secret = Secret(bytes(range(100, 132)))
    with suppress_and_log(logger, "upload", OSError):
        raise OSError(f"s3://me:hunter2@bucket {secret.to_hex()}")
    logger.debug("%r", secret.value)
    text = capsys.readouterr().err
    assert "Traceback" in text
    assert "OSError: s3://me:***@bucket ***\n" in text
    assert "hunter2" not in text
    assert text.endswith(" b'***'\n")


def test_invalid_level_prints_one_line(monkeypatch, capsys):
    monkeypatch.setenv(LEVEL_VARIABLE, "loud")
    assert main(["keys"]) == 2
    (line,) = capsys.readouterr().err.splitlines()
    assert line.endswith("RAY_GOSSIP_LOG_LEVEL=loud is no level: give one of debug, info, warning, error")
