"""The asyncio client. It has the interface of the blocking client, and the same results and exceptions."""

from __future__ import annotations

import time
from collections.abc import Awaitable, Callable, Iterable
from contextlib import suppress
from typing import Any, Self, overload

from . import _native, _ranges, _shared
from ._await import item, result
from ._native import AtomicWrite
from ._shared import Pairs, key_list, pair_list, seconds
from ._turn import Turn
from ._types import (
    AtomicOutcome,
    CommitOutcome,
    Data,
    Duration,
    FeedEvent,
    Isolation,
    OperationStatus,
    Swap,
    Tls,
    WatchEvent,
)
from .errors import ClosedError, UndeterminedError

__all__ = ["ChangeFeed", "Client", "CommitTracker", "Stream", "Transaction", "Watch", "connect"]


async def connect(
    placement: str | Iterable[str] | None = None, *, timeout: Duration = 10, tls: Tls | None = None, lazy: bool = False
) -> Client:
    """Connects to the cluster whose placement members listen at `placement`, by default those in QUORATE_PLACEMENT.

    The addresses are HOST:PORT, in a list or separated by commas. One reachable member is enough; without one, this
    raises `UnavailableError`. With `lazy`, the first call connects instead. `timeout` is the seconds that connecting
    and each call may take, including retries. If the addresses come from the environment, `tls` defaults to the files
    in QUORATE_TLS_CA, QUORATE_TLS_CERT and QUORATE_TLS_KEY.
    """
    client = Client(placement, timeout=timeout, tls=tls)
    if not lazy:
        await result(client._native.connect())
    return client


