"""Draws throughput against latency as SVG: plot.py RUNS.csv SYSTEM=LABEL... > PLOT.svg

Reads the CSV file of scripts/bench.sh. Each workload gets a panel with logarithmic axes, and each system a
line through its client counts. A point is the median of the rounds.

`plot_over_time` draws the plot of scripts/scale-out.sh, and `plot_completed` that of the part overload.
"""

from __future__ import annotations

import csv
import math
import sys
from collections import defaultdict
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from html import escape
from statistics import median

PANEL_WIDTH, HEIGHT = 440, 360
LEFT, RIGHT, TOP, BOTTOM = 64, 24, 64, 48
COLORS = ("#0072b2", "#d55e00")
TIME_WIDTH = 800
TIME_COLORS = (*COLORS, "#009e73")
MEAN_COLOR = "#555"


@dataclass(frozen=True)
class Point:
    clients: int
    per_second: float
    p99_ms: float


@dataclass(frozen=True)
class Line:
    """A series of values. A line of means is dashed, and has no marks."""

    label: str
    points: list[tuple[float, float]]
    is_mean: bool


@dataclass(frozen=True)
class Axis:
    """A logarithmic axis between two round values, and the coordinates of its ends."""

    ticks: list[float]
    start: float
    end: float

    @staticmethod
    def covering(values: list[float], start: float, end: float) -> Axis:
        round_values = [digit * 10.0**power for power in range(-4, 10) for digit in (1, 3)]
        low = max(tick for tick in round_values if tick < min(values))
        high = min(tick for tick in round_values if tick > max(values))
        return Axis([tick for tick in round_values if low <= tick <= high], start, end)

    def position(self, value: float) -> float:
        fraction = math.log(value / self.ticks[0]) / math.log(self.ticks[-1] / self.ticks[0])
        return round(self.start + fraction * (self.end - self.start), 1)


class LinearAxis(Axis):
    """A linear axis that includes zero."""

    @staticmethod
    def covering(values: list[float], start: float, end: float) -> Axis:
        low, high = min(0, *values), max(1, *values)
        steps = (digit * 10**power for power in range(10) for digit in (1, 2, 5))
        step = next(step for step in steps if high - low <= 15 * step)
        return LinearAxis([step * it for it in range(math.floor(low / step), math.ceil(high / step) + 1)], start, end)

    def position(self, value: float) -> float:
        fraction = (value - self.ticks[0]) / (self.ticks[-1] - self.ticks[0])
        return round(self.start + fraction * (self.end - self.start), 1)


def to_points(rows: Iterable[dict[str, str]]) -> list[Point]:
    """Returns one point for each client count."""
    rounds: dict[int, list[dict[str, str]]] = defaultdict(list)
    for row in rows:
        rounds[int(row["clients"])].append(row)
    return [
        Point(
            clients,
            median(float(run["ops_per_second"]) for run in runs),
            median(float(run["p99_us"]) for run in runs) / 1000,
        )
        for clients, runs in sorted(rounds.items())
    ]


def text(x: float, y: float, content: str, style: str = "") -> str:
    return f'<text x="{x}" y="{y}" {style}>{escape(content)}</text>'


def canvas(width: int) -> Iterator[str]:
    yield (
        f'<svg xmlns="http://www.w3.org/2000/svg" width="{width}" height="{HEIGHT}" viewBox="0 0 {width} {HEIGHT}"'
        ' font-family="sans-serif" font-size="12" text-anchor="middle">'
    )
    yield f'<rect width="{width}" height="{HEIGHT}" fill="white"/>'


def frame(x: Axis, x_label: str, y: Axis, y_label: str) -> Iterator[str]:
    yield text((x.start + x.end) / 2, HEIGHT - 10, x_label)
    yield text(-(y.start + y.end) / 2, x.start - LEFT + 22, y_label, 'transform="rotate(-90)"')
    for tick in x.ticks:
        yield f'<path d="M{x.position(tick)} {y.start}V{y.end}" stroke="#ddd"/>'
        yield text(x.position(tick), y.start + 16, f"{tick / 1000:g}k" if tick >= 1000 else f"{tick:g}")
    for tick in y.ticks:
        yield f'<path d="M{x.start} {y.position(tick)}H{x.end}" stroke="#ddd"/>'
        yield text(x.start - 6, y.position(tick) + 4, f"{tick:g}", 'text-anchor="end"')


