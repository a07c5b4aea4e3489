"""go-ycsb's workloads A to F, raw and transactional. See scripts/compat.sh.

go-ycsb exits with 0 after failed operations, so this reads its output. It verifies the values that it
reads (`dataintegrity`) but accepts a missing row, so this counts the rows.

Arguments: the program `go-ycsb`, the folder of its workloads.
"""

import os
import pathlib
import re
import subprocess
import sys

from harness import TIMEOUT, fail, kill_leader, memcomparable, refuse_recurring_warnings, same, split, step, wait_for

PROGRAM, WORKLOADS = sys.argv[1:]
RECORDS, OPERATIONS = 6000, 1200
# The operations that each workload must report.
EXPECTED = {
    "a": {"READ", "UPDATE"},
    "b": {"READ", "UPDATE"},
    "c": {"READ"},
    "d": {"READ", "INSERT"},
    "e": {"SCAN", "INSERT"},
    "f": {"READ", "UPDATE", "READ_MODIFY_WRITE"},
}


def command_line(command, mode, **properties):
    """Each mode, `raw` or `txn`, uses the table of that name."""
    properties |= {
        # One address, because the command `shell` splits properties at commas.
        "tikv.pd": os.environ["COMPAT_ENDPOINTS"].split(",")[0],
        "tikv.type": mode,
        "tikv.conncount": 4,
        "table": mode,
        "recordcount": RECORDS,
        "maxscanlength": 100,
        "dataintegrity": "true",
        "silence": "false",
        "debug.pprof": "127.0.0.1:0",
    }
    return [PROGRAM, command, "tikv", *(f"--prop={name}={value}" for name, value in properties.items())]


class Run:
    """One go-ycsb process that loads or runs a workload."""

    def __init__(self, command, mode, workload, operations=OPERATIONS, target=0):
        self.name, self.mode = f"{command} {mode} {workload}", mode
        self.log = pathlib.Path(os.environ["COMPAT_WORK"], f"{command}-{mode}-{workload}.log")
        arguments = command_line(command, mode, operationcount=operations, target=target)
        arguments += ["-P", f"{WORKLOADS}/workload{workload}", "--threads", "8", "--interval", "1"]
        with self.log.open("w") as log:
            self.process = subprocess.Popen(arguments, stdout=log, stderr=log)

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self.process.kill()
        self.process.wait()

    def counts(self):
        """Returns the latest count of each operation."""
        found = re.findall(r"^(\w+) +- Takes.*? Count: (\d+),", self.log.read_text(errors="replace"), re.MULTILINE)
        return {operation: int(count) for operation, count in found}

    def progress(self):
        """Waits for 200 more successful updates."""
        goal = self.counts().get("UPDATE", 0) + 200
        wait_for(self.name, lambda: self.counts().get("UPDATE", 0) >= goal or self.process.poll() is not None)
        if self.process.poll() is not None:
            fail(f"{self.name} ended early:\n{self.log.read_text(errors='replace')[-2000:]}")

    def finish(self, expected, tolerated="(?!)"):
        """Waits for the end and returns the log. Fails on errors other than conflicts and `tolerated`."""
        status = self.process.wait(5 * TIMEOUT)
        log = self.log.read_text(errors="replace")
        if status != 0 or "Run finished" not in log or not expected <= self.counts().keys():
            fail(f"{self.name} ended with {status} and {self.counts()}:\n{log[-2000:]}")
        for error in re.findall(r"^operation err: (.*)", log, re.MULTILINE):
            # The driver does not retry a transaction that lost a write conflict.
            if not (self.mode == "txn" and "write conflict" in error) and not re.search(tolerated, error):
                fail(f"{self.name}: {error}")
        return log


def stored(mode, suffix):
    key = f"{mode}:user{suffix}".encode()
    return memcomparable(key) if mode == "txn" else key


def rows(mode):
    """Counts the rows by one scan in go-ycsb's shell."""
    shell, scan = command_line("shell", mode), "scan user 10000 field0\n"
    done = subprocess.run(shell, input=scan, capture_output=True, text=True, timeout=TIMEOUT, check=True)
    return len(re.findall(r"^Record \d+$", done.stdout, re.MULTILINE))


for mode in ("raw", "txn"):
    with Run("load", mode, "a") as run:
        run.finish({"INSERT"})
    same("rows after the load", rows(mode), RECORDS)
    split(stored(mode, ""), stored(mode, 5))
    for workload, expected in EXPECTED.items():
        with Run("run", mode, workload) as run:
            refuse_recurring_warnings(run.finish(expected))
            step(f"{mode}, workload {workload.upper()}: {run.counts()}")

before = {mode: rows(mode) for mode in ("raw", "txn")}
same("workloads D and E added rows", min(before.values()) > RECORDS, True)
with Run("run", "raw", "a", 10**9, 400) as raw, Run("run", "txn", "a", 10**9, 400) as txn:
    for fault in (
        lambda: split(*(stored(mode, digit) for mode in before for digit in (2, 7))),
        lambda: kill_leader(*(stored(mode, digit) for mode in before for digit in (3, 8))),
        lambda: None,
    ):
        raw.progress()
        txn.progress()
        fault()
    for run in (raw, txn):
        run.process.terminate()
        # SIGTERM cancels the operations in flight, and a commit may have lost its response to the kill.
        run.finish(EXPECTED["a"], tolerated="context canceled|execution result undetermined")
same("rows after the kill", {mode: rows(mode) for mode in before}, before)
step("workload A, raw and transactional, while regions split and a store was killed; no row is lost")
