"""Compares Quorate with etcd, with another release, or with and without a feature. See scripts/bench.sh."""

from __future__ import annotations

import argparse
import json
import math
import sys
import time
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path
from signal import SIGSTOP
from statistics import median

import overload
from cluster import Cluster, start_cluster
from environment import ROOT, Environment, run, say, signal_all, wait_until
from etcd import Etcd, split_etcd_keys, start_gateways
from nodes import start_nodes
from options import ScriptParser
from rounds import Rounds

REGIONS = 100
# The methods of `Comparison` that run by default, in order. Each yields its part of the final report.
PARTS = ["raw", "transactions", "transfers", "cas", "ids", "watchers", "feed", "expiry", "versions", "gateway"]
# The parts that compare with etcd.
ETCD_PARTS = ["raw", "transactions", "transfers", "gateway"]
# The generator's flags for each workload of the part gateway. All use the same keys, and so run in this order:
# lists come before old versions and new keys accumulate, and puts without a lease before keys have one.
GATEWAY_WORKLOADS: dict[str, dict[str, object]] = {
    "page": {},
    "count": {},
    "put": {},
    "cas": {},
    "get": {},
    "hot-key": {"workload": "put", "keys": 1},
    "watch": {"workload": "put"},
    "lease": {"workload": "put", "lease": True},
    "create": {"lease": True},
}
# These have a single client, and are also compared by the servers' CPU time.
LIST_WORKLOADS = ("page", "count")


def parse(arguments: list[str]) -> argparse.Namespace:
    parser = ScriptParser(
        "scripts/bench.sh",
        rounds=3,
        seconds=10.0,
        keys=100_000,
        value_size=None,
        disk_mib=4.0,
        slice_ms=None,
        sync_ms=None,
        gateways=3,
        gateway_regions=10,
    )
    for flag in ("--parts", "--clients", "--workloads"):
        parser.add_argument(flag, type=str.split)
    for flag in ("--against", "--etcd", "--plot"):
        parser.add_argument(flag, type=lambda path: Path(path).resolve())
    parser.add_argument("--regions", type=int, default=REGIONS)
    parser.add_argument("--nodes", action="store_true")
    parser.add_argument("--csv", type=ROOT.joinpath)
    aliases = {"--quick": ["--rounds=1", "--seconds=3"]}
    options = parser.parse_args([word for argument in arguments for word in aliases.get(argument, [argument])])
    allowed = ["tls"] if options.parts == ["tls"] else ["raw"] if options.against else PARTS
    options.overloads = bool(options.parts) and set(options.parts) <= set(overload.PARTS)
    if options.overloads:
        allowed = overload.PARTS
    if options.nodes:
        if options.against or allowed != PARTS or options.gateways != 3:
            parser.error("--nodes excludes --against, --gateways, and the parts that must run alone")
        allowed = ETCD_PARTS
    options.clients = options.clients or (overload.WRITERS if options.overloads else ["1", "64", "256"])
    options.value_size = options.value_size or (overload.VALUE_SIZE if options.overloads else 256)
    options.other = "tls" if allowed == ["tls"] else "other" if options.against else "etcd"
    for part in set(options.parts or ()) - set(allowed):
        parser.error(f"part {part} is unknown, cannot run against {options.other} or on --nodes, or must run alone")
    options.parts = [part for part in allowed if part in (options.parts or allowed)]
    order = {name: index for index, name in enumerate(GATEWAY_WORKLOADS)}
    options.gateway_workloads = sorted(options.workloads or order, key=lambda name: order.get(name, order["watch"]))
    options.workloads = options.workloads or ["put", "get"]
    for is_invalid, message in (
        (options.slice_ms and not 10 <= options.slice_ms <= 999, "--slice-ms takes a number from 10 to 999"),
        (not 100 <= options.keys < 10**12, "--keys takes a number from 100"),
        (not 1 <= options.regions <= options.keys, "--regions takes a number from 1 to that of --keys"),
        (options.gateway_regions > options.keys, "--gateway-regions takes a number from 1 to that of --keys"),
        (options.value_size >= 10**7, "--value-size takes a number of bytes"),
        (options.sync_ms and options.sync_ms > 9999, "--sync-ms takes a number from 1 to 9999"),
        (options.slice_ms and options.sync_ms, "--sync-ms excludes --slice-ms: delays would pass during pauses"),
        (options.slice_ms and options.plot, "--plot excludes --slice-ms, which measures no latency"),
        (options.plot and not {"raw", "overload"} & set(options.parts), "--plot needs the part raw or overload"),
        (not all(it.isdecimal() and int(it) > 0 for it in options.clients), "--clients takes numbers from 1"),
        (
            options.overloads and (options.slice_ms or options.sync_ms or options.csv),
            "the parts overload and neighbour exclude --slice-ms, --sync-ms and --csv",
        ),
    ):
        if is_invalid:
            parser.error(message)
    return options


