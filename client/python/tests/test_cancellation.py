"""Cancelled tasks."""

import asyncio
from contextlib import suppress

import pytest

import quorate
from quorate import aio
from quorate.testing import Cluster
from support import frozen, leader_pid


@pytest.fixture
def db(quorate_cluster: Cluster, quorate_client: quorate.Client) -> aio.Client:
    return asyncio.run(aio.connect(quorate_cluster.placement))


def test_cancelled_waits_lose_no_event(db: aio.Client) -> None:
    async def main() -> None:
        async with await db.watch("k") as watch:
            for number in range(1, 21):
                waiting = asyncio.ensure_future(anext(watch))
                await db.increment("k")
                event = await anext(watch) if waiting.cancel() else waiting.result()
                assert event == quorate.Put(b"k", b"%d" % number)

    asyncio.run(main())


def test_a_cancelled_transaction_releases_its_locks(db: aio.Client) -> None:
    async def main() -> None:
        locked: asyncio.Queue[aio.Transaction] = asyncio.Queue()

        async def hold(txn: aio.Transaction) -> None:
            await txn.get_for_update("k")
            txn.put("k", "v")
            locked.put_nowait(txn)
            await asyncio.Future()

        holder = asyncio.create_task(db.transaction(hold))
        kept = await locked.get()
        holder.cancel()
        assert await db.transaction(lambda txn: txn.get_for_update("k")) is None
        assert holder.cancelled()
        with pytest.raises(quorate.ClosedError):
            kept.put("k", "v")

    asyncio.run(main())


def test_a_commit_is_settled_wherever_it_was_cancelled(db: aio.Client) -> None:
    async def commits_within(seconds: float) -> bool:
        tracked, tracker = db.track_commit()
        with suppress(asyncio.TimeoutError):
            await asyncio.wait_for(tracked.transaction(lambda txn: txn.put(str(seconds), "v")), seconds)
        status = (await tracker.settle()).status
        value = await db.transaction(lambda txn: txn.get(str(seconds)))
        assert (status, value) in [("committed", b"v"), ("rolled_back", None)]
        return status == "committed"

    delays = [0, *(0.0001 * 1.3**step for step in range(50))]
    assert {asyncio.run(commits_within(delay)) for delay in delays} == {False, True}


def test_closing_leaves_writes_undetermined(db: aio.Client, quorate_cluster: Cluster) -> None:
    async def main() -> None:
        calls = asyncio.gather(db.get("closing"), db.delete("closing"), return_exceptions=True)
        asyncio.get_running_loop().call_soon(db.close)
        assert [type(error) for error in await calls] == [quorate.ClosedError, quorate.UndeterminedError]

    with frozen(leader_pid(quorate_cluster)):
        asyncio.run(main())
