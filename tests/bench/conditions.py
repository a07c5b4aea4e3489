"""Benchmarks Quorate under adverse conditions, and compares each figure with its target.

Exits with 0 if all targets are met, 1 if one is missed, and 2 if the benchmark cannot run.
"""

from __future__ import annotations

import argparse
import inspect
import math
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import AbstractContextManager
from dataclasses import dataclass

from cluster import Cluster, start_cluster, written_bytes
from environment import BenchmarkError, Environment, use_default_settings, wait_until
from etcd import start_gateways
from load import Load, Run
from options import positive

GIB = 1 << 30
KEY_BYTES = 16
# A number of keys that fits in every cache.
FEW_KEYS = 20_000
# Values from this size on have a stricter target for write amplification.
LARGE_VALUE_BYTES = 4096
# Keys per page of the workload `list`.
PAGE_KEYS = 500
# The default of `quorate etcd serve --memory-mib`.
GATEWAY_MEMORY_MIB = 1024
# The memory of each store if there are many.
SMALL_STORE_MIB = 512


@dataclass(frozen=True)
class Figure:
    """A measured value and the range that it should be in."""

    name: str
    value: float
    at_most: float = math.inf
    at_least: float = -math.inf

    def is_met(self) -> bool:
        return self.at_least <= self.value <= self.at_most

    def __str__(self) -> str:
        target = f"at most {self.at_most:g}" if self.at_most < math.inf else f"at least {self.at_least:g}"
        return f"{'PASS' if self.is_met() else 'FAIL'}  {self.name}: {round(self.value, 2):g} ({target})"


def cloud_disk(environment: Environment, *, delay_ms: float = 3, seconds: float = 6) -> list[Figure]:
    """Every sync takes a few milliseconds. Concurrent writers should share syncs."""
    with _start(environment, slow_disks=True) as cluster:
        _load_few_keys(cluster)
        for store in cluster.stores:
            store.delay_syncs(delay_ms)
        one, some, many = (
            cluster.bench(f"put, {clients} clients", workload="put", keys=FEW_KEYS, clients=clients, seconds=seconds)
            for clients in (1, 16, 256)
        )
    return [
        Figure("median put of 16 clients against one", some.p50_ms / one.p50_ms, at_most=1.5),
        Figure("errors", one.errors + some.errors + many.errors, at_most=0),
    ]


def slow_store(environment: Environment, *, delay_ms: float = 100, seconds: float = 15) -> list[Figure]:
    """One store's disk becomes slow. After two runs, the other stores should lead its regions."""
    load = {"workload": "mixed", "keys": FEW_KEYS, "rate": 1000, "clients": 256, "seconds": seconds}
    with _start(environment, slow_disks=True) as cluster:
        _load_few_keys(cluster)
        before = cluster.bench("all disks fast", **load)
        slow = cluster.stores[0]
        slow.delay_syncs(delay_ms)
        runs = [cluster.bench(f"one slow disk, run {number}", **load) for number in (1, 2, 3)]
        leaders = slow.metric("quorate_store_leaders")
    return [
        Figure("p99 of the last run against the first", runs[-1].p99_ms / before.p99_ms, at_most=3),
        Figure("regions that the slow store leads", leaders, at_most=0),
        Figure("errors", sum(run.errors for run in runs), at_most=0),
    ]


def stalled_disks(environment: Environment, *, delay_ms: float = 1000, seconds: float = 20) -> list[Figure]:
    """All disks are very slow. Leaders should stay, and reads should not wait for a sync."""
    load = {"keys": FEW_KEYS, "clients": 16, "seconds": seconds}
    with _start(environment, slow_disks=True) as cluster, ThreadPoolExecutor() as pool:
        _load_few_keys(cluster)
        changes = cluster.leader_changes()
        for store in cluster.stores:
            store.delay_syncs(delay_ms)
        writer = pool.submit(cluster.bench, "put", workload="put", **load)
        gets = cluster.bench("get, 200 a second", workload="get", rate=200, **load)
        puts = writer.result()
        changes = cluster.leader_changes() - changes
    return [
        Figure("leader changes", changes, at_most=0),
        Figure("p99 of gets in ms", gets.p99_ms, at_most=delay_ms / 10),
        Figure("errors", puts.errors + gets.errors, at_most=0),
    ]


