"""Runs the Python example of the change feed, and kills the store that serves it."""

import json
import os
import pathlib
import signal
import subprocess
import sys

from harness import TIMEOUT, fail, kill_store, quorate, same, step

ROOT = pathlib.Path(__file__).resolve().parents[2]
ENVIRONMENT = {**os.environ, "PYTHONPATH": str(ROOT / "proto/proto")}
STORES = [store["address"] for store in json.loads(quorate("store", "list", "-o", "json"))]
EXAMPLE = [sys.executable, ROOT / "client/examples/change_feed.py", *STORES]

signal.signal(signal.SIGALRM, lambda *_: fail("the example printed nothing in time"))
signal.alarm(TIMEOUT)

start = json.loads(quorate("kv", "checksum", "--txn", "-o", "json"))["snapshot"]
quorate("kv", "put", "--txn", "feed/1", "one")
arguments = ["--start", "feed/", "--end", "feed0", "--after", start]
example = subprocess.Popen([*EXAMPLE, *arguments], env=ENVIRONMENT, stdout=subprocess.PIPE, text=True)


def expect(changes):
    same("the next commit", example.stdout.readline().strip().partition(" ")[2], str(changes))


try:
    expect({b"feed/1": b"one"})
    quorate("kv", "put", "--txn", "other", "unwatched")
    quorate("kv", "put", "--txn", "feed/2", "")
    expect({b"feed/2": b""})
    kill_store(STORES[0])
    quorate("kv", "delete-range", "--txn", "--prefix", "feed/", "--yes")
    expect({b"feed/1": None, b"feed/2": None})
finally:
    example.kill()
step("the example resumes on another store")

refused = subprocess.run([*EXAMPLE, "--after", str(2**63)], env=ENVIRONMENT, capture_output=True, check=False)
same("a future timestamp", (refused.returncode, b"INVALID_ARGUMENT" in refused.stderr), (1, True))
step("a permanent error ends it")
