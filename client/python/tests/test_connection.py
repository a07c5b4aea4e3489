"""Opening, sharing and closing a connection, and what it reports of an outage."""

import asyncio
import logging
import socket
from contextlib import aclosing
from typing import Any

import pytest

import quorate
from quorate import Client, Transaction, aio
from quorate.testing import Cluster
from support import TIMEOUT, frozen, leader_pid, placement_pid, wait_until

pytestmark = pytest.mark.usefixtures("quorate_client")


def test_the_address_defaults_to_the_variable(quorate_cluster: Cluster, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("QUORATE_PLACEMENT", raising=False)
    with pytest.raises(quorate.InvalidArgumentError, match="QUORATE_PLACEMENT"):
        quorate.connect()
    monkeypatch.setenv("QUORATE_PLACEMENT", quorate_cluster.placement)
    assert [quorate.connect().increment("k"), asyncio.run(aio.Client().increment("k"))] == [1, 2]


def test_only_a_lazy_client_is_created_without_a_cluster() -> None:
    with socket.socket() as unused:
        unused.bind(("127.0.0.1", 0))
        address = f"127.0.0.1:{unused.getsockname()[1]}"
        with pytest.raises(quorate.UnavailableError):
            quorate.connect(address, timeout=0.1)
        db = quorate.connect(address, timeout=3600, lazy=True)
        with pytest.raises(quorate.UnavailableError, match="within 100ms"):
            db.with_timeout(0.1).put("k", "v")
        db.close()
        with pytest.raises(quorate.ClosedError):
            db.get("k")


def test_a_lazy_client_connects_once_the_cluster_is_back(quorate_cluster: Cluster) -> None:
    with frozen(placement_pid(quorate_cluster)):
        db = quorate.connect(quorate_cluster.placement, lazy=True)
        tracked, tracker = db.track_commit()
        with pytest.raises(quorate.UnavailableError):
            list(db.with_timeout(0.1).range())
    tracked.transaction(lambda txn: txn.put("k", "v"))
    assert tracker.settle().status == "committed"


def test_only_close_closes_a_shared_connection(quorate_client: Client, quorate_cluster: Cluster) -> None:
    async def main() -> None:
        async with aio.Client(quorate_cluster.placement) as db:
            async with db.with_timeout(TIMEOUT) as quick, aclosing(quick.keys()) as keys:
                assert await anext(keys) == b"k"
            assert await db.increment("k") == 3
        with pytest.raises(quorate.ClosedError):
            await quick.get("k")

    with quorate_client.with_timeout(TIMEOUT) as quick:
        quick.increment("k")
    assert quorate_client.increment("k") == 2
    asyncio.run(main())
    quick.close()
    quick.close()
    with pytest.raises(quorate.ClosedError):
        quorate_client.get("k")


@pytest.mark.parametrize("is_running", [False, True])
def test_closing_releases_locks(db: Client, quorate_cluster: Cluster, is_running: bool) -> None:
    def is_locked() -> bool:
        return "contested" in quorate_cluster.run("txn", "locks")

    def fail(txn: Transaction) -> None:
        txn.get_for_update("contested")
        assert is_locked()
        if is_running:
            db.close()
        raise LookupError

    with pytest.raises(quorate.ClosedError if is_running else LookupError):
        db.transaction(fail)
    db.close()
    assert not is_locked()


def test_closing_does_not_wait_for_a_frozen_store(quorate_cluster: Cluster) -> None:
    db, store = quorate.connect(quorate_cluster.placement, timeout=3600), leader_pid(quorate_cluster)

    def close(txn: Transaction) -> None:
        txn.get_for_update("frozen")
        with frozen(store):
            db.close()

    with pytest.raises(quorate.ClosedError):
        db.transaction(close)


def test_streams_outlast_an_outage(db: Client, quorate_cluster: Cluster, caplog: pytest.LogCaptureFixture) -> None:
    def outlasts(stream: quorate.Stream[Any]) -> bool:
        event = stream.poll(0.05)
        assert event is None or isinstance(event, quorate.Resolved)
        return any(it.levelname == "WARNING" and "waiting for the cluster" in it.message for it in caplog.records)

    caplog.set_level(logging.DEBUG, "quorate")
    db.get("k")
    hasty = db.with_timeout(0.5)
    watch, feed = hasty.watch("k", retry_forever=True), hasty.change_feed(retry_forever=True)
    with frozen(leader_pid(quorate_cluster)):
        wait_until(lambda: outlasts(watch))
        assert any(it.message.startswith("no response region=") for it in caplog.records)
        caplog.clear()
        wait_until(lambda: outlasts(feed))
    for number in (1, 2):
        db.increment("k")
        db.write_atomic(quorate.AtomicWrite.increment("k"))
        commit = next(event for event in feed if isinstance(event, quorate.Commit))
        assert (next(watch), commit.changes[0].value) == (quorate.Put(b"k", b"%d" % number), b"%d" % number)


def test_a_timeout_names_the_limit_of_the_transaction(quorate_client: Client, quorate_cluster: Cluster) -> None:
    hasty = quorate_client.with_timeout(0.5)
    with frozen(leader_pid(quorate_cluster)), pytest.raises(quorate.TimeoutError, match=r"time limit is 1\.5s"):
        hasty.transaction(lambda txn: txn.get("k"))
    with frozen(placement_pid(quorate_cluster)), pytest.raises(quorate.TimeoutError, match=r"within 1\.5s"):
        hasty.transaction(lambda txn: txn.get("k"))