def far_stores(environment: Environment, *, delay_ms: float = 150, seconds: float = 12) -> list[Figure]:
    """The stores and the client are a long round trip apart. A get should need one, a put two."""
    load = {"keys": 1000, "seconds": seconds}
    with _start(environment, round_trip_ms=delay_ms) as cluster:
        cluster.prepare(keys=1000, regions=12, load=True)
        puts = cluster.bench("put", workload="put", clients=16, **load)
        gets = cluster.bench("get", workload="get", clients=16, **load)
        rare = cluster.bench("get, 2 a second", workload="get", clients=4, rate=2, **load)
    return [
        Figure("round trips of a put", puts.p50_ms / delay_ms, at_most=2.2),
        Figure("round trips of a get", gets.p50_ms / delay_ms, at_most=1.2),
        Figure("round trips of a get from an idle region", rare.p50_ms / delay_ms, at_most=1.2),
        Figure("errors", puts.errors + gets.errors + rare.errors, at_most=0),
    ]


def big_data(environment: Environment, *, gib: float = 4, value_size: int = 1024, seconds: float = 20) -> list[Figure]:
    """Each of three stores holds much data, which is overwritten and read at random."""
    keys = _key_count(gib, value_size)
    few = {"prefix": "few", "keys": min(keys, FEW_KEYS), "value_size": value_size}
    many = {"keys": keys, "value_size": value_size, "seconds": seconds}
    with _start(environment) as cluster:
        cluster.prepare(regions=30, load=True, balanced=True, **few)
        few_gets, few_puts = (
            cluster.bench(f"{it}, few keys", workload=it, seconds=seconds, **few) for it in ("get", "put")
        )
        _load(cluster, keys, value_size)
        store = cluster.stores[0]
        written, changes = written_bytes(store.pid), cluster.leader_changes()
        # Without a warm-up, all writes are counted. Each seed overwrites other keys.
        puts = [
            cluster.bench(f"put, run {run}", workload="put", warm_up=0, seed=1 + run, **many) for run in range(1, 9)
        ]
        written = written_bytes(store.pid) - written
        gets = cluster.bench("get", workload="get", **many)
        changes, space = cluster.leader_changes() - changes, store.disk_bytes()
    record_bytes = KEY_BYTES + value_size
    amplification = written / (sum(run.operations for run in puts) * record_bytes)
    return [
        Figure("slowest puts against few keys", min(it.per_second for it in puts) / few_puts.per_second, at_least=0.6),
        Figure("gets against few keys", gets.per_second / few_gets.per_second, at_least=0.35),
        Figure("write amplification", amplification, at_most=4 if value_size >= LARGE_VALUE_BYTES else 6),
        Figure("space amplification", space / ((keys + min(keys, FEW_KEYS)) * record_bytes), at_most=2),
        Figure("leader changes, including those of splits and balancing", changes, at_most=30),
        Figure("errors", gets.errors + sum(run.errors for run in puts), at_most=0),
    ]


def memory(
    environment: Environment, *, gib: float = 10, value_size: int = 1024, memory_mib: int = 1024, seconds: float = 20
) -> list[Figure]:
    """A single store holds much more data than its memory setting, which it should keep to."""
    keys = _key_count(gib, value_size)
    with _start(environment, stores=1, memory_mib=memory_mib) as cluster:
        _load(cluster, keys, value_size)
        load = {"keys": keys, "value_size": value_size, "seconds": seconds}
        runs = [cluster.bench(workload, workload=workload, **load) for workload in ("get", "put", "mixed")]
        peak = cluster.stores[0].peak_resident_mib()
    return [
        Figure("peak resident memory in MiB", peak, at_most=memory_mib),
        Figure("errors", sum(run.errors for run in runs), at_most=0),
    ]


