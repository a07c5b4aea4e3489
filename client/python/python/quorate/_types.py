"""The arguments and results of both clients."""

import os
from dataclasses import dataclass
from datetime import timedelta
from typing import Literal, TypeAlias

Data: TypeAlias = bytes | bytearray | memoryview | str
Duration: TypeAlias = float | timedelta
Isolation: TypeAlias = Literal["snapshot", "serializable"]
OperationStatus: TypeAlias = Literal["unknown", "pending", "replicated", "failed", "committed"]


@dataclass(frozen=True)
class Tls:
    """The PEM files of the trusted CAs and, optionally, of the client. Each new connection reloads them."""

    ca: str | os.PathLike[str]
    cert: str | os.PathLike[str] | None = None
    key: str | os.PathLike[str] | None = None


@dataclass(frozen=True)
class Swap:
    """The result of a compare-and-swap or compare-and-delete, which is true if it wrote. `found` is the value that the key had."""

    swapped: bool
    found: bytes | None

    def __bool__(self) -> bool:
        return self.swapped


@dataclass(frozen=True)
class AtomicOutcome:
    """The result of an atomic write, which is true if it committed. `sum` is the result of an increment.

    If the condition was false, `found` and `commit_ts` describe the key's value, or are None if it has none.
    """

    committed: bool
    commit_ts: int | None
    sum: int | None
    found: bytes | None

    def __bool__(self) -> bool:
        return self.committed


@dataclass(frozen=True)
class CommitOutcome:
    """The outcome of a settled commit. If the client cannot find out, `reason` says why."""

    status: Literal["committed", "rolled_back", "unknown"]
    commit_ts: int | None
    reason: str | None

    def __bool__(self) -> bool:
        raise TypeError("a commit has three outcomes; compare its status")


@dataclass(frozen=True)
class Put:
    """A watched key was set by a put, a compare-and-swap or an increment."""

    key: bytes
    value: bytes


@dataclass(frozen=True)
class Delete:
    """A watched key was deleted. It may not have had a value."""

    key: bytes


@dataclass(frozen=True)
class Expire:
    """A watched key was removed, some time after its TTL ended."""

    key: bytes


@dataclass(frozen=True)
class DeleteRange:
    """The watched keys in [start, end) were deleted. An `end` of None is unbounded."""

    start: bytes
    end: bytes | None


@dataclass(frozen=True)
class Missed:
    """The changes in [start, end) are no longer retained: read those keys again. The watch continues."""

    start: bytes
    end: bytes | None


@dataclass(frozen=True)
class Change:
    """A write by the transaction that began at `start_ts`. A `value` of None is a deletion."""

    key: bytes
    value: bytes | None
    previous: bytes | None
    start_ts: int


@dataclass(frozen=True)
class Commit:
    """The changes at one commit timestamp, in key order. If `is_partial`, they continue in the next event."""

    commit_ts: int
    changes: tuple[Change, ...]
    is_partial: bool


@dataclass(frozen=True)
class Resolved:
    """No commit at or below `timestamp` follows. A feed sends several a second."""

    timestamp: int


WatchEvent: TypeAlias = Put | Delete | Expire | DeleteRange | Missed
FeedEvent: TypeAlias = Commit | Resolved