class Client(_shared.BaseClient):
    """A connection from `connect`, which tasks, event loops and threads can share. A forked process reconnects.

    Keys (1 byte to 8 KiB) and values (up to 8 MiB) are bytes, or strings that are encoded as UTF-8. Raw keys are
    separate from those of `transaction`, `write_atomic` and `change_feed`.

    A write is applied once, however often the client sends it. If it has a `name`, any client can repeat it within
    20 minutes, and gets the original result. A cancelled write may still be applied.
    """

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        if not self._is_derived:
            await self.aclose()

    async def aclose(self) -> None:
        """Closes the connection like `close`, but lets other tasks run while it waits for rollbacks."""
        try:
            if rollbacks := self._native.begin_close():
                with suppress(ClosedError):
                    await result(rollbacks)
        finally:
            self._native.close()

    async def get(self, key: Data) -> bytes | None:
        """Returns the value of `key`, or None if it is absent. The read is linearizable."""
        return await result(self._native.get(key))

    async def ttl(self, key: Data) -> float | None:
        """Returns the seconds until `key` expires: `math.inf` if it never does, and None if it is absent."""
        return await result(self._native.ttl(key))

    async def put(self, key: Data, value: Data, *, ttl: Duration | None = None, name: str | None = None) -> None:
        """Sets `key` to `value`, which expires after `ttl`, rounded up to whole seconds."""
        await result(self._native.put(key, value, seconds(ttl), self._optional_name(name)))

    async def delete(self, key: Data, *, name: str | None = None) -> None:
        """Deletes `key`, which may be absent."""
        await result(self._native.delete(key, self._optional_name(name)))

    async def increment(self, key: Data, by: int = 1, *, ttl: Duration | None = None, name: str | None = None) -> int:
        """Adds `by` to the decimal 64-bit integer at `key`, and returns the sum. An absent key counts as 0.

        A key that this call creates expires after `ttl`. An existing key keeps its TTL.
        """
        return await result(self._native.increment(key, by, seconds(ttl), self._optional_name(name)))

    async def compare_and_swap(
        self, key: Data, expected: Data | None, value: Data, *, ttl: Duration | None = None, name: str | None = None
    ) -> Swap:
        """Sets `key` to `value` if it has the value `expected`. None expects an absent key."""
        return Swap(
            *await result(self._native.compare_and_swap(key, expected, value, seconds(ttl), self._optional_name(name)))
        )

    async def compare_and_delete(self, key: Data, expected: Data, *, name: str | None = None) -> Swap:
        """Deletes `key` if it has the value `expected`. Use it to release a lease."""
        return Swap(*await result(self._native.compare_and_delete(key, expected, self._optional_name(name))))

    async def operation_status(self, name: str, key: Data | None = None) -> OperationStatus:
        """Returns the progress of the write with this name. Without its `key`, every region is asked."""
        return await result(self._native.operation_status(self._name(name), key))

    async def batch_get(self, keys: Iterable[Data]) -> list[bytes | None]:
        """Returns the values of `keys`, in the same order. They are not a snapshot."""
        return [value for _, value in await result(self._native.batch_get(key_list(keys)))]

    async def batch_put(self, pairs: Pairs, *, ttl: Duration | None = None) -> None:
        """Writes a mapping, or (key, value) tuples. It is not atomic, and can raise `PartialError`."""
        await result(self._native.batch_put(pair_list(pairs), seconds(ttl)))

    async def batch_delete(self, keys: Iterable[Data]) -> None:
        """Deletes `keys`. It is not atomic, and can raise `PartialError`."""
        await result(self._native.batch_delete(key_list(keys)))

    @overload
    async def delete_range(self, start: Data, end: Data, *, prefix: None = None) -> None: ...
    @overload
    async def delete_range(self, start: None = None, end: None = None, *, prefix: Data) -> None: ...
    async def delete_range(
        self, start: Data | None = None, end: Data | None = None, *, prefix: Data | None = None
    ) -> None:
        """Deletes the keys in [start, end) or with `prefix`. It is atomic only within a region.

        An empty or missing key is an error. For an open range, call `delete_from`, `delete_before` or `delete_all`.
        """
        await self._delete(_ranges.closed(start, end, prefix))

    async def delete_from(self, start: Data) -> None:
        """Deletes `start` and all raw keys after it, like `delete_range`."""
        await self._delete(_ranges.starting_at(start))

    async def delete_before(self, end: Data) -> None:
        """Deletes all raw keys before `end`, like `delete_range`."""
        await self._delete(_ranges.ending_at(end))

    async def delete_all(self) -> None:
        """Deletes all raw keys, like `delete_range`."""
        await self._delete(_ranges.ALL)

    async def _delete(self, bounds: _ranges.Bounds) -> None:
        await result(self._native.delete_range(bounds))

    @_ranges.refuse_lone_bound
    def range(
        self,
        start: Data | None = None,
        end: Data | None = None,
        *,
        prefix: Data | None = None,
        limit: int | None = None,
        reverse: bool = False,
    ) -> Stream[tuple[bytes, bytes]]:
        """Iterates over the pairs in [start, end) or with `prefix`, a page at a time. They are not a snapshot.

        For a range without an end, write `start=key`. A lone positional key is an error.
        """
        return Stream(self._native.range((start, end, prefix), limit, reverse, keys=False), tuple)

    @_ranges.refuse_lone_bound
    def keys(
        self,
        start: Data | None = None,
        end: Data | None = None,
        *,
        prefix: Data | None = None,
        limit: int | None = None,
        reverse: bool = False,
    ) -> Stream[bytes]:
        """Iterates like `range`, without fetching the values."""
        return Stream(self._native.range((start, end, prefix), limit, reverse, keys=True), bytes)

    async def watch(
        self,
        key: Data | None = None,
        *,
        start: Data | None = None,
        end: Data | None = None,
        prefix: Data | None = None,
        retry_forever: bool = False,
    ) -> Watch:
        """Watches the raw `key`, or those in [start, end) or with `prefix`, from the return of this call on.

        With `retry_forever`, this call and the watch log retryable errors and wait for the cluster, instead of raising.
        """
        return Watch(await result(self._native.watch(key, (start, end, prefix), retry_forever)), _shared.watch_event)

    async def resume_watch(self, revision: str, *, retry_forever: bool = False) -> Watch:
        """Continues a watch after its `Watch.revision`, which may come from another process."""
        return Watch(await result(self._native.resume_watch(revision, retry_forever)), _shared.watch_event)

    async def change_feed(
        self,
        *,
        start: Data | None = None,
        end: Data | None = None,
        prefix: Data | None = None,
        after: int | None = None,
        previous_values: bool = False,
        retry_forever: bool = False,
    ) -> ChangeFeed:
        """Follows the commits in [start, end) or with `prefix`, from now or from after the timestamp `after`.

        `previous_values` fills in `Change.previous`. `retry_forever` is as for `watch`.
        """
        opening = self._native.change_feed((start, end, prefix), after, previous_values, retry_forever)
        return ChangeFeed(await result(opening), _shared.feed_event)

    @overload
    async def transaction[T](
        self,
        function: Callable[[Transaction], Awaitable[T]],
        *,
        isolation: Isolation = ...,
        max_attempts: int | None = ...,
    ) -> T: ...
    @overload
    async def transaction[T](
        self, function: Callable[[Transaction], T], *, isolation: Isolation = ..., max_attempts: int | None = ...
    ) -> T: ...
    async def transaction[T](
        self,
        function: Callable[[Transaction], Awaitable[T] | T],
        *,
        isolation: Isolation = "serializable",
        max_attempts: int | None = None,
    ) -> T:
        """Runs `function` in a transaction, commits, and returns the function's result.

        After a conflict or another retryable failure, the function runs again, for up to three times the timeout and
        `max_attempts` times, so it should have no other effects. Any other exception rolls the transaction back and
        propagates, unless it follows a retryable failure that the function has caught. After `UndeterminedError`, call
        `settle`.

        With `isolation="snapshot"`, the commit does not check what the function has read, which allows write skew.
        """
        retry_loop = self._native.transaction(isolation, max_attempts)
        started_at, attempts = time.monotonic(), 1
        try:
            attempt = await result(retry_loop)
            while True:
                try:
                    returned = function(Transaction(attempt))
                    value: T = await returned if isinstance(returned, Awaitable) else returned
                    _shared.check_finished(value)
                except Exception as error:
                    step = await result(attempt.finish(has_succeeded=False))
                    if isinstance(step, bool):
                        _shared.explain_timeout(error, attempts, started_at, self._native.timeout())
                        raise
                else:
                    step = await result(attempt.finish(has_succeeded=True))
                    if isinstance(step, bool):
                        return value
                attempt, attempts = step, attempts + 1
        finally:
            retry_loop.close()

    async def write_atomic(self, write: AtomicWrite) -> AtomicOutcome:
        """Commits a change of one transactional key. Concurrent atomic writes do not conflict."""
        return AtomicOutcome(*await result(self._native.write_atomic(write)))

    async def settle(self, error: UndeterminedError) -> CommitOutcome:
        """Finds out whether this connection's undetermined commit was applied, and if not, ensures that it never is.

        While the cluster is unavailable, this raises `UndeterminedError` again, and can be repeated.
        """
        return CommitOutcome(*await result(self._native.settle(_shared.start_of(error))))

    def track_commit(self) -> tuple[Self, CommitTracker]:
        """Returns a client for one transaction or atomic write, and a tracker that can settle it if it is cancelled."""
        client, tracker = self._native.track_commit()
        return self._derive(client), CommitTracker(tracker)


