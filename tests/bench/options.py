"""Parses the flags of a benchmark script."""

from __future__ import annotations

import argparse
import math
from collections.abc import Callable
from itertools import takewhile
from typing import NoReturn

from environment import ROOT, BenchmarkError


class ScriptParser(argparse.ArgumentParser):
    """A parser whose help is the script's opening comment. `numbers` are its numeric flags, with their defaults."""

    def __init__(self, script: str, **numbers: float | None) -> None:
        super().__init__(prog=script, allow_abbrev=False)
        for name, default in numbers.items():
            number = positive(float if isinstance(default, float) else int)
            self.add_argument(f"--{name.replace('_', '-')}", type=number, default=default)

    def format_help(self) -> str:
        lines = (ROOT / self.prog).read_text().splitlines()[1:]
        return "".join(f"{line[2:]}\n" for line in takewhile(lambda line: line.startswith("#"), lines))

    def error(self, message: str) -> NoReturn:
        raise BenchmarkError(f"{message}: see --help")


def positive(number_type: type[int | float]) -> Callable[[str], float]:
    def positive_number(text: str) -> float:
        number = number_type(text)
        if not 0 < number < math.inf:
            raise ValueError(text)
        return number

    return positive_number
