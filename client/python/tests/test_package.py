"""The package's agreement with itself, the SDK and the manual."""

import inspect
import re

import pytest

import quorate
from quorate.testing import Cluster
from support import ROOT, run_python


@pytest.mark.parametrize("name", quorate.aio.__all__)
def test_both_clients_have_the_same_parameters(name: str) -> None:
    def parameters(item: object) -> object:
        if inspect.isfunction(item):
            return [(it.name, it.kind, it.default) for it in inspect.signature(item).parameters.values()]
        return inspect.isclass(item) and {it: parameters(getattr(item, it)) for it in dir(item) if it[0] != "_"}

    assert parameters(getattr(quorate, name)) == parameters(getattr(quorate.aio, name))


def test_every_category_has_an_exception() -> None:
    categories = re.findall(r"^    (\w+),$", (ROOT / "client/src/base/category.rs").read_text(), re.MULTILINE)
    raised = set(re.findall(r'"(\w*Error)"', (ROOT / "client/python/src/failure.rs").read_text()))
    assert {"UndeterminedError"} <= {f"{name}Error" for name in categories} <= raised <= set(quorate.__all__)


def test_the_version_is_the_programs() -> None:
    assert f'\nversion = "{quorate.__version__}"\n' in (ROOT / "Cargo.toml").read_text()


@pytest.mark.usefixtures("quorate_client")
@pytest.mark.parametrize("page", ["README.md", "docs/python.md"])
def test_the_examples_run(quorate_cluster: Cluster, page: str) -> None:
    code = "".join(re.findall(r"^```python\n(.*?)^```$", (ROOT / page).read_text(), re.MULTILINE | re.DOTALL))
    printed = run_python(code.replace("127.0.0.1:2379", quorate_cluster.placement))
    assert printed and printed.splitlines() == re.findall(r"# prints: (.*)", code)