class Transaction(_shared.BufferedWrites):
    """One attempt of `Client.transaction`. It sees what was committed before it began, and its own writes."""

    async def get(self, key: Data) -> bytes | None:
        """Returns the value of `key`, or None if it is absent."""
        return await result(self._native.get(key))

    async def batch_get(self, keys: Iterable[Data]) -> list[bytes | None]:
        """Returns the values of `keys`, in the same order."""
        return [value for _, value in await result(self._native.batch_get(key_list(keys)))]

    async def get_for_update(self, key: Data) -> bytes | None:
        """Locks `key` until the transaction ends, and returns its value. For a hot key, make this the first read."""
        return (await self.batch_get_for_update([key]))[0]

    async def batch_get_for_update(self, keys: Iterable[Data]) -> list[bytes | None]:
        """Locks `keys` until the transaction ends, and returns their values in the same order."""
        return list(await result(self._native.batch_get_for_update(key_list(keys))))

    @_ranges.refuse_lone_bound
    def range(
        self,
        start: Data | None = None,
        end: Data | None = None,
        *,
        prefix: Data | None = None,
        limit: int | None = None,
        reverse: bool = False,
    ) -> Stream[tuple[bytes, bytes]]:
        """Iterates over the pairs in [start, end) or with `prefix`, including those written ahead of the iterator."""
        return Stream(self._native.range((start, end, prefix), limit, reverse, keys=False), tuple)

    @_ranges.refuse_lone_bound
    def keys(
        self,
        start: Data | None = None,
        end: Data | None = None,
        *,
        prefix: Data | None = None,
        limit: int | None = None,
        reverse: bool = False,
    ) -> Stream[bytes]:
        """Iterates like `range`, without fetching the values."""
        return Stream(self._native.range((start, end, prefix), limit, reverse, keys=True), bytes)

    @overload
    async def delete_range(self, start: Data, end: Data, *, prefix: None = None) -> None: ...
    @overload
    async def delete_range(self, start: None = None, end: None = None, *, prefix: Data) -> None: ...
    async def delete_range(
        self, start: Data | None = None, end: Data | None = None, *, prefix: Data | None = None
    ) -> None:
        """Deletes the keys in [start, end) or with `prefix` that the transaction sees.

        An empty or missing key is an error. For an open range, call `delete_from`, `delete_before` or `delete_all`.

        It reads the keys and deletes each, so they count toward the 64 MiB of the transaction's writes. The keys of
        etcd's gateways remain, unless the whole range lies under `__etcd/`.
        """
        await self._delete(_ranges.closed(start, end, prefix))

    async def delete_from(self, start: Data) -> None:
        """Deletes `start` and all transactional keys after it, like `delete_range`."""
        await self._delete(_ranges.starting_at(start))

    async def delete_before(self, end: Data) -> None:
        """Deletes all transactional keys before `end`, like `delete_range`."""
        await self._delete(_ranges.ending_at(end))

    async def delete_all(self) -> None:
        """Deletes all transactional keys except etcd's, like `delete_range`."""
        await self._delete(_ranges.ALL)

    async def _delete(self, bounds: _ranges.Bounds) -> None:
        async for key in Stream(self._native.keys_to_delete(bounds), bytes):
            self.delete(key)


