"""A copy of some raw keys in memory, which a watch keeps fresh."""

import os
import threading

import quorate


class Cache:
    """The keys with a prefix. During an outage it serves the last values that it has seen."""

    def __init__(self, db: quorate.Client, prefix: str) -> None:
        self._db = db
        self._prefix = prefix
        self._values: dict[bytes, bytes] = {}
        self._locks: dict[int, threading.Lock] = {}
        self._follower_pid: int | None = None

    def get(self, name: str) -> bytes | None:
        """Returns the value of the prefix followed by `name`."""
        # A lock from before the fork would block all greenlets of a gevent worker.
        with self._locks.setdefault(os.getpid(), threading.Lock()):
            # Threads and watches do not survive a fork, so each worker starts its own.
            if self._follower_pid != os.getpid():
                # The watch starts before the read, so that no change falls between them.
                watch = self._db.watch(prefix=self._prefix)
                self._load()
                self._follower_pid = os.getpid()
                threading.Thread(target=self._follow, args=(watch.revision,), daemon=True).start()
                watch.close()
        return self._values.get(f"{self._prefix}{name}".encode())

    def _load(self) -> None:
        self._values = dict(self._db.range(prefix=self._prefix))

    def _follow(self, revision: str) -> None:
        try:
            for event in self._db.resume_watch(revision, retry_forever=True):
                match event:
                    case quorate.Put(key, value):
                        self._values[key] = value
                    case quorate.Delete(key) | quorate.Expire(key):
                        self._values.pop(key, None)
                    case quorate.DeleteRange() | quorate.Missed():
                        self._load()
        except quorate.Error:
            # The next request starts over, and reports the error if it lasts.
            self._follower_pid = None
