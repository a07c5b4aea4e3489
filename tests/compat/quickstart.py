"""Runs the quick starts of docs/quickstart.md as they are printed, apart from the address."""

import os
import pathlib
import re
import subprocess
import sys

from harness import TIMEOUT, fail, quorate, same, step

HERE = pathlib.Path(__file__).resolve().parent
PAGE = (HERE.parent.parent / "docs/quickstart.md").read_text()
ADDRESS = "127.0.0.1:2379"

for language, name, command in (
    ("go", "main.go", ["go", "run"]),
    ("python", "hello.py", [sys.executable]),
):
    (code,) = re.findall(rf"^```{language}\n(.*?)^```$", PAGE, re.MULTILINE | re.DOTALL)
    same(f"addresses in the {language} example", code.count(ADDRESS), 1)
    path = pathlib.Path(os.environ["COMPAT_WORK"], name)
    path.write_text(code.replace(ADDRESS, os.environ["COMPAT_ENDPOINTS"].split(",")[0]))
    # The module in go/ provides the client.
    done = subprocess.run(
        [*command, path], cwd=HERE / "go", capture_output=True, text=True, timeout=10 * TIMEOUT, check=False
    )
    if done.returncode != 0:
        fail(f"the {language} example failed:\n{done.stdout}{done.stderr}")
    # The Go client logs to stdout.
    printed = [line for line in done.stdout.splitlines() if not line.startswith("[20")]
    same(f"output of the {language} example", printed, re.findall(r"(?://|#) prints: (.*)", code))
    same("the key that it wrote", quorate("kv", "get", f"hello/{language}").strip(), "world")
    step(f"the quick start for {language}")

# The page installs the versions that are tested.
(version,) = re.findall(r"github.com/tikv/client-go/v2 (\S+)", (HERE / "go/go.mod").read_text())
same("the page names the tested Go client", f"client-go/v2@{version}" in PAGE, True)
