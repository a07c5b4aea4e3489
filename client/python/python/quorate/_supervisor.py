"""A program that runs an ephemeral cluster until its owner stops it or dies. It imports nothing from the package.

Its arguments are the owner's pid, the `quorate` program, the cluster's directory, and the options of `quorate up`. It
prints a line once the cluster serves. Any input stops it.
"""

import os
import select
import shutil
import signal
import subprocess
import sys
from pathlib import Path

_POLL_INTERVAL = 0.2


def main(owner: int, program: str, directory: Path, options: list[str]) -> None:
    """Starts the cluster, waits, and discards it."""
    signals: list[int] = []
    for number in (signal.SIGTERM, signal.SIGINT, signal.SIGHUP):
        signal.signal(number, lambda received, _: signals.append(received))
    try:
        _run(program, "up", "--ephemeral", *options)
        print("started", flush=True)
        # The end of the input does not show the owner's death, because its forked children keep the pipe open.
        while os.getppid() == owner and not signals and not select.select([sys.stdin], [], [], _POLL_INTERVAL)[0]:
            pass
    finally:
        try:
            if (directory / "cluster.toml").exists():
                _run(program, "down", "--force", f"--data={directory}")
        finally:
            shutil.rmtree(directory.parent)


def _run(program: str, *arguments: str) -> None:
    done = subprocess.run([program, *arguments], stdin=subprocess.DEVNULL, capture_output=True, text=True, check=False)
    if done.returncode != 0:
        sys.exit(f"quorate {' '.join(arguments)} exited with {done.returncode}:\n{done.stdout}{done.stderr}")


if __name__ == "__main__":
    main(int(sys.argv[1]), sys.argv[2], Path(sys.argv[3]), sys.argv[4:])
