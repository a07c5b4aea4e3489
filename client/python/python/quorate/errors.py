"""The exceptions. Except after `UndeterminedError` and `PartialError`, nothing was applied."""

from . import _native

# The native module creates these and sets their attributes. They have no methods, because it must run no Python code.


class Error(Exception):
    """The base class of this package's exceptions."""

    retryable: bool = False
    """True if the same call may succeed later. A watch or a change feed then continues without loss."""


class UndeterminedError(Error):
    """The write may have been applied, or may still be.

    Repeat a raw write only if it is named or idempotent. For a commit, call `Client.settle`.
    """

    start_ts: int | None = None
    """The start timestamp of the transaction, if it can be settled."""


class PartialError(Error):
    """Only `done` of the `total` items of a batch were applied."""

    done: int
    total: int


class TimeoutError(Error):
    """The client's timeout passed. Unlike after the built-in `TimeoutError` of asyncio, nothing was applied."""


class UnavailableError(Error):
    """A server is unreachable, or a change feed has stalled. Retry later."""


class NoQuorumError(Error):
    """The key's region has lost its quorum. Retry once its stores are back."""


class DiskFullError(Error):
    """A replica's disk is full. Reads and deletes still work."""


class QuotaExceededError(Error):
    """The key's prefix has reached its size limit. Reads and deletes still work."""


class VersionTooLowError(Error):
    """The request needs a higher `cluster_version`."""


class ForkedError(Error):
    """A saved position belongs to a history that the cluster no longer has. Read the keys again."""


class TooOldError(Error):
    """Garbage collection has passed the timestamp. Use a newer one."""


class HistoryGapError(Error):
    """Keys were changed outside transactions, so the change feed cannot continue. Read the keys again."""


class PermissionDeniedError(Error):
    """The client's certificate lacks a role."""


class InvalidArgumentError(Error, ValueError):
    """An argument is invalid."""


class WrongClusterError(Error):
    """The servers belong to another cluster. Correct the placement addresses."""


class RefusedError(Error):
    """The cluster rejected the request for the reason in the message. A retry would not help."""


class ClosedError(Error):
    """The client is closed, the transaction has ended, or a transaction or stream belongs to the parent process."""


class AlreadyExistsError(Error):
    """A transaction inserted `key`, which has a value."""

    key: bytes


class ContentionError(Error):
    """A transaction's last attempt lost to another transaction."""


class ConflictError(ContentionError):
    """Another transaction changed `key` after this one began."""

    key: bytes


class BlockedError(ContentionError):
    """Another transaction holds the lock on `key`."""

    key: bytes


class DeadlockError(ContentionError):
    """The holder of the lock on `key` is waiting for this transaction."""

    key: bytes


class RolledBackError(ContentionError):
    """The transaction was rolled back, because it appeared to be abandoned or its commit could not finish."""


# A second import, as by coverage or a reloader, takes over the classes of the first.
globals().update(_native.register_exceptions({name: it for name, it in globals().items() if isinstance(it, type)}))
