"""The parts of both clients that do not wait."""

from __future__ import annotations

import inspect
import os
from collections.abc import Iterable, Mapping
from datetime import timedelta
from typing import Any, TypeAlias, overload

from . import _native
from ._types import (
    Change,
    Commit,
    Data,
    Delete,
    DeleteRange,
    Duration,
    Expire,
    FeedEvent,
    Missed,
    Put,
    Resolved,
    Tls,
    WatchEvent,
)
from .errors import InvalidArgumentError, UndeterminedError

Pairs: TypeAlias = Mapping[Any, Data] | Iterable[tuple[Data, Data]]


class BufferedWrites:
    """The calls of a transaction that need no request."""

    def __init__(self, native: _native.Transaction) -> None:
        self._native = native

    @property
    def start_ts(self) -> int:
        """The timestamp of the snapshot. `get_for_update` may advance it until the first read."""
        return self._native.start_ts()

    def put(self, key: Data, value: Data) -> None:
        """Sets `key`. Writes are buffered until the commit, up to 64 MiB."""
        self._native.put(key, value)

    def insert(self, key: Data, value: Data) -> None:
        """Sets `key`. If it has a value, this call or the commit raises `AlreadyExistsError`."""
        self._native.insert(key, value)

    def delete(self, key: Data) -> None:
        """Deletes `key`, which may be absent."""
        self._native.delete(key)


def connect(placement: str | Iterable[str], timeout: Duration, tls: Tls | None) -> _native.Source[_native.Client]:
    addresses = placement.replace(",", " ").split() if isinstance(placement, str) else list(placement)
    files = None
    if isinstance(tls, Tls):
        files = tuple(None if path is None else os.path.abspath(path) for path in (tls.ca, tls.cert, tls.key))
    elif tls is not None:
        raise TypeError(f"tls must be a quorate.Tls, not {type(tls).__name__}")
    return _native.Client.connect(addresses, seconds(timeout), files)


@overload
def seconds(duration: Duration) -> float: ...
@overload
def seconds(duration: None) -> None: ...
def seconds(duration: Duration | None) -> float | None:
    return duration.total_seconds() if isinstance(duration, timedelta) else duration


def wait_seconds(timeout: Duration) -> float:
    if not seconds(timeout) >= 0:
        raise InvalidArgumentError(f"invalid argument: timeout must be 0 or more seconds, not {timeout}")
    return seconds(timeout)


def key_list(keys: Iterable[Data]) -> list[Data]:
    if isinstance(keys, Data):
        raise TypeError("expected several keys, not one; put it into a list")
    return list(keys)


def pair_list(pairs: Pairs) -> list[tuple[Data, Data]]:
    return list(pairs.items() if isinstance(pairs, Mapping) else pairs)


def check_finished(result: object) -> None:
    """Rejects the result of a transaction's function if its code would run only after the commit."""
    if inspect.iscoroutine(result):
        result.close()
        raise TypeError("the transaction's function returned a coroutine; await it, with a client from quorate.aio")
    if inspect.isgenerator(result) or inspect.isasyncgen(result):
        raise TypeError("the transaction's function returned a generator; return a list")


def start_of(error: UndeterminedError) -> int:
    if not isinstance(error, UndeterminedError) or error.start_ts is None:
        raise InvalidArgumentError(f"invalid argument: only an undetermined commit can be settled, not {error!r}")
    return error.start_ts


def watch_event(fields: Any) -> WatchEvent:
    match fields:
        case "Put", key, value:
            return Put(key, value)
        case "Delete", key:
            return Delete(key)
        case "Expire", key:
            return Expire(key)
        case "DeleteRange", start, end:
            return DeleteRange(start, end or None)
        case "Missed", start, end:
            return Missed(start, end or None)
    raise AssertionError(f"unknown watch event {fields[0]}")


def feed_event(fields: Any) -> FeedEvent:
    if isinstance(fields, int):
        return Resolved(fields)
    commit_ts, changes, is_partial = fields
    return Commit(commit_ts, tuple(Change(*change) for change in changes), is_partial)
