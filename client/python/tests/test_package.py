"""The package's agreement with itself, the SDK and the manual."""

import inspect
import os
import re
import subprocess
from pathlib import Path

import pytest

import quorate
from quorate.testing import Cluster
from support import ROOT, run_python

# scripts/examples.sh names the manual of an earlier release.
MANUAL = Path(os.environ.get("QUORATE_MANUAL", ROOT))


@pytest.mark.parametrize("name", quorate.aio.__all__)
def test_both_clients_have_the_same_interface(name: str) -> None:
    def interface(item: object) -> object:
        if isinstance(item, property):
            return interface(item.fget)
        if inspect.isfunction(item):
            # Only asyncio's transactions take a function that returns an awaitable.
            return str(inspect.signature(item)).replace("Awaitable[T] | T", "T")
        members = {it for it in dir(item) if it[0] != "_"} - {"aclose"} | {"__init__"}
        return {it: interface(getattr(item, it)) for it in members}

    assert interface(getattr(quorate, name)) == interface(getattr(quorate.aio, name))


def test_exceptions_survive_a_second_import() -> None:
    code = """if True:
        import pickle, sys, quorate as first
        for name in [name for name in sys.modules if name.startswith("quorate")]:
            del sys.modules[name]
        import quorate as second
        try:
            second.connect("nonsense")
        except second.InvalidArgumentError as error:
            print(first is second, isinstance(pickle.loads(pickle.dumps(error)), first.InvalidArgumentError))
    """
    assert run_python(code) == "False True\n"


def test_every_category_has_an_exception() -> None:
    categories = re.findall(r"^    (\w+),$", (ROOT / "client/src/base/category.rs").read_text(), re.MULTILINE)
    raised = set(re.findall(r'"(\w*Error)"', (ROOT / "client/python/src/failure.rs").read_text()))
    assert {"UndeterminedError"} <= {f"{name}Error" for name in categories} <= raised <= set(quorate.__all__)


def test_the_version_is_the_programs() -> None:
    assert f'\nversion = "{quorate.__version__}"\n' in (ROOT / "Cargo.toml").read_text()


@pytest.mark.usefixtures("quorate_client")
@pytest.mark.parametrize("page", ["README.md", "docs/python.md"])
def test_the_examples_run(quorate_cluster: Cluster, page: str) -> None:
    code = "".join(re.findall(r"^```python\n(.*?)^```$", (MANUAL / page).read_text(), re.MULTILINE | re.DOTALL))
    printed = run_python(code.replace("127.0.0.1:2379", quorate_cluster.placement))
    assert printed and printed.splitlines() == re.findall(r"# prints: (.*)", code)


@pytest.mark.usefixtures("quorate_client")
def test_the_tutorial_reads_its_table(
    quorate_cluster: Cluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    page = (MANUAL / "docs/tutorial.md").read_text()
    commands, code = page.split("## Part 2")[1].split("```python\n")
    monkeypatch.setenv("QUORATE_PLACEMENT", quorate_cluster.placement)
    (tmp_path / "quorate").symlink_to(quorate_cluster.program)
    monkeypatch.setenv("PATH", str(tmp_path), prepend=os.pathsep)
    script = "\n".join(re.findall(r"^\$ (.*)", commands, re.MULTILINE))
    subprocess.run(["bash", "-ec", script], cwd=tmp_path, check=True)
    code = code.split("```")[0]
    assert run_python(code).splitlines() == re.findall(r"# prints: (.*)", code)
