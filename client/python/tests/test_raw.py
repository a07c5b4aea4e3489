"""Raw keys, watches and invalid arguments."""

import math
from collections.abc import Callable
from datetime import timedelta
from typing import Any

import pytest

import quorate
from quorate import Client, Delete, DeleteRange, Put, Swap
from support import TIMEOUT, wait_until


def test_keys_are_bytes_or_text(db: Client) -> None:
    db.put("é", b"")
    db.put(bytearray(b"\0"), memoryview(b"\xff"))
    assert db.batch_get([b"\xc3\xa9", "absent", b"\0"]) == [b"", None, b"\xff"]
    db.delete("é")
    db.batch_delete([b"\0"])
    assert (db.get("é"), db.get(b"\0")) == (None, None)


def test_keys_expire(db: Client) -> None:
    db.put("brief", "v", ttl=0.1)
    db.put("forever", "v")
    db.batch_put({"batch": "v"}, ttl=timedelta(hours=1))
    db.compare_and_swap("swap", None, "v", ttl=3600)
    assert [db.ttl("batch"), db.ttl("swap")] == pytest.approx([3600, 3600], abs=TIMEOUT)
    assert db.ttl("forever") == math.inf
    wait_until(lambda: db.get("brief") is None)
    assert db.ttl("brief") is None


def test_compare_and_swap(db: Client) -> None:
    assert db.compare_and_swap("k", None, "a")
    assert not db.compare_and_swap("k", None, "b")
    assert db.compare_and_swap("k", "x", "b") == Swap(False, b"a")
    assert db.compare_and_swap("k", "a", "b") == Swap(True, b"a")


def test_compare_and_delete(db: Client) -> None:
    db.put("lease", "bob")
    assert db.compare_and_delete("lease", "ada") == Swap(False, b"bob")
    assert [db.compare_and_delete("lease", "bob", name="release") for _ in range(2)] == [Swap(True, b"bob")] * 2
    assert db.compare_and_delete("lease", "") == Swap(False, None)


def test_an_increment_sets_the_ttl_of_a_new_key_only(db: Client) -> None:
    assert [db.increment("rate", ttl=600), db.increment("rate", 2, ttl=6_000)] == [1, 3]
    assert 0 < (db.ttl("rate") or 0) <= 601
    with pytest.raises(ValueError, match="ttl"):
        db.increment("rate", ttl=0)


def test_named_writes_are_applied_once(db: Client, request: pytest.FixtureRequest) -> None:
    name = request.node.name
    assert db.operation_status(name) == "unknown"
    for _ in range(2):
        db.delete("k", name=name + "delete")
        db.put("k", "1", name=name + "put")
        assert db.compare_and_swap("k", "1", "2", name=name + "swap")
        assert db.increment("k", 3, name=name) == 5
        db.increment("k")
    assert db.get("k") == b"7"
    assert db.operation_status(name, "k") == "committed"
    with pytest.raises(quorate.RefusedError):
        db.increment("k", 4, name=name)


def test_ranges(db: Client) -> None:
    pairs = [(b"k%04d" % number, b"%d" % number) for number in range(1100)]
    db.batch_put([*pairs, ("z", "")])
    assert list(db.range(prefix="k")) == pairs
    assert list(db.range("k0001", "k0009", reverse=True, limit=2)) == [pairs[8], pairs[7]]
    assert list(db.range(limit=0)) == list(db.range(end="")) == []
    db.delete_range("k0001", "z")
    assert list(db.keys()) == [b"k0000", b"z"]


def test_a_watch_resumes_after_its_last_event(db: Client) -> None:
    watch, single = db.watch(start="w"), db.watch("w")
    assert watch.poll(0.01) is None
    db.put("wide", "1")
    db.delete("w")
    db.delete_range("x", "y")
    assert next(watch) == Put(b"wide", b"1")
    watch.close()
    assert list(watch) == []
    resumed = db.resume_watch(watch.revision)
    assert [next(resumed), next(resumed)] == [Delete(b"w"), DeleteRange(b"x", b"y")]
    assert single.poll(TIMEOUT) == Delete(b"w")


@pytest.mark.parametrize(
    ("call", "error", "message"),
    [
        (lambda db: db.put("", "v"), quorate.InvalidArgumentError, "empty"),
        (lambda db: db.put("k", 5), TypeError, "bytes or str, not int"),
        (lambda db: db.put("k", "v", ttl=0), ValueError, "ttl must be"),
        (lambda db: db.with_timeout(math.nan), ValueError, "timeout must be"),
        (lambda db: db.batch_delete("key"), TypeError, "several keys"),
        (lambda db: db.delete_range("a", "b", prefix=""), ValueError, "either"),
        (lambda db: db.range("a", prefix="b"), ValueError, "either"),
        (lambda db: db.range(limit=-1), ValueError, "limit must be"),
        (lambda db: list(db.range("b", "a")), ValueError, "swap them"),
        (lambda db: db.range("b", ""), ValueError, "end=None"),
        (lambda db: db.resume_watch("nonsense"), ValueError, "revision"),
        (lambda db: db.transaction(print, isolation="strict"), ValueError, "serializable"),
        (lambda db: db.transaction(lambda txn: (yield)), TypeError, "generator"),
        (lambda db: db.settle(quorate.UndeterminedError()), ValueError, "commit"),
    ],
)
def test_invalid_arguments(db: Client, call: Callable[[Any], object], error: type[Exception], message: str) -> None:
    with pytest.raises(error, match=message):
        call(db)