def measure(environment: Environment, options: argparse.Namespace) -> None:
    if options.overloads:
        overload.measure(environment, options)
        return
    needs_etcd = options.other == "etcd" and set(ETCD_PARTS) & set(options.parts)
    etcd = Etcd(options.etcd) if needs_etcd else None
    if options.against:
        run(options.against, "--version")
    delay_file = environment.work / "sync-ms"
    launcher = [environment.slow_sync, delay_file] if options.sync_ms else []
    data = {"keys": options.keys, "value_size": options.value_size}
    rounds = Rounds(options.rounds, options.seconds, options.slice_ms)
    with ExitStack() as cleanup:

        def start(name: str, description: str, **flags: object) -> Cluster:
            cluster: Cluster = cleanup.enter_context(
                start_nodes(environment, launcher)
                if options.nodes
                else start_cluster(environment, launcher=launcher, verbose=True, same_session=True, **flags)
            )
            say(f"loading {description}")
            cluster.prepare(regions=options.regions, load=True, balanced=True, verbose=True, **data)
            rounds.systems[name] = cluster.load(**data)
            return cluster

        ours = start(
            "quorate",
            f"{options.keys} keys of 16 B with values of {options.value_size} B into {options.regions} regions",
        )
        signal_all(ours.pids, SIGSTOP)
        if options.other == "tls":
            secure = start("tls", "the same keys into a cluster with TLS", tls=True)
            certs = secure.directory / "certs"
            # Measure without the admin role, which skips the key checks.
            secure.command("cert", "client", "bench", "--dir", certs)
            secure.command("role", "grant", "admin=admin", "bench=monitor", "bench=write:key")
            rounds.systems["tls"] = secure.load(tls_cert=certs / "bench.crt", tls_key=certs / "bench.key", **data)
        elif options.against:
            start("other", f"the same keys into the cluster of {options.against}", program=options.against)
        elif etcd:
            load = cleanup.enter_context(etcd.start(environment, launcher)).with_flags(**data)
            load.wait_for_writes("etcd")
            say(f"loading the same keys into {etcd.label}")
            load.prepare(load=True, verbose=True)
            rounds.systems |= {"etcd": load, "etcd-transactions": load.with_flags(target="etcd-transactions")}
        delay_file.write_text(f"{options.sync_ms or 0}\n")
        comparison = Comparison(options, ours, rounds)
        print(*(text for part in options.parts for text in getattr(comparison, part)()), sep="\n")
    if options.csv:
        rounds.write_csv(options.csv)
    if options.plot:
        rounds.write_csv(runs := environment.work / "runs.csv")
        labels = "quorate=Quorate", f"{options.other}={etcd.label if etcd else options.against}"
        options.plot.write_text(run(sys.executable, ROOT / "tests/bench/plot.py", runs, *labels))