def big_etcd(
    environment: Environment, *, gib: float = 12, value_size: int = 16384, memory_mib: int = 1024, seconds: float = 10
) -> list[Figure]:
    """A single store serves more than etcd's advised limit through a gateway. Lists and watches should stay fast."""
    keys = _key_count(gib, value_size)

    def seconds_per_key(load: Load, count: int) -> float:
        start = time.monotonic()
        run = load.measure(workload="list", keys=count, clients=1, ops=math.ceil(count / PAGE_KEYS), warm_up=0)
        elapsed = time.monotonic() - start
        print(f"  list of {count} keys in {elapsed:.1f} s, pages: {run}")
        return elapsed / count

    def event_p99_ms(load: Load) -> float:
        run = load.measure(
            workload="put", keys=keys, value_size=value_size, watchers=min(keys, 10_000), rate=200, seconds=seconds
        )
        print(f"  from write to event: p50 {run.delivery_ms('p50'):.1f}  p99 {run.delivery_ms('p99'):.1f} ms")
        return run.delivery_ms("p99")

    with _start(environment, stores=1, memory_mib=memory_mib) as cluster, start_gateways(cluster, 1) as started:
        load, gateway, start = started[0].with_flags(timeout=60), started[1][0], time.monotonic()
        load.prepare(keys=keys, value_size=value_size, load=True)
        store = cluster.stores[0]
        print(
            f"  loaded {keys} keys in {time.monotonic() - start:.0f} s:"
            f" {store.metric('quorate_store_regions'):.0f} regions, {store.disk_bytes() / GIB:.1f} GiB on disk"
        )
        part, whole = (seconds_per_key(load, count) for count in (math.ceil(keys / 8), keys))
        before, store_peak = event_p99_ms(load), store.peak_resident_mib()
        store.stop()
        start = time.monotonic()
        cluster.up(f"memory_mib = {memory_mib}", placements=1, stores=1, same_session=True)
        load.with_flags(keys=keys, watchers=1).wait_for_writes("the gateway")
        print(f"  first event {time.monotonic() - start:.1f} s after the store was started again")
        after, store = event_p99_ms(load), cluster.stores[0]
        scanned = store.metric("quorate_store_change_feed_scanned_records_total")
        return [
            Figure("time per key of the whole list against an eighth", whole / part, at_most=2),
            Figure("p99 from write to event in ms", before, at_most=50),
            Figure("the same after the restart", after, at_most=50),
            Figure("records that the feed read to resume", scanned, at_most=1000),
            Figure("peak memory of the store in MiB", max(store_peak, store.peak_resident_mib()), at_most=memory_mib),
            Figure("peak memory of the gateway in MiB", gateway.peak_resident_mib(), at_most=GATEWAY_MEMORY_MIB),
        ]


def hot_range(environment: Environment, *, seconds: float = 60) -> list[Figure]:
    """All load is on one small region. It should be split, and its parts led by different stores."""
    load = {"workload": "b", "distribution": "uniform", "keys": FEW_KEYS}
    with _start(environment) as cluster:

        def requests() -> list[float]:
            return [store.metric("quorate_store_requests_total") for store in cluster.stores]

        cluster.prepare(keys=FEW_KEYS, load=True)
        first = cluster.bench("95 % reads", seconds=seconds, **load)
        before = requests()
        second = cluster.bench("afterwards", seconds=min(seconds, 3), **load)
        served = [new - old for new, old in zip(requests(), before, strict=True)]
    return [
        Figure("percent of requests on the busiest store", 100 * max(served) / sum(served), at_most=50),
        Figure("errors", first.errors + second.errors, at_most=0),
    ]


