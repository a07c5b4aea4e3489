"""Threads, fork, Ctrl-C and the interpreter's exit."""

import textwrap
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest

import quorate
from quorate import Client
from quorate.testing import Cluster
from support import TIMEOUT, frozen, leader_pid, run_connected, run_python, wait_until

pytestmark = pytest.mark.usefixtures("quorate_client")

# A background job ignores SIGINT, and so would its children.
CTRL_C = """
        signal.signal(signal.SIGINT, signal.default_int_handler)
        ctrl_c = threading.Timer(0.2, os.kill, (os.getpid(), signal.SIGINT))
"""


def test_threads_share_a_client_and_a_watch(db: Client) -> None:
    watch = db.watch("k")
    with ThreadPoolExecutor(16) as pool:
        sums, events = zip(*pool.map(lambda _: (db.increment("k"), next(watch)), range(200)))
    assert sorted(sums) == sorted(int(event.value) for event in events) == list(range(1, 201))


def test_closing_ends_waiting_threads(db: Client) -> None:
    streams: list[quorate.Stream[Any]] = [db.watch("k"), db.watch("k"), db.change_feed()]
    with ThreadPoolExecutor(3) as pool:
        first, *others = [pool.submit(lambda it: list(it), stream) for stream in streams]
        db.put("other", "v")
        streams[0].close()
        assert first.result(TIMEOUT) == []
        db.close()
        assert [type(it.exception(TIMEOUT)) for it in others] == [quorate.ClosedError] * 2
    with pytest.raises(quorate.ClosedError):
        db.put("k", "v")


def test_dropped_clients_and_loops_leave_no_descriptors(db: Client, quorate_cluster: Cluster) -> None:
    db.get("k")
    before = len(list(Path("/dev/fd").iterdir()))
    for _ in range(20):
        quorate_cluster.connect().watch("k")
        db.put("k", "v")
    wait_until(lambda: len(list(Path("/dev/fd").iterdir())) < before + 10)


def test_a_forked_child_connects_again(quorate_cluster: Cluster) -> None:
    code = """
        def work():
            while True:
                quorate.connect(ADDRESS.replace("127.0.0.1", "localhost")).get("k")
        async def increment():
            await (await quorate.aio.connect(ADDRESS)).increment("k")
        threading.Thread(target=work, daemon=True).start()
        watch, quick, (tracked, _) = db.watch("k"), db.with_timeout(30), db.track_commit()
        for _ in range(10):
            if os.fork() == 0:
                signal.alarm(50)
                for inherited in (lambda: tracked.get("k"), lambda: next(watch)):
                    try:
                        inherited()
                        sys.exit("the parent's object worked")
                    except quorate.ClosedError as error:
                        assert "fork" in str(error)
                assert quick.increment("n") == int(db.get("n"))
                db.close()
                del db, watch
                quorate.connect(ADDRESS.replace("127.0.0.1", "localhost")).increment("k")
                asyncio.run(increment())
                sys.exit()
            assert os.wait()[1] == 0
        print(db.increment("k"), db.increment("n"), next(watch).value)
    """
    assert run_connected(quorate_cluster, code) == "21 11 b'1'\n"


def test_a_forked_child_cannot_use_a_transaction_or_a_closed_client(quorate_cluster: Cluster) -> None:
    code = """
        closed = quorate.connect(ADDRESS)
        closed.close()
        def fork(txn):
            txn.get_for_update("k")
            if os.fork() == 0:
                for inherited in (txn, closed):
                    try:
                        inherited.put("k", "child")
                    except quorate.ClosedError:
                        print("closed", flush=True)
                db.close()
                os._exit(0)
            os.wait()
            txn.put("k", "parent")
        db.transaction(fork, max_attempts=1)
        print(db.transaction(lambda txn: txn.get("k")))
    """
    assert run_connected(quorate_cluster, code) == "closed\nclosed\nb'parent'\n"


def test_a_child_that_is_forked_while_threads_connect_inherits_no_lock(quorate_cluster: Cluster) -> None:
    code = """
        name = ADDRESS.replace("127.0.0.1", "localhost")
        def work():
            while True:
                quorate.connect(name)
        for _ in range(4):
            threading.Thread(target=work, daemon=True).start()
        for _ in range(150):
            if os.fork() == 0:
                signal.alarm(30)
                quorate.connect(name)
                os._exit(0)
            assert (status := os.wait()[1]) == 0, status
    """
    run_connected(quorate_cluster, code)


