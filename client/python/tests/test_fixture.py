"""The fixture's cluster."""

import os
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from quorate import Client
from quorate.testing import ephemeral_cluster
from support import wait_until


@pytest.mark.parametrize("repetition", range(2))
def test_the_names_of_earlier_tests_are_forgotten(db: Client, repetition: int) -> None:
    assert db.operation_status("order-1") == "unknown"
    assert [db.increment("sold", 3, name="order-1") for _ in range(2)] == [3, 3]
    assert (db.get("sold"), db.operation_status("order-1")) == (b"3", "committed")


def test_a_cluster_ends_if_its_owner_is_killed() -> None:
    code = """if True:
        import sys, quorate.testing
        with quorate.testing.ephemeral_cluster() as cluster:
            print(cluster.directory, flush=True)
            sys.stdin.read()
    """
    command = [sys.executable, "-c", code]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, start_new_session=True) as owner:
        assert owner.stdout
        directory = Path(owner.stdout.readline().decode().strip())
        assert (directory / "cluster.toml").exists()
        os.killpg(owner.pid, signal.SIGKILL)
    wait_until(lambda: not directory.parent.exists())
    assert str(directory) not in subprocess.check_output(["ps", "-eww", "-o", "args="], text=True).replace(
        f"_supervisor.py {owner.pid} {os.environ['QUORATE_PROGRAM']} {directory}", ""
    )


def test_a_failed_start_is_reported(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("QUORATE_PROGRAM", "false")
    with pytest.raises(RuntimeError, match="quorate up .* exited with 1"), ephemeral_cluster():
        pytest.fail("the cluster has started")
