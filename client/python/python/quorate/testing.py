"""A temporary cluster for an application's tests."""

from __future__ import annotations

import os
import random
import shutil
import socket
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from pathlib import Path

from ._blocking import Client, connect
from ._types import Tls

__all__ = ["Cluster", "ephemeral_cluster"]

_PORT_STEP = 10


@dataclass(frozen=True)
class Cluster:
    """A running cluster. `placement` and `tls` are the arguments for `connect`, and `directory` has its logs."""

    placement: str
    tls: Tls | None
    directory: Path
    program: str

    def connect(self) -> Client:
        """Returns a new blocking client."""
        return connect(self.placement, tls=self.tls)

    def run(self, *arguments: str) -> str:
        """Runs a `quorate` command on this cluster, and returns its output. Raises `RuntimeError` if it fails."""
        return _run(self.program, self.directory, *arguments)


@contextmanager
def ephemeral_cluster(*, stores: int = 1, tls: bool = False) -> Iterator[Cluster]:
    """Starts a cluster on free loopback ports, and discards it at the end, or when this process is killed.

    It runs the program that QUORATE_PROGRAM names, or else `quorate` from the PATH.
    """
    if not 1 <= stores <= 64:
        raise ValueError(f"stores must be 1 to 64, not {stores}")
    name = os.environ.get("QUORATE_PROGRAM") or "quorate"
    if (found := shutil.which(name)) is None:
        raise FileNotFoundError(f"cannot find the program {name}: put it on the PATH, or name it in QUORATE_PROGRAM")
    program = os.path.abspath(found)
    with _free_ports(1 + stores) as port:
        directory = Path(tempfile.mkdtemp(prefix="quorate-"), "cluster")
        options = ["--placements=1", f"--stores={stores}", *(["--tls"] if tls else [])]
        options += [f"--placement-port={port}", f"--store-port={port + _PORT_STEP}"]
        with _supervised(program, directory, options):
            files = Tls(*(directory / "certs" / file for file in ("ca.crt", "admin.crt", "admin.key")))
            yield Cluster(f"127.0.0.1:{port}", files if tls else None, directory, program)


@contextmanager
def _supervised(program: str, directory: Path, options: list[str]) -> Iterator[None]:
    """Runs the cluster under `_supervisor.py`, in a session that signals to this process's group do not reach."""
    owner, script = os.getpid(), Path(__file__).with_name("_supervisor.py")
    supervisor = subprocess.Popen(
        [sys.executable, "-I", "-S", script, str(owner), program, directory, *options],
        env=_environment(directory),
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
        start_new_session=True,
    )
    try:
        # Without that line, the supervisor has failed, which is raised below.
        if supervisor.stdout and supervisor.stdout.readline():
            yield
    finally:
        # A forked child leaves this block too when it exits.
        if os.getpid() == owner:
            _, errors = supervisor.communicate("stop\n")
            if supervisor.returncode != 0:
                raise RuntimeError(errors or f"the cluster's supervisor exited with {supervisor.returncode}")


@contextmanager
def _free_ports(processes: int) -> Iterator[int]:
    """Reserves ports away from the default ones, which the user's own cluster and applications expect."""
    for first in random.SystemRandom().sample(range(10_000, 19_000, _PORT_STEP), 100):
        with ExitStack() as held:
            try:
                for port in range(first, first + processes * _PORT_STEP, _PORT_STEP):
                    # A process needs two ports. Holding a third keeps parallel test runs away from them.
                    held.enter_context(socket.create_server(("127.0.0.1", port + _PORT_STEP - 1)))
                    for needed in (port, port + 1):
                        socket.create_server(("127.0.0.1", needed)).close()
            except OSError:
                continue
            yield first
            return
    raise RuntimeError("found no free loopback ports from 10000 to 19000")


def _environment(directory: Path) -> dict[str, str]:
    # The user's variables could name another cluster, and the user's default cluster must stay the default.
    environment = {name: value for name, value in os.environ.items() if not name.startswith("QUORATE_")}
    return environment | {"QUORATE_CLUSTER": str(directory), "XDG_STATE_HOME": str(directory.parent)}


def _run(program: str, directory: Path, *arguments: str) -> str:
    command = [program, *arguments]
    done = subprocess.run(command, env=_environment(directory), capture_output=True, text=True, check=False)
    if done.returncode != 0:
        raise RuntimeError(f"quorate {' '.join(arguments)} exited with {done.returncode}:\n{done.stdout}{done.stderr}")
    return done.stdout