def panel(title: str, lines: list[list[Point]], left: float) -> Iterator[str]:
    points = [point for line in lines for point in line]
    x = Axis.covering([point.per_second for point in points], left + LEFT, left + PANEL_WIDTH - RIGHT)
    y = Axis.covering([point.p99_ms for point in points], HEIGHT - BOTTOM, TOP)
    yield text((x.start + x.end) / 2, TOP - 12, title, 'font-weight="bold"')
    yield from frame(x, "operations per second", y, "p99 latency (ms)")
    for line, color in zip(lines, COLORS, strict=False):
        places = [(x.position(point.per_second), y.position(point.p99_ms)) for point in line]
        path = " ".join(f"{across},{down}" for across, down in places)
        yield f'<polyline points="{path}" fill="none" stroke="{color}" stroke-width="2"/>'
        for point, (across, down) in zip(line, places, strict=True):
            yield f'<circle cx="{across}" cy="{down}" r="3.5" fill="{color}"/>'
            yield text(across - 6, down - 5, str(point.clients), f'fill="{color}" font-size="10" text-anchor="end"')


def plot(rows: list[dict[str, str]], labels: dict[str, str]) -> Iterator[str]:
    workloads = list(dict.fromkeys(row["workload"] for row in rows))
    width = PANEL_WIDTH * len(workloads)
    yield from canvas(width)
    legend = (
        f'<tspan fill="{it}">● {escape(label)}</tspan>' for label, it in zip(labels.values(), COLORS, strict=False)
    )
    yield f'<text x="{width / 2}" y="22">{" ".join(legend)} (numbers: concurrent clients)</text>'
    for number, workload in enumerate(workloads):
        lines = [to_points(row for row in rows if (row["workload"], row["system"]) == (workload, it)) for it in labels]
        yield from panel(workload, lines, number * PANEL_WIDTH)
    yield "</svg>"


def plot_over_time(title: str, x_label: str, y_label: str, lines: list[Line]) -> Iterator[str]:
    """Draws lines on linear axes, and marks time 0."""
    x = LinearAxis.covering([time for line in lines for time, _ in line.points], LEFT, TIME_WIDTH - RIGHT)
    y = LinearAxis.covering([value for line in lines for _, value in line.points], HEIGHT - BOTTOM, TOP + 16)
    yield from canvas(TIME_WIDTH)
    yield text(TIME_WIDTH / 2, 22, title, 'font-weight="bold" font-size="14"')
    yield from frame(x, x_label, y, y_label)
    yield f'<path d="M{x.position(0)} {y.start}V{y.end}" stroke="black"/>'
    yield from draw_lines(x, y, lines)
    yield "</svg>"


def plot_completed(title: str, systems: dict[str, list[tuple[float, float]]]) -> Iterator[str]:
    """Draws each system's completed puts per second against its number of writers."""
    lines = [Line(label, sorted(points), is_mean=False) for label, points in systems.items()]
    x = Axis.covering([writers for line in lines for writers, _ in line.points], LEFT, TIME_WIDTH - RIGHT)
    y = LinearAxis.covering([rate for line in lines for _, rate in line.points], HEIGHT - BOTTOM, TOP)
    yield from canvas(TIME_WIDTH)
    yield text(TIME_WIDTH / 2, 22, title, 'font-weight="bold" font-size="14"')
    yield from frame(x, "offered load (concurrent writers)", y, "completed puts per second")
    yield from draw_lines(x, y, lines)
    yield "</svg>"


def draw_lines(x: Axis, y: Axis, lines: list[Line]) -> Iterator[str]:
    """Draws the lines and their legend."""
    colors = iter(TIME_COLORS)
    for number, line in enumerate(lines):
        color, dashes = (MEAN_COLOR, "6 4") if line.is_mean else (next(colors), "none")
        places = [(x.position(time), y.position(value)) for time, value in line.points]
        path = " ".join(f"{across},{down}" for across, down in places)
        yield f'<polyline points="{path}" fill="none" stroke="{color}" stroke-width="2" stroke-dasharray="{dashes}"/>'
        if not line.is_mean:
            yield from (f'<circle cx="{across}" cy="{down}" r="3" fill="{color}"/>' for across, down in places)
        left, top = 150 + 280 * (number % 2), 46 + 18 * (number // 2)
        yield text(left, top, f"{'╌' if line.is_mean else '●'} {line.label}", f'fill="{color}" text-anchor="start"')


def main() -> None:
    systems = sys.argv[2:]
    if not 1 <= len(systems) <= len(COLORS) or not all("=" in system for system in systems):
        sys.exit(__doc__)
    labels = dict(system.split("=", 1) for system in systems)
    with open(sys.argv[1], newline="", encoding="utf-8") as file:
        measured = (row for row in csv.DictReader(file) if row["system"] in labels and row["p99_us"])
        rows = [row for row in measured if float(row["ops_per_second"]) > 0]
    if not rows:
        sys.exit(f"{sys.argv[1]} has no latencies of {' or '.join(labels)}")
    print(*plot(rows, labels), sep="\n")


if __name__ == "__main__":
    main()
