"""Warns of `delete_range("a/")`, which reads like the deletion of a prefix.

These are decorators, because a function cannot tell a positional argument from a named one.
"""

import functools
import sys
import warnings
from collections.abc import Callable, Coroutine
from typing import Any, ParamSpec

P = ParamSpec("P")


def warn(method: Callable[P, None]) -> Callable[P, None]:
    """Decorates the blocking `delete_range`."""

    @functools.wraps(method)
    def checked(*args: P.args, **kwargs: P.kwargs) -> None:
        _check(args, kwargs)
        method(*args, **kwargs)

    return checked


def warn_async(method: Callable[P, Coroutine[Any, Any, None]]) -> Callable[P, Coroutine[Any, Any, None]]:
    """Decorates the `delete_range` for asyncio."""

    @functools.wraps(method)
    async def checked(*args: P.args, **kwargs: P.kwargs) -> None:
        _check(args, kwargs)
        await method(*args, **kwargs)

    return checked


def _check(args: tuple[object, ...], kwargs: dict[str, object]) -> None:
    if len(args) == 2 and args[1] is not None and "end" not in kwargs and kwargs.get("prefix") is None:
        message = (
            "delete_range(key) deletes all keys from that one to the end of the key space; "
            "write prefix=key to delete a prefix, or start=key if you mean this"
        )
        caller = sys._getframe(2)
        if caller.f_globals.get("__name__", "").startswith("asyncio."):
            # All tasks seem to call from one line of the event loop, for which Python would warn only once.
            warnings.warn_explicit(message, UserWarning, caller.f_code.co_filename, caller.f_lineno)
        else:
            warnings.warn(message, stacklevel=3)
