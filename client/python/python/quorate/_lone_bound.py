"""Warns of `delete_range("a/")`, which reads like the deletion of a prefix.

These are decorators, because a function cannot tell a positional argument from a named one.
"""

import functools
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
        warnings.warn(
            "delete_range(key) deletes all keys from that one to the end of the key space; "
            "write prefix=key to delete a prefix, or start=key if you mean this",
            stacklevel=3,
        )
