"""Waits for a native source on the running event loop."""

from __future__ import annotations

import asyncio
import math
import os
import time
from types import EllipsisType
from typing import Any
from weakref import WeakValueDictionary

from ._log import forward
from ._native import Notifier, Source
from ._turn import Turn

# The longest time for which a waiting task leaves log records queued.
_LOG_INTERVAL = 1.0


async def result[T](call: Source[T]) -> T:
    """Returns the result of a call. Cancelling the task cancels the call."""
    try:
        if not isinstance(value := call.poll(), EllipsisType):
            # Otherwise a loop of quick calls could keep other tasks from running.
            await asyncio.sleep(0)
        while isinstance(value, EllipsisType):
            await _waiters().wait(call, _LOG_INTERVAL)
            forward(call)
            value = call.poll()
    except BaseException:
        call.close()
        raise
    finally:
        forward(call)
    return value


async def item[T](stream: Source[T], turn: Turn, timeout: float = math.inf) -> T | EllipsisType:
    """Returns the next item of a stream, or `...` after `timeout` seconds."""
    end = time.monotonic() + timeout
    # These steps precede the poll, because a cancellation or a failing handler must not lose an item.
    if turn.is_over():
        forward(stream)
        await asyncio.sleep(0)
        turn.begin()
    try:
        while (value := stream.poll()) is ... and (left := end - time.monotonic()) > 0:
            forward(stream)
            await _waiters().wait(stream, min(left, _LOG_INTERVAL))
            turn.begin()
    except Exception:
        forward(stream)
        raise
    return value


class _Waiters:
    """The waiting tasks of one event loop. Its reader keeps this object alive until the loop is closed."""

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self._loop = loop
        self._notifier = Notifier()
        self._futures: dict[int, list[asyncio.Future[None]]] = {}
        loop.add_reader(self._notifier.fileno(), self._wake_all)

    async def wait(self, source: Source[Any], timeout: float) -> None:
        future = self._loop.create_future()
        futures = self._futures.setdefault(id(source), [])
        futures.append(future)
        timer = self._loop.call_later(timeout, _wake, future)
        try:
            source.subscribe(self._notifier, id(source))
            await future
        finally:
            timer.cancel()
            futures.remove(future)
            if not futures:
                del self._futures[id(source)]

    def _wake_all(self) -> None:
        try:
            for token in self._notifier.drain():
                for future in self._futures.get(token, ()):
                    _wake(future)
        except BaseException:
            # A signal handler has raised, and tokens are lost. The loop may be run again.
            for futures in self._futures.values():
                for future in futures:
                    _wake(future)
            raise


_by_loop: WeakValueDictionary[tuple[int, int], _Waiters] = WeakValueDictionary()


def _waiters() -> _Waiters:
    loop = asyncio.get_running_loop()
    key = os.getpid(), id(loop)
    return _by_loop.get(key) or _by_loop.setdefault(key, _Waiters(loop))


def _wake(future: asyncio.Future[None]) -> None:
    if not future.done():
        future.set_result(None)
