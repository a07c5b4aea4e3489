"""Refuses arguments that would make a range wider than it looks."""

import functools
from collections.abc import Callable

from ._types import Data
from .errors import InvalidArgumentError

type Bounds = tuple[Data | None, Data | None, Data | None]
"""The arguments `start`, `end` and `prefix`. None is an open bound."""

ALL: Bounds = (None, None, None)


def refuse_lone_bound[**P, T](method: Callable[P, T]) -> Callable[P, T]:
    """Makes a read refuse a call such as `keys("a/")`, which looks like a prefix but would reach the last key.

    This is a decorator, because a function cannot tell a positional argument from a named one.
    """

    @functools.wraps(method)
    def checked(*args: P.args, **kwargs: P.kwargs) -> T:
        if len(args) == 2 and "end" not in kwargs and kwargs.get("prefix") is None:
            raise _ambiguous(method.__name__, f"{method.__name__}(start=key)")
        return method(*args, **kwargs)

    return checked


def closed(start: Data | None, end: Data | None, prefix: Data | None) -> Bounds:
    """Returns the bounds of `delete_range`, which needs a prefix or two keys, none of them empty."""
    if prefix or (start and end):
        return start, end, prefix
    if start:
        raise _ambiguous("delete_range", "delete_from(key)")
    if end:
        raise InvalidArgumentError(
            "invalid argument: delete_range got no start, or an empty one; "
            "to delete from the first key, call delete_before(end)"
        )
    raise _selects_all("delete_range")


def starting_at(start: Data) -> Bounds:
    """Returns the bounds of `delete_from`."""
    if not start:
        raise _selects_all("delete_from")
    return start, None, None


def ending_at(end: Data) -> Bounds:
    """Returns the bounds of `delete_before`."""
    if not end:
        raise _selects_all("delete_before")
    return None, end, None


def _ambiguous(name: str, open_range: str) -> InvalidArgumentError:
    return InvalidArgumentError(
        f"invalid argument: {name} got a key without an end; for the keys that start with it, call "
        f"{name}(prefix=key), which takes no wildcards; for all keys from it to the last one, call {open_range}"
    )


def _selects_all(name: str) -> InvalidArgumentError:
    return InvalidArgumentError(
        f"invalid argument: {name} got no key, or an empty one; to delete all keys, call delete_all()"
    )
