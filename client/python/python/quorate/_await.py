"""Waits for a native source on the running event loop."""

from __future__ import annotations

import asyncio
import math
import time
from types import EllipsisType
from typing import Any, TypeVar
from weakref import WeakValueDictionary

from ._native import Notifier, Source

T = TypeVar("T")


async def result(call: Source[T]) -> T:
    """Returns the result of a call. Cancelling the task cancels the call."""
    try:
        while isinstance(value := call.poll(), EllipsisType):
            await _waiters().wait(call, math.inf)
    except BaseException:
        call.close()
        raise
    return value


async def item(stream: Source[T], timeout: float = math.inf) -> T | EllipsisType:
    """Returns the next item of a stream, or `...` after `timeout` seconds."""
    end = time.monotonic() + timeout
    while (value := stream.poll()) is ... and (left := end - time.monotonic()) > 0:
        await _waiters().wait(stream, left)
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
        timer = None if timeout == math.inf else self._loop.call_later(timeout, _wake, future)
        try:
            source.subscribe(self._notifier, id(source))
            await future
        finally:
            if timer:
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


_by_loop: WeakValueDictionary[int, _Waiters] = WeakValueDictionary()


def _waiters() -> _Waiters:
    loop = asyncio.get_running_loop()
    return _by_loop.get(id(loop)) or _by_loop.setdefault(id(loop), _Waiters(loop))


def _wake(future: asyncio.Future[None]) -> None:
    if not future.done():
        future.set_result(None)
