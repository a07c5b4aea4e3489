"""Faults, and child interpreters."""

import json
import os
import re
import signal
import subprocess
import sys
import textwrap
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

from quorate.testing import Cluster

ROOT = Path(__file__).resolve().parents[3]
TIMEOUT = 60


def wait_until(condition: Callable[[], object]) -> None:
    end = time.monotonic() + TIMEOUT
    while not condition():
        assert time.monotonic() < end, "the condition did not become true"
        time.sleep(0.01)


def leader_pid(cluster: Cluster) -> int:
    """Returns the process of the store that leads the first region."""
    leader = json.loads(cluster.run("region", "list", "--output=json"))[0]["leader"]
    stores = json.loads(cluster.run("store", "list", "--output=json"))
    (address,) = (store["address"] for store in stores if store["store"] == leader)
    return _pid_at(cluster, address)


def placement_pid(cluster: Cluster) -> int:
    return _pid_at(cluster, cluster.placement)


def _pid_at(cluster: Cluster, address: str) -> int:
    members = (cluster.directory / "cluster.toml").read_text()
    return int(re.findall(rf'"{address}".*?pid = (\d+)', members, re.DOTALL)[0])


@contextmanager
def frozen(pid: int) -> Iterator[None]:
    os.kill(pid, signal.SIGSTOP)
    try:
        wait_until(lambda: b"T" in subprocess.check_output(["ps", "-o", "stat=", "-p", str(pid)]))
        yield
    finally:
        os.kill(pid, signal.SIGCONT)


def run_python(code: str, status: int = 0) -> str:
    """Runs a program that must end with `status` and without any message, and returns its output."""
    command = [sys.executable, "-X", "faulthandler", "-W", "ignore::DeprecationWarning", "-c", code]
    done = subprocess.run(command, capture_output=True, text=True, timeout=TIMEOUT, check=False)
    assert (done.returncode, done.stderr) == (status, ""), f"status {done.returncode}:\n{done.stderr}"
    return done.stdout


def run_connected(cluster: Cluster, code: str, status: int = 0) -> str:
    """Like `run_python`, with `ADDRESS` and a client `db`."""
    imports = "import asyncio, atexit, os, signal, sys, threading, quorate"
    start = f"{imports}\nADDRESS = {cluster.placement!r}\ndb = quorate.connect(ADDRESS)\n"
    return run_python(start + textwrap.dedent(code), status)
