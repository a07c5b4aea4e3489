"""Limits how long the consumer of a stream's backlog keeps other tasks or greenlets from running."""

import time

_TURN_SECONDS = 0.002


class Turn:
    """The time since a stream's consumer last let others run."""

    def __init__(self) -> None:
        self._end = 0.0

    def begin(self) -> None:
        """Records that others have just run."""
        self._end = time.monotonic() + _TURN_SECONDS

    def is_over(self) -> bool:
        """Returns True if others must run before the next item."""
        return time.monotonic() >= self._end