def hot_keys(environment: Environment, *, delay_ms: float = 2, seconds: float = 6) -> list[Figure]:
    """Transactions of one put go to skewed keys, and to one key. They should share Raft round trips."""
    load = {"target": "transactions", "workload": "put", "clients": 64, "seconds": seconds}
    with _start(environment, slow_disks=True) as cluster:
        cluster.prepare(target="transactions", keys=FEW_KEYS, regions=30, load=True, balanced=True)
        for store in cluster.stores:
            store.delay_syncs(delay_ms)
        uniform = cluster.bench("uniform keys", keys=FEW_KEYS, **load)
        zipfian = cluster.bench("zipfian keys", keys=FEW_KEYS, distribution="zipfian", **load)
        hot = cluster.bench("one key", keys=1, **load)
    return [
        Figure("throughput of zipfian against uniform keys", zipfian.per_second / uniform.per_second, at_least=0.8),
        Figure("throughput of one key against uniform keys", hot.per_second / uniform.per_second, at_least=0.5),
        Figure("worst p99 against uniform keys", max(zipfian.p99_ms, hot.p99_ms) / uniform.p99_ms, at_most=3),
        Figure("errors", uniform.errors + zipfian.errors + hot.errors, at_most=0),
    ]


def many_regions(environment: Environment, *, regions: int = 2000, seconds: float = 8) -> list[Figure]:
    """The same keys are in 10 regions and then in many. An operation should cost about the same."""
    loads: dict[str, dict[str, object]] = {
        "put": {"workload": "put"},
        "get": {"workload": "get"},
        "light load": {"workload": "mixed", "rate": 500},
    }
    keys = max(FEW_KEYS, 50 * regions)
    timing = {"keys": keys, "seconds": seconds, "warm_up": min(seconds, 3)}
    with _start(environment) as cluster:
        cluster.prepare(keys=keys, load=True)

        def measure(count: int) -> list[Run]:
            cluster.prepare(keys=keys, regions=count, balanced=True)
            return [cluster.bench(f"{name}, {count} regions", **load, **timing) for name, load in loads.items()]

        few, many = measure(10), measure(regions)
    costs = [
        Figure(f"CPU of {name} against 10 regions", new.cpu_us_per_operation / old.cpu_us_per_operation, at_most=1.5)
        for name, old, new in zip(loads, few, many, strict=True)
    ]
    return [*costs, Figure("errors", sum(run.errors for run in few + many), at_most=0)]


def presplit(environment: Environment, *, stores: int = 24, regions: int = 800) -> list[Figure]:
    """A nearly empty key range is split before a bulk load. Its regions should spread over all stores quickly."""
    with _start(environment, stores=stores, memory_mib=SMALL_STORE_MIB) as cluster:
        return [Figure("seconds until the replicas are spread", _split_and_spread(cluster, regions), at_most=60)]


