"""Waits for a native source by blocking the thread."""

from __future__ import annotations

import math
import time
from types import EllipsisType
from typing import TypeVar

from ._native import Source

T = TypeVar("T")

# Signal handlers run only between native calls.
_SIGNAL_INTERVAL = 0.05


def result(call: Source[T]) -> T:
    """Returns the result of a call. An interruption cancels the call."""
    try:
        while isinstance(value := call.poll(), EllipsisType):
            call.wait(_SIGNAL_INTERVAL)
    except BaseException:
        call.close()
        raise
    return value


def item(stream: Source[T], timeout: float = math.inf) -> T | EllipsisType:
    """Returns the next item of a stream, or `...` after `timeout` seconds."""
    end = time.monotonic() + timeout
    while (value := stream.poll()) is ... and (left := end - time.monotonic()) > 0:
        stream.wait(min(left, _SIGNAL_INTERVAL))
    return value
