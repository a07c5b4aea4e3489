"""Warns of a call such as `keys("a/")`, which reads like a prefix but goes on to the last key.

These are decorators, because a function cannot tell a positional argument from a named one.
"""

import functools
import sys
import warnings
from collections.abc import Callable, Coroutine
from typing import Any


def warn[**P, T](method: Callable[P, T]) -> Callable[P, T]:
    """Decorates a method whose first two arguments are the bounds of a range."""

    @functools.wraps(method)
    def checked(*args: P.args, **kwargs: P.kwargs) -> T:
        _check(method.__name__, args, kwargs)
        return method(*args, **kwargs)

    return checked


def warn_async[**P](method: Callable[P, Coroutine[Any, Any, None]]) -> Callable[P, Coroutine[Any, Any, None]]:
    """Decorates such a method if it is a coroutine."""

    @functools.wraps(method)
    async def checked(*args: P.args, **kwargs: P.kwargs) -> None:
        _check(method.__name__, args, kwargs)
        await method(*args, **kwargs)

    return checked


def _check(name: str, args: tuple[object, ...], kwargs: dict[str, object]) -> None:
    if len(args) == 2 and args[1] is not None and "end" not in kwargs and kwargs.get("prefix") is None:
        message = (
            f"{name}(key) covers all keys from that one to the end of the key space; "
            "write prefix=key for a prefix, without a *, or start=key if you mean this"
        )
        caller = sys._getframe(2)
        if caller.f_globals.get("__name__", "").startswith("asyncio."):
            # All tasks seem to call from one line of the event loop, for which Python would warn only once.
            warnings.warn_explicit(message, UserWarning, caller.f_code.co_filename, caller.f_lineno)
        else:
            warnings.warn(message, stacklevel=3)
