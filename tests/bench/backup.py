"""Measures the effect of a backup on writers, and the speed of a restore. See scripts/backup-impact.sh."""

from __future__ import annotations

import argparse
import json
import shutil
import time
from contextlib import AbstractContextManager
from signal import SIGCONT, SIGSTOP
from statistics import median_high as median

from cluster import Cluster, start_cluster
from environment import Environment, output_of, run, spawn, to_arguments
from options import ScriptParser

MIB = 1 << 20


def parse(arguments: list[str]) -> argparse.Namespace:
    defaults = {"mib": 1024, "rounds": 3, "slices": 1, "rate": 500, "mib_per_sec": 32, "value_size": 1008}
    parser = ScriptParser("scripts/backup-impact.sh", cpu_percent=None, port=None, **defaults)
    parser.add_argument("--replicas", type=int, choices=(1, 3), default=3)
    return parser.parse_args(arguments)


def measure(environment: Environment, options: argparse.Namespace) -> None:
    with _start(environment, options, options.replicas) as cluster:
        keys = options.mib * MIB // (options.value_size + 16)
        cluster.prepare(keys=keys, value_size=options.value_size, regions=options.mib // 48 + 1, load=True, timeout=60)
        _back_up(cluster, options)
    for stores in sorted({1, options.replicas}):
        share = median(_restore(environment, options, stores) for _ in range(options.rounds))
        print(f"restore into {stores}, median: {share:.2f} of the disk's speed")


def _start(environment: Environment, options: argparse.Namespace, stores: int) -> AbstractContextManager[Cluster]:
    ports = {"placement_port": options.port, "store_port": options.port + 50} if options.port else {}
    return start_cluster(environment, placements=1, stores=stores, **ports)


def _back_up(cluster: Cluster, options: argparse.Namespace) -> None:
    """Runs all rounds, and keeps the last backup."""
    backups, ratios = cluster.environment.work / "backups", []
    limits = to_arguments(mib_per_sec=options.mib_per_sec, cpu_percent=options.cpu_percent)
    # Size the windows so that all of them fit within the backup.
    window = options.mib / options.mib_per_sec / options.slices
    writers = cluster.load(reads=0, prefix="writer", keys=1000, rate=options.rate, warm_up=0, seconds=window)

    def p99() -> int:
        return writers.measure().report["latency_us"]["p99"]

    # Let the load's compactions finish; they would inflate the first round's baseline.
    for _ in range(options.slices):
        p99()
    for number in range(1, options.rounds + 1):
        shutil.rmtree(backups, ignore_errors=True)
        run("sync", "-f", backups.parent)
        without = [p99()]
        with spawn(*cluster.client, "backup", "create", backups, *limits, stderr=None) as backup:
            during = [p99()]
            # Starting the writers takes time too, so the backup may finish before the last window.
            while len(during) < options.slices and backup.poll() is None:
                backup.send_signal(SIGSTOP)
                without.append(p99())
                backup.send_signal(SIGCONT)
                during.append(p99())
            # Sample the progress now, because the backup speeds up without writers.
            listed = json.loads(cluster.command("backup", "list", backups, "-o", "json"))
            output_of(backup)
        pace = (listed[0]["bytes"] / MIB if listed else options.mib) / (window * len(during))
        windows = f" ({len(during)} windows each)" if options.slices > 1 else ""
        ratios.append(median(during) / median(without))
        print(
            f"round {number}: p99 {median(without)} µs without, {median(during)} µs during a backup"
            f" at about {pace:.2f} MiB/s{windows}: {ratios[-1]:.2f} times"
        )
    print(f"writers' p99, median: {median(ratios):.2f} times")


def _restore(environment: Environment, options: argparse.Namespace, stores: int) -> float:
    """Restores into a new cluster. Returns the share of the disk's speed that all replicas reach together."""
    work = environment.work
    run("sync", "-f", work)
    start = time.monotonic()
    run("dd", "if=/dev/zero", f"of={work / 'disk'}", "bs=1M", f"count={options.mib}", "conv=fdatasync")
    disk = options.mib / (time.monotonic() - start)
    (work / "disk").unlink()
    run("sync", "-f", work)
    with _start(environment, options, stores) as cluster:
        restored = json.loads(cluster.command("backup", "restore", work / "backups", "latest", "-o", "json"))
    speed = restored["bytes"] / MIB / restored["seconds"]
    share = stores * speed / disk
    print(
        f"restore into {stores}: {speed:.2f} MiB/s; disk: {disk:.2f} MiB/s;"
        f" all replicas together, {share:.2f} of the disk's speed"
    )
    return share
