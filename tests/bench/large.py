"""Finds what limits large machines, on emulated ones. See scripts/bench.sh."""

from __future__ import annotations

import argparse
import json
import time
from collections.abc import Callable
from typing import Any

from emulation import EmulatedNodes, Measurement, cpu_quotas, start_emulated
from environment import Environment, say, to_arguments, use_default_settings, wait_until
from options import ScriptParser


def cold_reads(environment: Environment, options: argparse.Namespace) -> None:
    """Gets of data that exceeds the cache, with the defaults and with limits that cannot bind."""
    small_cache = to_arguments(memory_mib=32_768, engine_block_cache_mib=8, engine_memtable_mib=8)
    raised = to_arguments(limits_concurrent_disk_reads=1_024, limits_answer_bytes=4 << 30)
    data = {"keys": options.keys or 200_000, "value_size": 512}
    load = {"workload": "get", "clients": options.clients or 256, **data}
    rates = []
    for label, limits in (("default limits", []), ("raised limits", raised)):
        with start_emulated(environment, options.node_count or 1, options.cores, small_cache + limits) as nodes:
            nodes.command("bench", prepare=True, load=True, **data)
            nodes.measure(ops=3_000, **load)
            nodes.clock.slow_down(options.slowdown or 100, sync_us=options.sync_us, read_us=options.read_us)
            nodes.measure(ops=600, seed=2, **load)
            measured = nodes.measure(seconds=0.15, seed=3, **load)
        _print_rate(f"uncached gets, {label}", measured)
        rates.append(measured.per_second)
    print(f"the defaults serve {rates[0] / rates[1]:.2f} of the gets that raised limits do")


def timestamps(environment: Environment, options: argparse.Namespace) -> None:
    """Transactions of many clients with one in flight each, so that none can batch its timestamps."""
    clients = options.clients or 300
    data = {"target": "transactions", "keys": options.keys or 2_000}
    with start_emulated(environment, options.node_count or 3, options.cores, ["--memory-mib=2048"]) as nodes:
        nodes.command("bench", prepare=True, load=True, **data)
        nodes.clock.slow_down(options.slowdown or 15, sync_us=options.sync_us)
        measured = nodes.measure(workload="get", clients=clients, connections=clients, ops=60_000, **data)
    _, micros = measured.busiest("placement")
    print(
        f"placement's busiest thread takes {micros:.1f} µs for each transaction of {clients} clients, which allows "
        f"{1e6 / micros:,.0f} a second"
    )


def ceiling(environment: Environment, options: argparse.Namespace) -> None:
    """Puts through etcd's API with ample CPU, and with more keys than a gateway remembers."""
    count = options.node_count or 3
    keys = options.keys or 40_000
    flags = to_arguments(memory_mib=2_048, etcd_memory_mib=256, etcd_fine_revisions=options.fine_revisions or None)
    with start_emulated(environment, count, options.cores, flags, gateways=True) as nodes:
        nodes.await_command("bench", workload="put", keys=1, clients=count, ops=4 * count, warm_up=0, **nodes.gateways)
        split = {"target": "transactions", "prefix": "__etcd/k/key", "keys": keys, "regions": 4 * count}
        nodes.command("bench", prepare=True, balanced=True, **split)
        nodes.clock.slow_down(20)
        nodes.command("bench", prepare=True, load=True, keys=keys, **nodes.gateways)
        nodes.clock.slow_down(options.slowdown or 200, sync_us=options.sync_us)
        load = {"keys": keys, "clients": options.clients or 900, **nodes.gateways}
        # Placement lends 50 ms of timestamps before it makes writers wait.
        nodes.measure(workload="put", seconds=0.15, **load)
        for label, workload in (("existing keys", "put"), ("new keys", "create")):
            _print_rate(f"puts of {label}", nodes.measure(workload=workload, seconds=0.25, seed=2, **load))


def copy_impact(environment: Environment, options: argparse.Namespace) -> None:
    """The p99 of writes while all regions grow from three to five replicas, with a CPU quota for each node."""
    count = max(options.node_count or 5, 5)
    data = {"keys": options.keys or 50_000, "value_size": 1_024}
    load = {"workload": "put", "rate": 1_000, "clients": options.clients or 64, **data}
    reports: list[dict[str, Any]] = []
    with start_emulated(environment, count, options.cores, ["--memory-mib=4096"]) as nodes:
        nodes.command("bench", prepare=True, regions=24, load=True, balanced=True, **data)
        # All quotas together then fit on two real cores.
        nodes.clock.slow_down(options.slowdown or count * options.cores // 2, sync_us=options.sync_us)
        with cpu_quotas(nodes, options.cores):
            usual = nodes.measure(seconds=1, **load).report["latency_us"]["p99"]
            with nodes.measure_meanwhile(reports, seconds=2, **load):
                began = time.monotonic()
                nodes.command("settings", "set", "replicas=5")
                wait_until(lambda: _has_five_replicas(nodes), "the regions do not grow", seconds=3_600, interval=2)
                seconds = (time.monotonic() - began) / nodes.clock.factor
    growing = reports[0]["latency_us"]["p99"]
    print(
        f"the regions gain their replicas in {seconds:.1f} s; in the first 2 s, the p99 of writes is "
        f"{growing / usual:.2f} times the usual {usual / 1000:.2f} ms"
    )


PARTS: dict[str, Callable[[Environment, argparse.Namespace], None]] = {
    "cold-reads": cold_reads,
    "timestamps": timestamps,
    "ceiling": ceiling,
    "copy-impact": copy_impact,
}


def is_requested(arguments: list[str]) -> bool:
    """Returns whether the arguments of scripts/bench.sh name one of these parts."""
    parser = argparse.ArgumentParser(add_help=False, allow_abbrev=False)
    parser.add_argument("--parts", nargs="?", default="", const="")
    return any(part in PARTS for part in parser.parse_known_args(arguments)[0].parts.split())


def parse(arguments: list[str]) -> argparse.Namespace:
    parser = ScriptParser(
        "scripts/bench.sh", cores=32, node_count=None, clients=None, keys=None, slowdown=None, sync_us=300, read_us=1000
    )
    parser.add_argument("--parts", type=str.split)
    parser.add_argument("--fine-revisions", action="store_true")
    options = parser.parse_args(arguments)
    for part in set(options.parts) - set(PARTS):
        parser.error(f"part {part} is unknown, or cannot run on emulated machines")
    if options.cores > 1_024 or (options.node_count or 0) > 250 or (options.slowdown or 0) > 1_000:
        parser.error("there can be at most 1024 cores and 250 nodes, and a slowdown of at most 1000")
    return options


def measure(environment: Environment, options: argparse.Namespace) -> None:
    use_default_settings()
    for part in options.parts:
        say(f"{part}: emulating machines with {options.cores} cores")
        PARTS[part](environment, options)


def _print_rate(label: str, measured: Measurement) -> None:
    """A slowed clock hides the limit of a single thread, so the rate is printed with the busiest one's load."""
    name, micros = measured.busiest()
    load = micros * measured.per_second / 1e6
    caveat = f", so a real machine would reach only {1e6 / micros:,.0f}" if load > 1 else ""
    print(f"{label}: {measured.per_second:,.0f} a second; the busiest thread ({name}) is {load:.0%} busy{caveat}")


def _has_five_replicas(nodes: EmulatedNodes) -> bool:
    regions = json.loads(nodes.command("region", "list", output="json"))
    operators = json.loads(nodes.command("operator", "list", output="json"))
    return all(len(region["replicas"]) == 5 for region in regions) and not operators
