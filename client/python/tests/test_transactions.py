"""Transactions, atomic writes and the change feed."""

import pickle
from typing import Any

import pytest

import quorate
from quorate import AtomicOutcome, AtomicWrite, Client, Commit, Transaction


def rows(db: Client) -> dict[bytes, bytes]:
    return db.transaction(lambda txn: dict(iter(txn.range())))


def test_a_transaction_sees_its_writes(db: Client) -> None:
    def write(txn: Transaction) -> Transaction:
        for key in "abc":
            txn.insert(key, key.upper())
        txn.delete("b")
        assert txn.batch_get(["c", "b"]) == txn.batch_get_for_update(["c", "b"]) == [b"C", None]
        assert list(txn.keys(reverse=True, limit=1)) == [b"c"]
        return txn

    ended = db.transaction(write)
    assert rows(db) == {b"a": b"A", b"c": b"C"}
    with pytest.raises(quorate.ClosedError):
        ended.put("late", "v")
    with pytest.raises(quorate.AlreadyExistsError):
        db.transaction(lambda txn: txn.insert("a", "again"))


def test_an_exception_rolls_back_and_propagates(db: Client) -> None:
    errors = [KeyError("mine")]

    def fail(txn: Transaction) -> None:
        txn.put("k", "v")
        raise errors.pop()

    with pytest.raises(KeyError, match="mine"):
        db.transaction(fail)
    assert rows(db) == {}


@pytest.mark.parametrize(
    ("options", "copied"), [({}, b"new"), ({"isolation": "serializable"}, b"new"), ({"isolation": "snapshot"}, b"old")]
)
def test_reads_conflict_except_under_snapshot_isolation(db: Client, options: dict[str, Any], copied: bytes) -> None:
    def copy(txn: Transaction) -> None:
        txn.put("copy", txn.get("source") or "old")
        db.write_atomic(AtomicWrite.put("source", "new").if_absent())

    db.transaction(copy, **options)
    assert rows(db)[b"copy"] == copied


@pytest.mark.parametrize("locks", [False, True])
def test_conflicts_are_retried_up_to_the_limit(db: Client, locks: bool) -> None:
    def lose(txn: Transaction) -> None:
        txn.get("k")
        db.write_atomic(AtomicWrite.increment("k"))
        if locks:
            txn.get_for_update("k")
        txn.put("k", "lost")

    with pytest.raises(quorate.ConflictError) as raised:
        db.transaction(lose, max_attempts=3)
    error = pickle.loads(pickle.dumps(raised.value))
    assert (error.key, error.retryable, rows(db)) == (b"k", True, {b"k": b"3"})


def test_the_blocking_client_rejects_a_coroutine(quorate_client: Any) -> None:
    async def write(txn: Transaction) -> None:
        txn.put("k", "v")

    with pytest.raises(TypeError, match="coroutine"):
        quorate_client.transaction(write)


def test_atomic_writes(db: Client) -> None:
    first = db.write_atomic(AtomicWrite.increment("k", 2))
    assert first.sum == 2 and first.commit_ts
    assert db.write_atomic(AtomicWrite.delete("k").if_value("3")) == AtomicOutcome(False, first.commit_ts, None, b"2")
    assert not db.write_atomic(AtomicWrite.delete("k").if_committed_at(first.commit_ts - 1))
    with pytest.raises(quorate.InvalidArgumentError, match="one condition"):
        db.write_atomic(AtomicWrite.delete("k").if_value("3").if_committed_at(first.commit_ts))
    assert db.write_atomic(AtomicWrite.delete("k").if_committed_at(first.commit_ts))
    assert rows(db) == {}


def test_a_feed_resumes_after_its_last_commit(db: Client) -> None:
    feed = db.change_feed(prefix="k")
    writes = [AtomicWrite.put("other", "v"), AtomicWrite.put("k", "v"), AtomicWrite.delete("k")]
    _, put_at, deleted_at = (db.write_atomic(write).commit_ts for write in writes)
    for expected in [(put_at, b"k", b"v", None), (deleted_at, b"k", None, b"v")]:
        commit = next(event for event in feed if isinstance(event, Commit))
        assert [(commit.commit_ts, it.key, it.value, it.previous) for it in commit.changes] == [expected]
        feed = db.change_feed(prefix="k", after=feed.position, previous_values=True)
    assert next(feed) == quorate.Resolved(feed.position)
