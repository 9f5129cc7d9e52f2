"""Tests that are coroutines."""

import asyncio
import functools


def asynchronous(test):
    """Turns a coroutine into a test."""

    @functools.wraps(test)
    def run(*args, **kwargs):
        asyncio.run(test(*args, **kwargs))

    return run
