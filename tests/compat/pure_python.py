"""The client `tikv-python` from PyPI against a cluster. See scripts/compat.sh."""

import asyncio
import itertools
import os
import threading
from concurrent.futures import ThreadPoolExecutor

import tikv

from harness import TIMEOUT, fail, kill_leader, same, split, step, wait_for

ENDPOINTS = os.environ["COMPAT_ENDPOINTS"].split(",")


def connect(**options):
    return tikv.RawClient(ENDPOINTS, timeout=TIMEOUT, **options)


def single_keys(db):
    db.put(b"one/\x00\xff", b"\x00\x01")
    same("get", db.get(b"one/\x00\xff"), b"\x00\x01")
    db.put(b"one/empty", b"")
    same("an empty value", db.get(b"one/empty"), b"")
    db.delete(b"one/empty")
    same("a deleted key", db.get(b"one/empty"), None)
    db.put(b"one/ttl", b"1", ttl=3600)
    same("a TTL", 3000 < db.ttl(b"one/ttl") <= 3600, True)
    with connect(atomic=True) as atomic:
        same("the first swap", tuple(atomic.compare_and_swap(b"one/cas", None, b"a")), (True, None))
        same("the second swap", tuple(atomic.compare_and_swap(b"one/cas", None, b"b")), (False, b"a"))

    async def get():
        async with tikv.AsyncRawClient(ENDPOINTS, timeout=TIMEOUT) as client:
            return await client.get(b"one/cas")

    same("get with asyncio", asyncio.run(get()), b"a")
    try:
        db.put(b"k" * 9000, b"v")
    except tikv.ServerError, tikv.RegionError:
        step("get, put, delete, TTL, compare-and-swap, asyncio; a refusal is an exception")
    else:
        fail("an oversized key was not refused")


def binary_keys(db):
    pairs = [(b"p" + number.to_bytes(8, "big"), b"%d" % number) for number in range(2000)]
    db.put_many(pairs)
    split(*(pairs[at][0] for at in (600, 1100, 1500)))
    # Keys 248 and 504 are also valid memcomparable encodings. Each is the first key of a new connection.
    for at in (0, 248, 504):
        with connect() as fresh:
            same(f"scan from {at}", list(fresh.scan(pairs[at][0], b"q")), pairs[at:])
    for at in (1784, 1999):
        with connect() as fresh:
            same(f"reverse scan from {at}", list(fresh.scan(b"p", pairs[at][0], reverse=True)), pairs[:at][::-1])
    same("get_many", db.get_many(key for key, _ in pairs), dict(pairs))
    same("keys in the checksum", db.checksum(prefix=b"p").keys, len(pairs))
    db.delete_range(pairs[100][0], pairs[1900][0])
    same("after delete_range", list(db.scan(prefix=b"p")), pairs[:100] + pairs[1900:])
    step("scans of binary keys across regions, in both directions; checksum, delete_range")


def large_values(db):
    pairs = [(b"large/%03d" % number, bytes([number]) * (128 << 10)) for number in range(160)]
    db.put_many(pairs)
    same("a scan of 20 MiB", list(db.scan(prefix=b"large/")) == pairs, True)
    step("a scan of 20 MiB")


def failover(db):
    written, stop = {}, threading.Event()

    def write():
        for number in itertools.count():
            if stop.is_set():
                return
            key = b"load/%d/%06d" % (number % 4, number)
            db.put(key, b"%d" % number)
            written[key] = b"%d" % number

    def progress():
        goal = len(written) + 100
        wait_for("100 more writes", lambda: len(written) >= goal or writer.done())

    with ThreadPoolExecutor(1) as pool:
        writer = pool.submit(write)
        try:
            progress()
            split(b"load/1", b"load/2", b"load/3")
            progress()
            kill_leader(b"load/0", b"load/2")
            progress()
        finally:
            stop.set()
        writer.result()
    same("what was acknowledged", dict(db.scan(prefix=b"load/")), written)
    step(f"{len(written)} writes while regions split and a store was killed; none failed or was lost")


with connect() as client:
    for check in (single_keys, binary_keys, large_values, failover):
        check(client)
