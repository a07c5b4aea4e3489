"""Compares gets and puts with tikv-python's on three stores. Fails if a median ratio is below 1."""

import random
import statistics
import sys
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from functools import partial

import tikv

from quorate.testing import ephemeral_cluster

KEYS = [b"%016d" % number for number in range(10_000)]
VALUE = random.randbytes(256)
ROUNDS, SECONDS = 5, 1.0


def rate(call: Callable[[bytes], object], threads: int) -> float:
    def work(_: int) -> int:
        calls = 0
        while time.monotonic() < start + SECONDS:
            call(random.choice(KEYS))
            calls += 1
        return calls

    call(KEYS[0])
    start = time.monotonic()
    with ThreadPoolExecutor(threads) as pool:
        return sum(pool.map(work, range(threads))) / (time.monotonic() - start)


def compare(name: str, threads: int, *calls: Callable[[bytes], object]) -> float:
    rounds = [[rate(call, threads) for call in calls] for _ in range(ROUNDS)]
    ratios = [ours / theirs for ours, theirs in rounds]
    ours, theirs, ratio = map(statistics.median, (*zip(*rounds), ratios))
    print(f"{name:4} {threads:7} {ours:9.0f} {theirs:13.0f}  {ratio:.1f} ({min(ratios):.1f}-{max(ratios):.1f})")
    return float(ratio)


def main() -> None:
    with ephemeral_cluster(stores=3) as cluster, cluster.connect() as ours, tikv.RawClient(cluster.placement) as theirs:
        ours.batch_put(dict.fromkeys(KEYS, VALUE))
        assert ours.get(KEYS[0]) == theirs.get(KEYS[0]) == VALUE
        print("call threads quorate/s tikv-python/s  ratio")
        puts = partial(ours.put, value=VALUE), partial(theirs.put, value=VALUE)
        ratios = [compare("get", threads, ours.get, theirs.get) for threads in (1, 16)]
        ratios += [compare("put", threads, *puts) for threads in (1, 16)]
    if min(ratios) < 1:
        sys.exit("slower than tikv-python")


if __name__ == "__main__":
    main()
