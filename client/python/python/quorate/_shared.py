"""The parts of both clients that do not wait."""

from __future__ import annotations

import copy
import inspect
import os
import time
from collections.abc import Iterable, Mapping
from contextlib import suppress
from datetime import timedelta
from typing import Any, Self, overload

from . import _names, _native, _wait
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
from .errors import ClosedError, InvalidArgumentError, TimeoutError, UndeterminedError

type Pairs = Mapping[Any, Data] | Iterable[tuple[Data, Data]]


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


class BaseClient:
    """The calls of a client that need no request."""

    def __init__(
        self, placement: str | Iterable[str] | None = None, *, timeout: Duration = 10, tls: Tls | None = None
    ) -> None:
        """Creates a client that connects on first use, like `connect` with `lazy`."""
        addresses = _addresses(placement)
        if placement is None and tls is None:
            tls = _tls_from_environment()
        self._native = _native.Client(addresses, seconds(timeout), _files(tls))
        self._is_derived = False

    def with_timeout(self, timeout: Duration) -> Self:
        """Returns a client on the same connection whose calls may take `timeout` seconds.

        Leaving its `with` block keeps the connection open.
        """
        return self._derive(self._native.with_timeout(seconds(timeout)))

    def close(self) -> None:
        """Closes the connection for all clients that share it. Writes in flight raise `UndeterminedError`.

        Running transactions are rolled back. This waits up to two seconds for the release of their locks.
        """
        try:
            if rollbacks := self._native.begin_close():
                with suppress(ClosedError):
                    _wait.result(rollbacks)
        finally:
            self._native.close()

    def _derive(self, native: _native.Client) -> Self:
        client = copy.copy(self)
        client._native, client._is_derived = native, True
        return client

    def _name(self, name: str) -> str:
        return _names.scoped(self._native, name)

    def _optional_name(self, name: str | None) -> str | None:
        return None if name is None else self._name(name)


def _addresses(placement: str | Iterable[str] | None) -> list[str]:
    if placement is None and not (placement := os.environ.get("QUORATE_PLACEMENT")):
        raise InvalidArgumentError("invalid argument: no placement address; pass HOST:PORT, or set QUORATE_PLACEMENT")
    return placement.replace(",", " ").split() if isinstance(placement, str) else list(placement)


def _tls_from_environment() -> Tls | None:
    ca, cert, key = (os.environ.get(f"QUORATE_TLS_{name}") or None for name in ("CA", "CERT", "KEY"))
    if (cert is None) != (key is None) or (ca is None and cert is not None):
        raise InvalidArgumentError(
            "invalid argument: set QUORATE_TLS_CA, and both or neither of QUORATE_TLS_CERT and QUORATE_TLS_KEY; "
            "or pass tls=quorate.Tls(ca, cert, key)"
        )
    return None if ca is None else Tls(ca, cert, key)


def _files(tls: Tls | None) -> tuple[str | None, ...] | None:
    if tls is None:
        return None
    if not isinstance(tls, Tls):
        raise TypeError(f"tls must be a quorate.Tls, not {type(tls).__name__}")
    return tuple(None if path is None else os.path.abspath(path) for path in (tls.ca, tls.cert, tls.key))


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


def explain_timeout(error: Exception, attempts: int, started_at: float, timeout: float) -> None:
    """Adds the transaction's time limit to the timeout of a call in its last attempt."""
    if isinstance(error, TimeoutError) and attempts > 1:
        spent = f"{attempts} attempts in {time.monotonic() - started_at:.1f}s"
        error.args = (f"{error} (the transaction made {spent}; its time limit is {3 * timeout:g}s)",)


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
