"""Failed stores, and TLS."""

import os
import random
import signal
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

import quorate
from quorate import Client, Transaction
from quorate.testing import Cluster, ephemeral_cluster
from support import frozen, leader_pid, wait_until

ACCOUNTS = [f"account/{number}" for number in range(8)]


def add(txn: Transaction, key: str, amount: int) -> None:
    txn.put(key, str(int(txn.get(key) or 0) + amount))


def test_a_bank_keeps_its_total_while_a_store_is_killed() -> None:
    stop, done = threading.Event(), [0] * 4

    def work(worker: int) -> None:
        def transfer(txn: Transaction) -> None:
            for account, amount in zip(random.sample(ACCOUNTS, 2), (7, -7)):
                add(txn, account, amount)
            add(txn, f"transfers/{worker}", 1)

        while not stop.is_set():
            db.transaction(transfer, isolation="serializable" if worker % 2 else "snapshot")
            done[worker] += 1

    def numbers(prefix: str) -> list[int]:
        return db.transaction(lambda txn: [int(value) for _, value in txn.range(prefix=prefix)])

    def audit_during_transfers() -> None:
        goal = sum(done) + 50
        while sum(done) < goal and not any(worker.done() for worker in workers):
            assert sum(numbers("account/")) == 800

    with ephemeral_cluster(stores=3) as cluster, cluster.connect() as db, ThreadPoolExecutor(4) as pool:
        cluster.run("region", "split", ACCOUNTS[4])
        db.transaction(lambda txn: add(txn, ACCOUNTS[0], 800))
        workers = [pool.submit(work, worker) for worker in range(4)]
        try:
            audit_during_transfers()
            os.kill(leader_pid(cluster), signal.SIGKILL)
            audit_during_transfers()
        finally:
            stop.set()
        for worker in workers:
            worker.result()
        assert (sum(numbers("account/")), numbers("transfers/")) == (800, done)


def test_writes_and_watches_outlast_a_frozen_leader() -> None:
    with ephemeral_cluster(stores=3) as cluster, cluster.connect() as db, db.watch("k") as watch:
        assert db.increment("k") == 1
        with frozen(leader_pid(cluster)):
            assert db.increment("k") == 2
            assert [next(watch), next(watch)] == [quorate.Put(b"k", b"1"), quorate.Put(b"k", b"2")]


def test_an_undetermined_commit_is_settled(db: Client, quorate_cluster: Cluster) -> None:
    store, hasty = leader_pid(quorate_cluster), db.with_timeout(1)
    db.transaction(lambda txn: txn.put("k", "old"))
    with frozen(store):
        with pytest.raises(quorate.UndeterminedError) as raised:
            hasty.transaction(lambda txn: txn.put("k", "new"))
        with pytest.raises((quorate.TimeoutError, quorate.UnavailableError)) as read:
            hasty.get("k")
    assert read.value.retryable and not raised.value.retryable
    outcome = db.settle(raised.value).status, db.transaction(lambda txn: txn.get("k"))
    assert outcome in [("committed", b"new"), ("rolled_back", b"old")]


def test_tls_and_roles() -> None:
    with ephemeral_cluster(tls=True) as cluster:
        certs = cluster.directory / "certs"
        cluster.run("cert", "client", "shop", f"--dir={certs}")
        cluster.run("role", "grant", "admin=admin", "shop=write:shop/")
        db = quorate.connect(
            cluster.placement, tls=quorate.Tls(certs / "ca.crt", certs / "shop.crt", certs / "shop.key")
        )
        db.put("shop/k", "v")
        assert cluster.connect().get("shop/k") == b"v"
        # Stores learn of roles with their next heartbeat.
        with pytest.raises(quorate.PermissionDeniedError):
            wait_until(lambda: db.get("other"))
        with pytest.raises(quorate.InvalidArgumentError, match="absent"):
            quorate.connect(cluster.placement, tls=quorate.Tls(certs / "absent"))
    assert not cluster.directory.exists()


def test_a_range_that_has_failed_never_looks_complete() -> None:
    rows = quorate.connect("127.0.0.1:0", timeout=0.2, lazy=True).range()
    with pytest.raises(quorate.UnavailableError):
        next(rows)
    with pytest.raises(quorate.ClosedError, match="has failed"):
        list(rows)


def test_tls_comes_from_the_environment_only_with_the_address(monkeypatch: pytest.MonkeyPatch) -> None:
    with ephemeral_cluster(tls=True) as cluster:
        certs = cluster.directory / "certs"
        monkeypatch.setenv("QUORATE_PLACEMENT", cluster.placement)
        for name, file in {"CA": "ca.crt", "CERT": "admin.crt", "KEY": "admin.key"}.items():
            monkeypatch.setenv(f"QUORATE_TLS_{name}", str(certs / file))
        with quorate.connect() as db:
            assert db.get("key") is None
        for tls in (None, quorate.Tls(certs / "ca.crt")):
            with pytest.raises(quorate.Error, match=r"tls=quorate\.Tls") as refusal:
                quorate.connect(cluster.placement, tls=tls).get("key")
            assert "--tls" not in str(refusal.value)
        monkeypatch.delenv("QUORATE_TLS_KEY")
        with pytest.raises(ValueError, match="QUORATE_TLS_KEY"):
            quorate.connect()
