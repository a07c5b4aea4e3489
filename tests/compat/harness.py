"""Helpers for the programs that scripts/compat.sh runs. It provides a cluster and these variables:

    QUORATE            the program
    QUORATE_CLUSTER    the folder of the cluster
    COMPAT_ENDPOINTS   the addresses of placement, separated by commas
    COMPAT_WORK        a folder for logs and other files

Tests in other languages run `harness.py KEY...`, which calls kill_leader.
"""

import collections
import json
import os
import pathlib
import re
import signal
import subprocess
import sys
import time

# Seconds to wait for a condition. Far longer than anything should take.
TIMEOUT = 120


def step(message):
    print(f"✔ {message}", flush=True)


def fail(message):
    sys.exit(f"✘ {message}")


def same(what, got, wanted):
    if got != wanted:
        fail(f"{what}: got {got!r:.200}, wanted {wanted!r:.200}")


def wait_for(what, condition):
    deadline = time.monotonic() + TIMEOUT
    while not condition():
        if time.monotonic() > deadline:
            fail(f"timed out waiting for {what}")
        time.sleep(0.05)


def run_quorate(*arguments):
    return subprocess.run([os.environ["QUORATE"], *arguments], capture_output=True, text=True, check=False)


def quorate(*arguments):
    """Runs the program and returns its output. Fails if it does."""
    done = run_quorate(*arguments)
    if done.returncode != 0:
        fail(f"quorate {' '.join(arguments)}: {done.stderr.strip()}")
    return done.stdout


def escaped(key):
    """Returns a key as the command line takes it."""
    return "".join(f"\\x{byte:02x}" for byte in key)


def memcomparable(key):
    """Returns the form that a transactional key has in region boundaries."""
    groups = [key[at : at + 8] for at in range(0, len(key) + 1, 8)]
    return b"".join(group.ljust(8, b"\0") + bytes([0xFF - (8 - len(group))]) for group in groups)


def split(*keys):
    quorate("region", "split", "--timeout", str(TIMEOUT), *map(escaped, keys))


def kill_leader(*keys):
    """Makes one store the leader of the regions that hold the keys, and kills it with SIGKILL."""
    stores = json.loads(quorate("store", "list", "-o", "json"))
    victim = max(stores, key=lambda store: store["leaders"])

    def leads(key):
        region = json.loads(quorate("region", "show", "--key", escaped(key), "-o", "json"))
        if region["leader"] == victim["store"]:
            return True
        # Refused while the region has another operator.
        return run_quorate("region", "transfer-leader", region["region"], victim["store"]).returncode == 0

    for key in keys:
        wait_for(f"{victim['store']} to lead {key}", lambda key=key: leads(key))
    kill_store(victim["address"])


def kill_store(address):
    members = pathlib.Path(os.environ["QUORATE_CLUSTER"], "cluster.toml").read_text().split("[[member]]")
    (member,) = (member for member in members if f'\naddress = "{address}"' in member)
    os.kill(int(re.search(r"^pid = (\d+)$", member, re.MULTILINE)[1]), signal.SIGKILL)


def refuse_recurring_warnings(log):
    """Fails if two warnings or errors in the log of a client differ only in numbers."""
    level = re.compile(r'[\[<](WARN|WARNING|ERROR)[\]>]|"level":"(warn|error)"')
    # The Go client logs this whenever a timestamp takes 30 ms, as it does on a loaded machine.
    lines = (line for line in log.splitlines() if level.search(line) and "get timestamp too slow" not in line)
    warnings = collections.Counter(re.sub(r"\d+", "0", line) for line in lines)
    for line, count in warnings.most_common(1):
        if count > 1:
            fail(f"a healthy cluster caused this warning {count} times: {line}")


if __name__ == "__main__":
    kill_leader(*map(bytes.fromhex, sys.argv[1:]))
