"""Waits for a native source without blocking the other greenlets of gevent. Only its users import this module."""

from __future__ import annotations

import os
from typing import Any
from weakref import WeakValueDictionary

import gevent  # type: ignore[import-untyped, import-not-found, unused-ignore]
from gevent.event import Event  # type: ignore[import-untyped, import-not-found, unused-ignore]

from ._native import Notifier, Source

_READABLE = 1


def wait(source: Source[Any], timeout: float) -> None:
    """Runs other greenlets until another poll may succeed, or for at most `timeout` seconds."""
    hub = gevent.get_hub()
    key = os.getpid(), id(hub)
    (_by_hub.get(key) or _by_hub.setdefault(key, _Waiters(hub))).wait(source, timeout)


def let_others_run() -> None:
    """Runs the greenlets that are ready. After `sleep(0)`, those that wait for sockets or timers might not be."""
    gevent.sleep(1e-6)


class _Waiters:
    """The waiting greenlets of one thread. They keep this object alive."""

    def __init__(self, hub: Any) -> None:
        self._hub = hub
        self._pid = os.getpid()
        self._notifier = Notifier()
        self._events: dict[int, list[Event]] = {}
        self._watcher: Any = None

    def wait(self, source: Source[Any], timeout: float) -> None:
        if not self._events:
            self._watcher = self._hub.loop.io(self._notifier.fileno(), _READABLE)
            self._watcher.start(self._wake_all)
        event = Event()
        events = self._events.setdefault(id(source), [])
        events.append(event)
        try:
            source.subscribe(self._notifier, id(source))
            event.wait(timeout)
        finally:
            events.remove(event)
            if not events:
                del self._events[id(source)]
            if not self._events:
                self._watcher.stop()
                self._watcher.close()

    def _wake_all(self) -> None:
        if self._pid == os.getpid():
            tokens = self._notifier.drain()
        else:
            # A forked child has inherited these greenlets, and must leave the parent's notifier alone.
            self._watcher.stop()
            tokens = list(self._events)
        for token in tokens:
            for event in self._events.get(token, ()):
                event.set()


_by_hub: WeakValueDictionary[tuple[int, int], _Waiters] = WeakValueDictionary()
