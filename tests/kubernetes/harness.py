"""Requests to the parent process, which owns the network and the load: see tests/examples/faults/driven.rs."""

import json
import subprocess
import sys
import threading
from pathlib import Path

TIMEOUT = 180
_lock = threading.Lock()


def request(*words: str | int | Path) -> list[str]:
    with _lock:
        print(json.dumps([str(word) for word in words]), flush=True)
        reply: list[str] = json.loads(sys.stdin.readline())
    return reply


def say(text: str) -> None:
    print(text, file=sys.stderr, flush=True)


def require(condition: bool, problem: str) -> None:
    if not condition:
        raise RuntimeError(problem)


def run(*command: str | Path, stdin: str = "") -> str:
    """Returns the output of a command, which must succeed."""
    done = subprocess.run(command, input=stdin, capture_output=True, text=True, timeout=TIMEOUT, check=False)
    if done.returncode != 0:
        raise RuntimeError(f"{command} exited with {done.returncode}: {done.stdout}{done.stderr}")
    return done.stdout


def spawn(log: Path, *command: str | Path) -> "subprocess.Popen[bytes]":
    """Starts a process. In the rehearsal, it ends with the PID namespace at the latest."""
    with log.open("ab") as output:
        return subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=output, stderr=output)
