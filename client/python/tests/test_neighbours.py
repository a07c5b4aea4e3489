"""A waiting or busy caller lets other tasks and greenlets run."""

import asyncio
import textwrap
from contextlib import suppress

import pytest

import quorate
from quorate import Client, aio
from quorate.testing import Cluster
from support import TIMEOUT, run_python

pytestmark = pytest.mark.usefixtures("quorate_client")


@pytest.mark.parametrize("patch", ["from gevent import monkey; monkey.patch_all()", ""])
def test_greenlets_run_while_one_waits(quorate_cluster: Cluster, patch: str) -> None:
    code = f"""
        {patch}
        import gevent, gevent.event, os, time, quorate
        db = quorate.connect({quorate_cluster.placement!r})
        watch = db.watch("news")
        gevent.spawn(db.put, "news", "1")
        print(watch.poll({TIMEOUT / 2}))

        def sell(txn):
            sold = int(txn.get_for_update("sold") or 0)
            gevent.sleep(0.01)
            txn.put("sold", str(sold + 1))
        gevent.joinall([gevent.spawn(db.transaction, sell) for _ in range(5)], raise_error=True)
        print(db.transaction(lambda txn: txn.get("sold")))

        db.batch_put((f"row/{{number}}", "") for number in range(20))
        rows = db.keys(prefix="row/")
        next(rows)
        timer = gevent.spawn_later(0.001, int)
        print(any(sum(range(200_000)) and timer.ready() for _ in rows))

        waiting = gevent.spawn(next, watch)
        gevent.sleep(0)
        waiting.kill()
        if (child := os.fork()) == 0:
            db.put("news", "2")
            os._exit(0)
        print(os.waitpid(child, 0)[1], next(watch).value)
    """
    assert run_python(textwrap.dedent(code)) == "Put(key=b'news', value=b'1')\nb'5'\nTrue\n0 b'2'\n"


def test_tasks_run_while_one_consumes_a_backlog(quorate_cluster: Cluster, quorate_client: Client) -> None:
    async def main() -> None:
        rows = aio.Client(quorate_cluster.placement).keys()
        await anext(rows)
        neighbour = asyncio.create_task(asyncio.sleep(0))
        for _ in range(10):
            sum(range(200_000))
            await anext(rows)
        assert neighbour.done()

    quorate_client.batch_put((str(number), "") for number in range(20))
    asyncio.run(main())


@pytest.mark.parametrize("lazy", [False, True])
def test_suspended_ranges_stall_no_other_call(quorate_cluster: Cluster, lazy: bool) -> None:
    async def main() -> None:
        async with await aio.connect(quorate_cluster.placement, lazy=lazy) as db:
            ranges = [db.range(prefix=str(number)) for number in range(20)]
            for rows in ranges:
                with suppress(quorate.ClosedError):
                    await rows.poll(0)
            assert await db.get("k") is None

    asyncio.run(main())


def test_suspended_ranges_stall_no_transaction(quorate_cluster: Cluster) -> None:
    def read(txn: quorate.Transaction) -> object:
        ranges = [txn.range(prefix=str(number)) for number in range(20)]
        for rows in ranges:
            with suppress(quorate.ClosedError):
                rows.poll(0)
        return txn.get("k")

    with quorate_cluster.connect() as db:
        assert db.transaction(read, max_attempts=1) is None