class Comparison:
    """The parts of the benchmark, on a loaded cluster."""

    def __init__(self, options: argparse.Namespace, cluster: Cluster, rounds: Rounds) -> None:
        self.options, self.cluster, self.rounds, self.systems = options, cluster, rounds, rounds.systems
        variants = {
            **{name: {} for name in ("plain", "raw", "puts", "with-ids")},
            "snapshots": {"target": "snapshots"},
            "transactions": {"target": "transactions"},
            # This is reported under the put workload that it is compared with.
            "swaps": {"workload": "cas"},
            "without-ids": {"no_operation_ids": True},
            # Each uses separate keys, because a region keeps recording changes after a watch has ended.
            "unwatched": {"prefix": "wa0"},
            "key-watchers": {"prefix": "wa1", "watchers": 1000, "watch": "key"},
            "share-watchers": {"prefix": "wa2", "watchers": 1000, "watch": "share"},
            "without-feed": {"target": "transactions", "prefix": "fe0"},
            "with-feed": {"target": "transactions", "prefix": "fe1", "watchers": 1, "watch": "all"},
            "never-expired": {"prefix": "ex0", "keys": options.keys // 10},
            "collected": {"prefix": "ex1", "keys": options.keys // 10},
        }
        self.systems |= {name: self.systems["quorate"].with_flags(**flags) for name, flags in variants.items()}

    def raw(self) -> Iterator[str]:
        other = self.options.other
        names = {workload: [other, "quorate"] for workload in self.options.workloads}
        # Keep the comparison fair if the other binary predates operation ids.
        if self.options.against and "put" in names:
            names["put"].append("without-ids")
        self.rounds.measure(
            *((workload, count, names[workload]) for workload in names for count in self.options.clients)
        )
        yield self.rounds.ratios("quorate", other)
        if "without-ids" in names.get("put", ()):
            yield self.rounds.ratios("without-ids", other)

    def tls(self) -> Iterator[str]:
        self.rounds.measure(*((workload, 64, ["plain", "tls"]) for workload in self.options.workloads))
        yield self.rounds.ratios("tls", "plain")

    def transactions(self) -> Iterator[str]:
        self._begin("loading the same keys with transactions, into separate regions")
        self._load("transactions", regions=self.options.regions, balanced=True)
        both = ["transactions", "etcd-transactions"]
        self.rounds.measure(("put", 64, ["raw", *both]), ("get", 64, ["raw", "snapshots", *both]))
        yield self.rounds.ratios("snapshots", "raw")
        yield self.rounds.ratios("transactions", "raw")
        yield self.rounds.ratios(*both)

    def transfers(self) -> Iterator[str]:
        self._begin("transfers; the workload is named ACCOUNTS/REGIONS, and +2 reads two more accounts")
        modes, wide = ["optimistic", "pessimistic", "lock-each", "serializable"], ["optimistic+2", "serializable+2"]
        for number, (accounts, regions) in enumerate([(10, 1), (10_000, 1), (10_000, 10)]):
            flags = {"workload": "transfer", "keys": accounts, "prefix": f"tr{number}"}
            ours = self.systems["transactions"].with_flags(**flags)
            self.rounds.run_alone("quorate")
            ours.wait_for_writes("quorate")
            ours.prepare(regions=regions)
            self.systems["etcd-transfers"] = self.systems["etcd"].with_flags(**flags)
            for mode in modes:
                self.systems[mode] = ours.with_flags(mode=mode)
                self.systems[f"{mode}+2"] = ours.with_flags(mode=mode, extra_reads=2)
            names = [*wide, *modes, "etcd-transfers"] if regions == 1 else wide
            # With time slices, backoff delays would pass during the pauses.
            self.rounds.measure((f"{accounts}/{regions}", 64, names), may_slice=False)
        yield from (self.rounds.ratios(mode, "etcd-transfers") for mode in modes)
        yield self.rounds.ratios("serializable+2", "optimistic+2")

    def cas(self) -> Iterator[str]:
        # Compare-and-swap fails if another generator writes the same keys.
        self.rounds.measure(("put", 64, ["puts", "swaps"]), may_slice=False)
        yield self.rounds.ratios("swaps", "puts")

    def ids(self) -> Iterator[str]:
        self.rounds.measure(("put", 64, ["without-ids", "with-ids"]))
        yield self.rounds.ratios("with-ids", "without-ids")

    def watchers(self) -> Iterator[str]:
        names = ["key-watchers", "unwatched", "share-watchers"]
        self._begin("loading the same keys into three more regions")
        self.cluster.command("region", "split", "wa0", "wa1", "wa2", "wa3")
        self._load(*names)
        self.rounds.measure(("put", 1, names), ("put", 64, names))
        yield self.rounds.ratios("key-watchers", "unwatched")
        yield self.rounds.ratios("share-watchers", "unwatched")

    def feed(self) -> Iterator[str]:
        self._begin(f"loading the same keys with transactions, into {2 * REGIONS} more regions")
        self._load("without-feed", "with-feed", regions=REGIONS, balanced=True)
        self.rounds.measure(("put", 64, ["without-feed", "with-feed"]))
        yield self.rounds.ratios("with-feed", "without-feed")
        paced = self.systems["with-feed"].with_flags(keys=self.options.keys // 20, workload="put", rate=1000)
        latency = paced.measure(seconds=self.options.seconds).report["delivery_latency_us"]
        figures = "  ".join(f"{name} {latency[name]}" for name in ("mean", "p50", "p90", "p99", "p999", "max"))
        yield f"µs from the start of a transaction to its event, at 1,000/s in 5 of {REGIONS} regions: {figures}"

    def expiry(self) -> Iterator[str]:
        keys = self.options.keys // 10
        self._begin(f"loading {keys} keys into two more regions; in one of them, nine expiring keys follow each key")
        self.cluster.command("region", "split", "ex0", "ex1", "ex2")
        self._load("never-expired")
        self._load("collected", expiring=9)
        wait_until(
            lambda: any(store.metric("quorate_store_expired_keys_total") >= 9 * keys for store in self.cluster.stores),
            "no replica collected all expired keys",
            seconds=300,
        )
        self.rounds.measure(("scan", 16, ["never-expired", "collected"]))
        yield self.rounds.ratios("collected", "never-expired")

    def versions(self) -> Iterator[str]:
        keys, versions = 5000, 100
        self._begin(f"writing {keys} keys {versions} times")
        self._load("transactions", keys=keys, versions=versions)
        written_ms = time.time() * 1000
        scans = self.systems["transactions"].with_flags(keys=keys, workload="scan", clients=16, warm_up=1)
        before = scans.measure(seconds=self.options.seconds).per_second
        self.cluster.command("settings", "set", "gc.retention_ms=5000")
        wait_until(
            lambda: self._collected_ms() > written_ms,
            "GC has not removed the old versions",
            seconds=300,
        )
        self.cluster.command("settings", "set", "gc.retention_ms=3600000")
        after = scans.measure(seconds=self.options.seconds).per_second
        yield f"scans of 100 keys, with {versions} versions each: {before}/s; after GC: {after}/s"

    def gateway(self) -> Iterator[str]:
        self.rounds.run_alone("quorate")
        say("loading the same keys through etcd's API")
        workloads = self.options.gateway_workloads
        with start_gateways(self.cluster, self.options.gateways) as (ours, _):
            ours = ours.with_flags(keys=self.options.keys, value_size=self.options.value_size)
            ours.prepare(load=True, verbose=True)
            if self.options.gateway_regions > 1:
                split_etcd_keys(self.cluster, self.options.keys, self.options.gateway_regions)
            # Each client gets a connection of its own.
            loads = {
                "gateway": ours.with_flags(connections=math.ceil(64 / self.options.gateways)),
                "etcd-members": self.systems["etcd"].with_flags(connections=math.ceil(64 / 3)),
            }
            latencies: list[str] = []
            for workload in workloads:
                flags = GATEWAY_WORKLOADS.get(workload, {})
                self.systems |= {name: load.with_flags(**flags) for name, load in loads.items()}
                if workload == "watch":
                    latencies += self._event_latencies(list(loads))
                    continue
                # With time slices, the feeds' intervals and backoff delays would pass during the pauses.
                self.rounds.measure((workload, 1 if workload in LIST_WORKLOADS else 64, list(loads)), may_slice=False)
            yield self.rounds.ratios(*loads)
            if lists := [it for it in workloads if it in LIST_WORKLOADS]:
                yield self.rounds.cpu_ratios(*loads, lists)
            yield from latencies
        del self.systems["gateway"]

    def _event_latencies(self, names: list[str]) -> Iterator[str]:
        watchers = min(10_000, self.options.keys)
        for rate in (1000, None):
            for name, runs in self.rounds.repeat(names, watchers=watchers, rate=rate).items():
                p50, p99 = ([run.delivery_ms(it) for run in runs] for it in ("p50", "p99"))
                yield (
                    f"{name:<12} {watchers} watchers, {median(run.per_second for run in runs):6.0f} puts/s, ms from"
                    f" write to event: p50 {median(p50):.1f}  p99 {median(p99):.1f} ({min(p99):.1f} to {max(p99):.1f})"
                )

    def _collected_ms(self) -> int:
        collection = json.loads(self.cluster.command("status", "-o", "json"))["collection"]
        return collection["collected_ms"] if collection else 0

    def _begin(self, message: str) -> None:
        self.rounds.run_alone("quorate")
        self.systems["transactions"].wait_for_writes("quorate")
        # These parts compare single regions, which must stay whole.
        self.cluster.command("settings", "set", "hot.split_load=0")
        say(message)

    def _load(self, *names: str, **flags: object) -> None:
        for name in names:
            self.systems[name].prepare(load=True, verbose=True, **flags)
