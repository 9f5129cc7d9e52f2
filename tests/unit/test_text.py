"""Counts and shell commands in messages."""

import os
import subprocess

import pytest

from ray_gossip.text import format_count, shell_command


@pytest.mark.parametrize(
    ("count", "noun", "text"),
    [
        (0, "tensor", "0 tensors"),
        (1, "tensor", "1 tensor"),
        (1.0, "GPU", "1 GPU"),
        (0.5, "GPU", "0.5 GPUs"),
        (1_200_000, "local step", "1,200,000 local steps"),
        (2, "process", "2 processes"),
        (2, "batch", "2 batches"),
    ],
)
def test_format_count_uses_correct_singular_or_plural_noun(count, noun, text):
    assert format_count(count, noun) == text


def test_printed_command_arguments_round_trip_through_shell():
    arguments = ["a b", "it's", "$HOME", "loss[val]*", "", "精度", "a\nb'\\n", "\x1b[31m1", os.fsdecode(b"\xff")]
    command = shell_command(["printf", "%s\\0", *arguments])
    assert command.isprintable()
    received = subprocess.run(["bash", "-c", command], capture_output=True, check=True, timeout=60).stdout
    assert received.split(b"\0")[:-1] == [os.fsencode(argument) for argument in arguments]