def idle_stores(environment: Environment, *, stores: int = 24, seconds: float = 20) -> list[Figure]:
    """A store with 40 idle replicas is one of 3, and then one of many. It should cost about the same."""

    def cpu_percent(count: int) -> float:
        with _start(environment, stores=count, memory_mib=SMALL_STORE_MIB) as cluster:
            _split_and_spread(cluster, count * 40 // 3)
            servers = cluster.stores
            wait_until(
                lambda: not any(store.metric("quorate_raft_groups_awake") for store in servers),
                "groups are still awake after five minutes",
                300,
            )
            before = sum(store.cpu_seconds() for store in servers)
            time.sleep(seconds)
            percent = 100 * (sum(store.cpu_seconds() for store in servers) - before) / seconds / count
        if percent == 0:
            raise BenchmarkError("the stores used too little CPU time to measure: raise --seconds")
        print(f"  {count} stores: {percent:.2f} % of a core each")
        return percent

    few, many = cpu_percent(3), cpu_percent(stores)
    return [Figure("CPU of an idle store against one of 3", many / few, at_most=1.5)]


def many_clients(environment: Environment, *, clients: int = 300, seconds: float = 15) -> list[Figure]:
    """The same 200 transactions a second come from 10 SDK instances, then from many. They should cost the same."""
    data = {"target": "transactions", "keys": 10_000}
    load = {"workload": "mixed", "rate": 200, "warm_up": seconds, "seconds": seconds, **data}
    with _start(environment) as cluster:
        cluster.prepare(regions=10, load=True, balanced=True, **data)
        few, many = (cluster.bench(f"{it} clients", clients=it, connections=it, **load) for it in (10, clients))
    return [
        Figure("servers' CPU against 10 clients", many.cpu_us_per_operation / few.cpu_us_per_operation, at_most=1.5),
        Figure("errors", few.errors + many.errors, at_most=0),
    ]


CONDITIONS: dict[str, Callable[..., list[Figure]]] = {
    "cloud-disk": cloud_disk,
    "slow-store": slow_store,
    "stalled-disks": stalled_disks,
    "far-stores": far_stores,
    "big-data": big_data,
    "memory": memory,
    "big-etcd": big_etcd,
    "hot-range": hot_range,
    "hot-keys": hot_keys,
    "many-regions": many_regions,
    "presplit": presplit,
    "idle-stores": idle_stores,
    "many-clients": many_clients,
}


def _start(environment: Environment, memory_mib: int = 0, **options: object) -> AbstractContextManager[Cluster]:
    # With 0, each store has the default memory of a server, instead of a share of it.
    return start_cluster(environment, f"memory_mib = {memory_mib}", placements=1, same_session=True, **options)


def _load_few_keys(cluster: Cluster) -> None:
    cluster.prepare(keys=FEW_KEYS, regions=60, load=True, balanced=True)


def _split_and_spread(cluster: Cluster, regions: int) -> float:
    """Splits off nearly empty regions. Returns the seconds until no store exceeds its share by 15 %, or by one."""
    cluster.prepare(keys=max(10_000, regions), regions=regions, load=True)
    start, stores = time.monotonic(), cluster.stores
    # The cluster also has the sentinel region.
    share = (regions + 1) * min(3, len(stores)) / len(stores)
    wait_until(
        lambda: max(store.metric("quorate_store_regions") for store in stores) <= max(1.15 * share, share + 1),
        "the replicas are not spread after ten minutes",
        600,
        interval=2,
    )
    return time.monotonic() - start


def _key_count(gib: float, value_size: int) -> int:
    return math.ceil(gib * GIB / (KEY_BYTES + value_size))


def _load(cluster: Cluster, keys: int, value_size: int) -> None:
    """Writes the keys in order, and prints the rate and the write amplification."""
    store, size = cluster.stores[0], keys * (KEY_BYTES + value_size)
    start, written = time.monotonic(), written_bytes(store.pid)
    cluster.prepare(keys=keys, value_size=value_size, load=True)
    rate, amplification = size / (1 << 20) / (time.monotonic() - start), (written_bytes(store.pid) - written) / size
    print(f"  loaded {size / GIB:.2f} GiB at {rate:.0f} MiB/s, write amplification {amplification:.1f}", flush=True)


def parse(arguments: list[str]) -> argparse.Namespace:
    """Parses the command line. The keyword parameters of a condition are its flags."""
    parser = argparse.ArgumentParser(prog="scripts/conditions.sh", description=__doc__)
    commands = parser.add_subparsers(dest="condition", metavar="CONDITION", required=True)
    for name, condition in CONDITIONS.items():
        command = commands.add_parser(name, help=condition.__doc__, description=condition.__doc__)
        for parameter in list(inspect.signature(condition).parameters.values())[1:]:
            command.add_argument(
                f"--{parameter.name.replace('_', '-')}",
                type=positive(int if parameter.annotation == "int" else float),
                default=parameter.default,
                metavar="N",
                help="default %(default)s",
            )
    return parser.parse_args(arguments)


def measure(environment: Environment, options: argparse.Namespace) -> int:
    use_default_settings()
    flags = vars(options)
    figures = CONDITIONS[flags.pop("condition")](environment, **flags)
    print(*figures, sep="\n")
    return 0 if all(figure.is_met() for figure in figures) else 1
