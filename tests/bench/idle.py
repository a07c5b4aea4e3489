"""Measures the cost of idle regions. See scripts/idle.sh."""

from __future__ import annotations

import argparse
import time
from concurrent.futures import ThreadPoolExecutor

from cluster import start_cluster
from environment import Environment, say, wait_until
from options import ScriptParser


def parse(arguments: list[str]) -> argparse.Namespace:
    return ScriptParser("scripts/idle.sh", regions=1000, seconds=60.0, keys=100_000).parse_args(arguments)


def measure(environment: Environment, options: argparse.Namespace) -> None:
    with start_cluster(environment, verbose=True) as cluster, ThreadPoolExecutor() as pool:
        say(f"splitting off {options.regions} regions and loading {options.keys} keys")
        cluster.prepare(keys=options.keys, regions=options.regions, load=True, balanced=True, verbose=True)
        stores, failure = cluster.stores, "groups are still awake after two minutes"
        wait_until(lambda: not any(store.metric("quorate_raft_groups_awake") for store in stores), failure, 120)
        say(f"all groups are quiescent; measuring for {options.seconds:g} s")

        before = {store: store.cpu_seconds() for store in stores}
        time.sleep(options.seconds)
        print(f"{'store':<8} {'regions':>9} {'% of a core':>12} {'resident MB':>14}")
        for number, store in enumerate(stores, 1):
            percent = 100 * (store.cpu_seconds() - before[store]) / options.seconds
            regions = store.metric("quorate_store_regions")
            print(f"s{number:<7} {regions:9.0f} {percent:12.2f} {store.resident_bytes() / 1e6:14.0f}")

        stores[0].stop()
        start, restart = time.monotonic(), pool.submit(cluster.up)
        wait_until(stores[0].is_ready, "s1 does not restart", interval=0.01)
        print(f"s1 was serving {time.monotonic() - start:.2f} s after its restart")
        restart.result()