class CommitTracker:
    """The commit of a client from `Client.track_commit`."""

    def __init__(self, native: _native.CommitTracker) -> None:
        self._native = native

    async def settle(self) -> CommitOutcome:
        """Settles the commit like `Client.settle`, however its call ended. The client then starts no other."""
        return CommitOutcome(*await result(self._native.settle()))


class Stream[T]:
    """An asynchronous iterator over rows or events. A cancelled wait takes no item."""

    def __init__(self, source: _native.Source[Any], convert: Callable[[Any], T]) -> None:
        self._source = source
        self._convert = convert
        self._turn = Turn()

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> T:
        if (fields := await item(self._source, self._turn)) is None:
            raise StopAsyncIteration
        return self._convert(fields)

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        self.close()

    async def poll(self, timeout: Duration) -> T | None:
        """Returns the next item, or None after `timeout` seconds. Raises `ClosedError` if the stream has ended."""
        if (fields := await item(self._source, self._turn, _shared.wait_seconds(timeout))) is None:
            raise ClosedError("the stream has ended")
        return None if fields is ... else self._convert(fields)

    def close(self) -> None:
        """Ends the iteration, also for a consumer that is waiting."""
        self._source.close()

    async def aclose(self) -> None:
        """Calls `close`, for `contextlib.aclosing`."""
        self.close()


class Watch(Stream[WatchEvent]):
    """Yields every change once, in order for each key. After a `retryable` error, it can be iterated further."""

    @property
    def revision(self) -> str:
        """The position after the last event, for `Client.resume_watch`."""
        return self._source.position()


class ChangeFeed(Stream[FeedEvent]):
    """Yields every commit once, in timestamp order. After a `retryable` error, it can be iterated further."""

    @property
    def position(self) -> int:
        """The timestamp up to which all commits were yielded. To resume the feed, pass it as `after`."""
        return int(self._source.position())
