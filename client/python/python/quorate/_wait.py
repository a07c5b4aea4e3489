"""Waits for a native source by blocking the thread, or under gevent only the greenlet."""

from __future__ import annotations

import math
import sys
import time
from types import EllipsisType
from typing import Any

from ._log import forward
from ._native import Source
from ._turn import Turn

# Signal handlers run only between native calls.
_SIGNAL_INTERVAL = 0.05
# The longest time for which a waiting greenlet leaves log records queued.
_LOG_INTERVAL = 1.0


def result[T](call: Source[T]) -> T:
    """Returns the result of a call. An interruption cancels the call."""
    try:
        if not isinstance(value := call.poll(), EllipsisType):
            _let_others_run()
        while isinstance(value, EllipsisType):
            _wait(call, math.inf)
            value = call.poll()
    except BaseException:
        call.close()
        raise
    finally:
        forward(call)
    return value


def item[T](stream: Source[T], turn: Turn, timeout: float = math.inf) -> T | EllipsisType:
    """Returns the next item of a stream, or `...` after `timeout` seconds."""
    end = time.monotonic() + timeout
    # These steps precede the poll, because an interruption or a failing handler must not lose an item.
    if turn.is_over():
        forward(stream)
        _let_others_run()
        turn.begin()
    try:
        while (value := stream.poll()) is ... and (left := end - time.monotonic()) > 0:
            _wait(stream, left)
            turn.begin()
    except Exception:
        forward(stream)
        raise
    return value


def _wait(source: Source[Any], timeout: float) -> None:
    forward(source)
    if _has_greenlets():
        from . import _gevent

        _gevent.wait(source, min(timeout, _LOG_INTERVAL))
    else:
        source.wait(min(timeout, _SIGNAL_INTERVAL))


def _let_others_run() -> None:
    if _has_greenlets():
        from . import _gevent

        _gevent.let_others_run()


def _has_greenlets() -> bool:
    """Returns True if gevent schedules this thread, whether or not it has patched the standard library."""
    # The public `get_hub` would create a hub.
    find_hub = getattr(sys.modules.get("gevent._hub_local"), "get_hub_if_exists", None)
    hub = find_hub() if find_hub else None
    return hub is not None and sys.modules["greenlet"].getcurrent() is not hub
