"""Builds and runs the programs that a benchmark needs."""

from __future__ import annotations

import os
import subprocess
import sys
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from functools import cached_property
from pathlib import Path
from tempfile import TemporaryDirectory

HOST = "127.0.0.1"
ROOT = Path(os.path.abspath(__file__)).parents[2]


class BenchmarkError(Exception):
    """A benchmark could not run."""


@dataclass(frozen=True)
class Environment:
    """The programs to run, and the directory for their data."""

    quorate: Path
    work: Path

    @cached_property
    def slow_sync(self) -> Path:
        """The launcher that delays a program's syncs."""
        program = self.work / "slow-sync"
        if subprocess.call(["cc", "-O2", "-Wall", "-o", program, ROOT / "tests/bench/slow_sync.c"]) != 0:
            raise BenchmarkError("slow syncs need a C compiler and the headers of Linux 5.19 or newer")
        return program


class LimitedDisks:
    """Emulated disks of one rate. Each server that runs under `launcher` has its own."""

    def __init__(self, environment: Environment, mib_per_second: float) -> None:
        self._rate, self._rate_file = mib_per_second, environment.work / "disk-mib"
        self.launcher: list[object] = [environment.slow_sync, "--rate", self._rate_file]

    @contextmanager
    def limited(self) -> Iterator[None]:
        """Applies the rate. Outside this context, the disks have no limit."""
        self._rate_file.write_text(f"{self._rate}\n")
        try:
            yield
        finally:
            self._rate_file.unlink()


@contextmanager
def prepare_environment(name: str) -> Iterator[Environment]:
    """Builds Quorate and creates a temporary directory. Commands do not see the user's own cluster."""
    build_step('[ -n "${QUORATE_PROGRAM:-}" ] || set_up; build')
    (ROOT / "data").mkdir(exist_ok=True)
    with TemporaryDirectory(prefix=f"{name}.", dir=ROOT / "data") as work:
        os.environ.update(XDG_STATE_HOME=f"{work}/state", QUORATE_CLUSTER=work)
        os.environ.pop("QUORATE_PLACEMENT", None)
        yield Environment(ROOT / "quorate", Path(work))


def use_default_settings() -> None:
    """Keeps the user's environment variables from changing the settings of later servers."""
    for name in [name for name in os.environ if name.startswith("QUORATE_")]:
        del os.environ[name]


def build_step(commands: str) -> str:
    """Runs functions of the scripts' library, and returns their stdout."""
    library = ROOT / "scripts/lib/common.sh"
    return run("bash", "-euo", "pipefail", "-c", f'. "$0"; {commands}', library, verbose=True).strip()


@contextmanager
def spawn(*command: object, stderr: object = subprocess.PIPE) -> Iterator[subprocess.Popen[str]]:
    """Starts a program. Kills it afterwards if it is still running."""
    words = [str(word) for word in command]
    with subprocess.Popen(words, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=stderr, text=True) as process:
        try:
            yield process
        finally:
            process.kill()


def output_of(process: subprocess.Popen[str], *, may_fail: bool = False) -> str:
    """Waits for a process and returns its stdout. With `may_fail`, any output counts as success."""
    output, errors = process.communicate()
    if process.returncode != 0 and not (may_fail and output):
        raise BenchmarkError(errors.strip() if errors else f"a command failed with exit code {process.returncode}")
    return output


def run(*command: object, verbose: bool = False) -> str:
    """Runs a program and returns its stdout. With `verbose`, its stderr is shown."""
    with spawn(*command, stderr=None if verbose else subprocess.PIPE) as process:
        return output_of(process)


def signal_all(pids: Iterable[int], number: int) -> None:
    for pid in pids:
        with suppress(ProcessLookupError):
            os.kill(pid, number)


def wait_until(condition: Callable[[], object], failure: str, seconds: float = 60, interval: float = 0.5) -> None:
    """Polls a condition until it is true and raises no error."""
    deadline, reason = time.monotonic() + seconds, ""
    while time.monotonic() < deadline:
        try:
            if condition():
                return
        except (BenchmarkError, OSError) as error:
            reason = f": {error}"
        time.sleep(interval)
    raise BenchmarkError(failure + reason)


def to_arguments(**flags: object) -> list[str]:
    """Converts `value_size=8, load=True, rate=None` to `--value-size=8 --load`."""
    given = {name.replace("_", "-"): value for name, value in flags.items() if value is not None}
    return [f"--{name}" if value is True else f"--{name}={value}" for name, value in given.items()]


def say(text: str) -> None:
    print(text, file=sys.stderr)
