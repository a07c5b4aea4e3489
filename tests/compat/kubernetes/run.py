"""Runs Kubernetes' storage tests on gateways, and compares the results with expected-failures.txt.

Arguments: a regular expression that selects tests by PACKAGE/TEST, and the number of parallel processes.
See scripts/kubernetes-storage.sh.
"""

import os
import re
import subprocess
import sys
from collections import defaultdict
from collections.abc import Iterable
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path

HERE = Path(__file__).parent
STORAGE = "k8s.io/apiserver/pkg/storage"
# The packages by name, with their directories in pkg/storage.
PACKAGES = {"etcd3": "etcd3", "cacher": "cacher", "delegator": "cacher/delegator"}
# Every server starts in this function of the module in the directory `server`.
START_SERVER = "StartEtcd"
# The packages in pkg/storage through which tests reach that function.
HELPERS = ("etcd3/testserver", "etcd3/testing", "cacher/testing")
STRINGS_AND_COMMENTS = re.compile(r"""'(?:\\.|[^'\\])*'|"(?:\\.|[^"\\])*"|`[^`]*`|//[^\n]*|/\*.*?\*/""", re.DOTALL)
REPORTED_LINES = 40
# Results of subtests, and the clients of finished tests, which keep reconnecting.
NOISE = re.compile(r"^ *--- |addrConn\.createTransport")


@dataclass(frozen=True)
class Test:
    """A top-level test of a compiled package."""

    package: str
    function: str
    source: Path
    program: Path

    @property
    def name(self) -> str:
        return f"{self.package}/{self.function}"


@dataclass(frozen=True)
class Outcome:
    """The full names of a test and its subtests, by result, and what they printed."""

    test: Test
    passed: set[str]
    failed: set[str]
    output: str

    def root_failures(self) -> list[str]:
        """Returns the failures that no failed subtest explains."""
        return sorted(it for it in self.failed if not any(other.startswith(f"{it}/") for other in self.failed))

    def messages(self, name: str) -> list[str]:
        """Returns the lines that one test or subtest printed."""
        sections = re.split(r"^=== \w+ +(.*)\n", self.output, flags=re.MULTILINE)
        texts = (text for it, text in zip(sections[1::2], sections[2::2]) if f"{self.test.package}/{it}" == name)
        return [it for it in "".join(texts).splitlines() if not NOISE.search(it)] or self.output.splitlines()


def go(*arguments: str | Path) -> str:
    return subprocess.run(["go", "-C", HERE, *arguments], stdout=subprocess.PIPE, text=True, check=True).stdout.strip()


def callers(files: Iterable[Path], callees: set[str]) -> set[str]:
    """Returns `callees`, and the functions in these files that refer to one of them, even indirectly."""
    references: defaultdict[str, set[str]] = defaultdict(set)
    for file in files:
        code = STRINGS_AND_COMMENTS.sub("", file.read_text())
        for name, body in re.findall(r"^func (\w+)(.*?)(?=^func |\Z)", code, re.MULTILINE | re.DOTALL):
            references[name].update(re.findall(r"\w+", body))
    found = set(callees)
    while more := {name for name, used in references.items() if used & found} - found:
        found |= more
    return found


def server_tests(storage: Path, package: str) -> list[str]:
    """Returns the names of a package's tests that use a server. `storage` is the directory pkg/storage."""
    helpers = (file for it in HELPERS for file in (storage / it).rglob("*.go") if not file.stem.endswith("_test"))
    users = callers((storage / PACKAGES[package]).glob("*_test.go"), callers(helpers, {START_SERVER}))
    names = sorted(name for name in users if name.startswith("Test"))
    if not names:
        sys.exit(f"no test of {package} uses a server: see whether upstream has moved its tests or helpers")
    return names


def build(package: str, work: Path) -> list[Test]:
    """Compiles a package's tests, and returns those that use a server."""
    storage = Path(go("list", "-f", "{{.Dir}}", STORAGE))
    names, program = server_tests(storage, package), work / f"{package}.test"
    go("test", "-c", "-vet=off", "-ldflags=-s", "-o", program, f"{STORAGE}/{PACKAGES[package]}")
    return [Test(package, name, storage / PACKAGES[package], program) for name in names]


def run(test: Test) -> Outcome:
    command = [str(test.program), f"-test.run=^{test.function}$", "-test.v", "-test.timeout=10m"]
    done = subprocess.run(command, cwd=test.source, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, check=False)
    output = done.stdout.decode(errors="replace")
    (test.program.parent / f"{test.package}-{test.function}.log").write_text(output)
    passed, failed = (
        {f"{test.package}/{name}" for name in re.findall(rf"^ *--- {result}: (\S+)", output, re.MULTILINE)}
        for result in ("PASS", "FAIL")
    )
    # A panic or a timeout also prevents the remaining subtests, so no entry for a subtest may excuse it.
    if done.returncode != 0 and (done.returncode != 1 or not failed):
        failed = {test.name}
    print(f"{'failed' if failed else 'ok' if passed else 'skipped':<7} {test.name}\n", end="")
    return Outcome(test, passed, failed, output)


def expected_failures() -> set[str]:
    """Reads the file's paragraphs, each of which is a comment with a reason, and then names."""
    names: set[str] = set()
    for paragraph in (HERE / "expected-failures.txt").read_text().strip().split("\n\n"):
        if not paragraph.startswith("#"):
            sys.exit(f"expected-failures.txt gives no reason for {paragraph}")
        names.update(line for line in paragraph.splitlines() if not line.startswith("#"))
    return names


def is_within(name: str, parent: str) -> bool:
    return f"{name}/".startswith(f"{parent}/")


def compare(outcome: Outcome, expected: set[str]) -> list[str]:
    """Describes each way in which an outcome differs from the expected one."""
    listed = {name for name in expected if is_within(name, outcome.test.name)}
    problems = [f"{name} is listed as a failure, but did not fail" for name in sorted(listed - outcome.failed)]
    for name in outcome.root_failures():
        if not any(is_within(name, it) for it in listed):
            lines = (line[:300] for line in outcome.messages(name)[-REPORTED_LINES:])
            problems.append("\n".join([f"{name} failed:", *lines]))
    return problems


def main() -> None:
    selection, jobs = sys.argv[1], int(sys.argv[2])
    expected = expected_failures()
    tests = [test for package in PACKAGES for test in build(package, Path(os.environ["COMPAT_WORK"]))]
    problems = [f"{it} is listed, but is no test" for it in expected if not any(is_within(it, t.name) for t in tests)]
    # The watch tests take longest, and start first in this order.
    tests = sorted((it for it in tests if re.search(selection, it.name)), key=lambda it: it.function, reverse=True)
    if not tests:
        sys.exit(f"no test matches {selection}")
    with ThreadPoolExecutor(jobs) as pool:
        outcomes = list(pool.map(run, tests))
    problems += [problem for outcome in outcomes for problem in compare(outcome, expected)]
    for problem in problems:
        print(f"\n{problem}")
    for package in PACKAGES:
        ran = [it for it in outcomes if it.test.package == package and (it.passed or it.failed)]
        print(f"{package}: {sum(not it.failed for it in ran)} of {len(ran)} tests pass")
    print(f"FAIL: {len(problems)} results differ from expected-failures.txt" if problems else "PASS")
    sys.exit(1 if problems else 0)


if __name__ == "__main__":
    main()
