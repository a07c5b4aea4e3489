"""No range is wider than it looks, for raw keys and in transactions."""

import re
from collections.abc import Callable
from typing import Any

import pytest

from quorate import AtomicWrite, Client, InvalidArgumentError, Transaction

type Run = Callable[[Callable[[Any], Any]], Any]

KEYS = [b"a", b"b/1", b"c", b"d", b"e", b"\xff", b"\xff\xff"]


@pytest.fixture(params=["raw", "transactional"])
def run(request: pytest.FixtureRequest, db: Client) -> Run:
    """Stores `KEYS`, and returns a function that passes the client or a transaction to its argument."""
    run: Run = (lambda call: call(db)) if request.param == "raw" else db.transaction
    run(lambda kv: [kv.put(key, "v") for key in KEYS])
    return run


def keys(run: Run) -> Any:
    return run(lambda kv: list(kv.keys()))


def assert_refused(run: Run, advice: list[str], *calls: Callable[[Any], object]) -> None:
    for call in calls:
        with pytest.raises(InvalidArgumentError, match=".*".join(map(re.escape, advice))):
            run(call)


def test_a_read_refuses_a_lone_bound(run: Run) -> None:
    assert_refused(run, ["range(prefix=key)", "range(start=key)"], lambda kv: kv.range("b/", limit=1))
    assert_refused(
        run,
        ["keys(prefix=key)", "keys(start=key)"],
        lambda kv: kv.keys("b/"),
        lambda kv: kv.keys(""),
        lambda kv: kv.keys(None),
        lambda kv: kv.keys("b/", prefix=None),
    )
    named = run(lambda kv: [list(it) for it in (kv.keys(start="d"), kv.keys("d", None), kv.keys("d", end=None))])
    assert named == [KEYS[3:]] * 3
    assert run(lambda kv: list(kv.keys("b/", end="c"))) == [b"b/1"]


def test_a_deletion_refuses_a_missing_or_empty_key(run: Run) -> None:
    assert_refused(
        run,
        ["delete_range(prefix=key)", "delete_from(key)"],
        lambda kv: kv.delete_range("b/"),
        lambda kv: kv.delete_range(start="b/"),
        lambda kv: kv.delete_range("b/", None),
        lambda kv: kv.delete_range("b/", ""),
    )
    assert_refused(
        run,
        ["delete_before(end)"],
        lambda kv: kv.delete_range(end="c"),
        lambda kv: kv.delete_range(None, "c"),
        lambda kv: kv.delete_range(b"", "c"),
    )
    assert_refused(
        run,
        ["delete_all()"],
        lambda kv: kv.delete_range(),
        lambda kv: kv.delete_range("", ""),
        lambda kv: kv.delete_range(prefix=None),
        lambda kv: kv.delete_range(prefix=""),
        lambda kv: kv.delete_range(prefix=memoryview(b"")),
        lambda kv: kv.delete_from(""),
        lambda kv: kv.delete_from(None),
        lambda kv: kv.delete_before(bytearray()),
        lambda kv: kv.delete_before(None),
    )
    assert_refused(run, ["swap them"], lambda kv: kv.delete_range("z", "A"))
    assert keys(run) == KEYS


def test_each_deletion_selects_its_keys(run: Run) -> None:
    # The range of the second prefix has no end.
    run(lambda kv: [kv.delete_range(prefix=prefix) for prefix in ("b/", b"\xff")])
    assert keys(run) == [b"a", b"c", b"d", b"e"]
    run(lambda kv: [kv.delete_before("c"), kv.delete_from("e")])
    assert keys(run) == [b"c", b"d"]
    run(lambda kv: kv.delete_range("c", "d"))
    assert keys(run) == [b"d"]
    run(lambda kv: kv.delete_all())
    assert keys(run) == []


@pytest.mark.parametrize(
    ("call", "arguments"),
    [("delete_all", ""), ("delete_from", "A"), ("delete_before", "z"), ("delete_range", "Az")],
)
def test_a_wide_deletion_neither_changes_nor_reads_etcds_keys(db: Client, call: str, arguments: str) -> None:
    def delete(txn: Transaction) -> None:
        getattr(txn, call)(*arguments)
        db.write_atomic(AtomicWrite.put("__etcd/p/", "v"))

    for key in ("B", "__etcd/k/a", "b"):
        db.write_atomic(AtomicWrite.put(key, "v"))
    db.transaction(delete, max_attempts=1)
    assert keys(db.transaction) == [b"__etcd/k/a", b"__etcd/p/"]
    db.transaction(lambda txn: txn.delete_range(prefix="__etcd/k/"))
    assert keys(db.transaction) == [b"__etcd/p/"]