def test_a_daemon_that_closes_its_descriptors_connects_again(quorate_cluster: Cluster) -> None:
    code = """
        import socket
        if os.fork() == 0:
            signal.alarm(30)
            os.closerange(3, 1024)
            sockets = [end for _ in range(20) for end in socket.socketpair()]
            for end in sockets:
                end.send(b"unread")
            quorate.connect(ADDRESS).put("k", "v")
            assert {end.recv(9, socket.MSG_DONTWAIT) for end in sockets} == {b"unread"}
            sys.exit()
        print(os.wait()[1], db.get("k"))
    """
    assert run_connected(quorate_cluster, code) == "0 b'v'\n"


def test_a_closed_client_closes_no_descriptor_later(quorate_cluster: Cluster) -> None:
    code = """
        db.close()
        before = os.listdir("/dev/fd")
        for _ in range(50):
            with quorate.connect(ADDRESS) as other:
                other.get("k")
            del other
            assert os.listdir("/dev/fd") == before
    """
    run_connected(quorate_cluster, code)


def test_an_ephemeral_cluster_outlives_a_forked_child() -> None:
    code = """
        import os, sys, quorate.testing
        with quorate.testing.ephemeral_cluster() as cluster:
            if os.fork() == 0:
                sys.exit()
            print(os.wait()[1], cluster.directory.exists(), cluster.connect().increment("k"))
        print(cluster.directory.parent.exists())
    """
    assert run_python(textwrap.dedent(code)) == "0 True 1\nFalse\n"


@pytest.mark.parametrize("wait", ["ctrl_c.start(); next(watch)", "asyncio.run(wait())"])
def test_ctrl_c_interrupts_a_watch(quorate_cluster: Cluster, wait: str) -> None:
    code = f"""
        async def wait():
            watch = await (await quorate.aio.connect(ADDRESS)).watch("k")
            ctrl_c.start()
            await anext(watch)
        watch = db.watch("k")
        try:
            {wait}
        except KeyboardInterrupt:
            db.put("k", "v")
            print(next(watch).value)
    """
    assert run_connected(quorate_cluster, CTRL_C + code) == "b'v'\n"


def test_a_commit_is_settled_after_ctrl_c(quorate_cluster: Cluster) -> None:
    store = leader_pid(quorate_cluster)
    code = f"""
        tracked, tracker = db.with_timeout(3600).track_commit()
        try:
            tracked.transaction(lambda txn: (txn.put("k", "v"), ctrl_c.start()))
        except KeyboardInterrupt:
            os.kill({store}, signal.SIGCONT)
            print(tracker.settle().status, db.transaction(lambda txn: txn.get("k")))
    """
    with frozen(store):
        assert run_connected(quorate_cluster, CTRL_C + code) in ("committed b'v'\n", "rolled_back None\n")


@pytest.mark.parametrize("repetition", range(5))
def test_exit_with_busy_daemon_threads(quorate_cluster: Cluster, repetition: int) -> None:
    code = """
        async def read():
            await (await quorate.aio.connect(ADDRESS)).get("k")
        watch = db.watch("k")
        calls = [
            lambda: db.put("k", "v"),
            lambda: list(db.range()),
            lambda: db.transaction(lambda txn: txn.get("k")),
            lambda: next(watch),
            lambda: asyncio.run(read()),
        ]
        started = threading.Barrier(len(calls) + 1)
        def repeat(call):
            call()
            started.wait()
            while True:
                call()
        for call in calls:
            threading.Thread(target=repeat, args=(call,), daemon=True).start()
        started.wait()
        atexit.register(lambda: print(db.get("k")))
        sys.exit(7)
    """
    assert run_connected(quorate_cluster, code, status=7) == "b'v'\n"


def test_exit_while_a_daemon_thread_collects_garbage(quorate_cluster: Cluster) -> None:
    code = """
        import gc, time
        collecting = threading.Event()
        class Garbage:
            def __del__(self):
                collecting.set()
                while True:
                    time.sleep(0.0001)
        def read():
            gc.collect()
            cycle = [Garbage()]
            cycle.append(cycle)
            del cycle
            db.batch_get(["k"] * 5000)
            gc.collect()
        threading.Thread(target=read, daemon=True).start()
        collecting.wait()
        slow_to_free = [[number] for number in range(500_000)]
    """
    run_connected(quorate_cluster, code)
