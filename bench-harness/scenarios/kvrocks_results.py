"""The results of the comparison with Kvrocks: as JSON, as tables, and as a chart."""

import json
import math
import statistics
from dataclasses import dataclass, field
from html import escape
from pathlib import Path

import report
from kvrocks_loads import Data, Shape

# The figures of one run on one server, by name.
Turn = dict[str, float]

# Title, figure and format. CPU time and bytes are per operation.
COLUMNS = [
    ("CPU, µs", "cpu_us", ",.0f"),
    ("Per second", "per_second", ",.0f"),
    ("p99, ms", "p99_ms", ".1f"),
    ("Bytes read", "read_bytes", ",.0f"),
    ("Bytes written", "written_bytes", ",.0f"),
]
HEAD = ["haypile / Kvrocks", "Name", "CPU ratio", *(title for title, _, _ in COLUMNS)]

# These read only what fits haypile's cache, so they would flatter the mean.
CACHED = {"board-top-20", "board-zrank", "feed-page-20"}

# The chart's measures, pixels.
WIDTH, BARS_LEFT, BARS_WIDTH, LINE = 760, 240, 460, 20
INK, AHEAD, BEHIND = "#1f2328", "#1f6feb", "#d1620a"


def median(turns: list[Turn], figure: str) -> float:
    return statistics.median(turn[figure] for turn in turns)


@dataclass
class Row:
    """A fill or a load, with a turn for each round."""

    name: str
    title: str
    haypile: list[Turn]
    kvrocks: list[Turn]

    def ratio(self) -> float:
        return median(self.haypile, "cpu_us") / median(self.kvrocks, "cpu_us")

    def cells(self) -> list[str]:
        pairs = (f"{median(self.haypile, figure):{form}} / {median(self.kvrocks, figure):{form}}" for _, figure, form in COLUMNS)
        return [self.title, f"`{self.name}`", f"{self.ratio():.2f}", *pairs]


@dataclass
class Results:
    shape: Shape
    setup: dict[str, str]
    fills: list[Row] = field(default_factory=list)
    loads: list[Row] = field(default_factory=list)
    # Of haypile and of Kvrocks.
    resident_mib: list[int] = field(default_factory=list)
    files_mib: list[int] = field(default_factory=list)

    def counted(self) -> list[Row]:
        return [row for row in self.loads if row.name not in CACHED] or self.loads

    def mean(self) -> float:
        return statistics.geometric_mean(row.ratio() for row in self.counted())

    def worst(self) -> Row:
        return max(self.loads, key=Row.ratio)

    def summary(self) -> str:
        worst = self.worst()
        return (
            f"Resident memory peaked at {self.resident_mib[0]:,} MiB in haypile and {self.resident_mib[1]:,} MiB in Kvrocks. "
            f"Their table files ended at {self.files_mib[0]:,} and {self.files_mib[1]:,} MiB. "
            f"The geometric mean of the CPU ratios of {len(self.counted())} loads is **{self.mean():.2f}**, "
            f"and the worst is {worst.ratio():.2f} (`{worst.name}`)."
        )


def read(path: Path) -> Results:
    try:
        saved = json.loads(path.read_text())
        rows = {kind: [Row(**row) for row in saved[kind]] for kind in ("fills", "loads")}
        return Results(**{**saved, **rows, "shape": Shape(**saved["shape"])})
    except (OSError, ValueError, KeyError, TypeError) as error:
        raise SystemExit(f"{path} cannot be read as a result of --json: {error}") from error


def text(x: float, y: float, words: str, attributes: str = "") -> str:
    return f'<text x="{x:.1f}" y="{y}" {attributes}>{escape(words)}</text>'


def bar(row: Row, top: int, unit: float) -> list[str]:
    ratio = row.ratio()
    end = BARS_LEFT + ratio * unit
    # A figure that would lie across the line at 1 goes behind it.
    line = BARS_LEFT + unit
    figure_at = line if line - 40 < end < line else end
    return [
        text(BARS_LEFT - 8, top + 14, row.title, 'text-anchor="end"'),
        f'<rect x="{BARS_LEFT}" y="{top + 3}" width="{ratio * unit:.1f}" height="14" fill="{AHEAD if ratio <= 1 else BEHIND}"/>',
        text(figure_at + 5, top + 14, f"{ratio:.2f}"),
    ]


def chart(results: Results) -> str:
    """It brings its own background, since an image cannot know that of the page."""
    longest = max(1.0, *(row.ratio() for row in results.loads + results.fills))
    unit = BARS_WIDTH / (math.ceil(longest * 4) / 4)
    title = f"haypile's CPU time per operation, relative to Kvrocks {results.setup['Kvrocks']}"
    parts = [text(16, 28, title, 'font-size="16" font-weight="bold"'), text(16, 48, "Data ten times larger than memory. Shorter is better.")]
    top = 60
    for heading, rows in ((f"Loads: mean {results.mean():.2f} without cached ones", results.loads), ("Filling", results.fills)):
        parts.append(text(16, top + 20, heading, 'font-weight="bold"'))
        top += 26
        for row in rows:
            parts += bar(row, top, unit)
            top += LINE
    line = BARS_LEFT + unit
    parts.append(f'<path d="M{line:.1f} 84V{top + 4}" stroke="{INK}" stroke-dasharray="4 3"/>')
    parts.append(text(line, 78, "Kvrocks = 1.0", 'text-anchor="middle"'))
    height = top + 16
    size = f'width="{WIDTH}" height="{height}" viewBox="0 0 {WIDTH} {height}"'
    head = f'<svg xmlns="http://www.w3.org/2000/svg" {size} role="img" font-family="sans-serif" font-size="13" fill="{INK}">'
    background = f'<rect width="{WIDTH}" height="{height}" rx="8" fill="#ffffff"/>'
    return "\n".join([head, f"<title>{escape(title)}</title>", background, *parts, "</svg>\n"])


def require_standard(shape: Shape, names: list[str]) -> None:
    """The pages describe one data set, and a mean of some of the loads would be another figure."""
    data = Data(Shape())
    if shape != Shape() or sorted(names) != sorted([*data.fills(), *data.loads()]):
        raise SystemExit("--write needs a run of all loads that fills its directory itself, without --scale, --collections and --incompressible")


def publish(results: Results) -> None:
    require_standard(results.shape, [row.name for row in results.fills + results.loads])
    setup = report.table(["", ""], [list(pair) for pair in results.setup.items()])
    loads = report.table(HEAD, [row.cells() for row in results.loads])
    fills = report.table(["Filling", *HEAD[1:]], [row.cells() for row in results.fills])
    worst = results.worst()
    headline = (
        f"With ten times more data than memory, haypile needs **{results.mean():.2f} times the CPU time of Kvrocks {results.setup['Kvrocks']}** "
        f"per operation. That is the geometric mean of {len(results.counted())} loads that miss the cache; "
        f"the worst is {worst.ratio():.2f}, for {worst.title} "
        "([method and figures](docs/benchmarks.md#beside-kvrocks))."
    )
    (report.ROOT / "docs" / "kvrocks.svg").write_text(chart(results))
    report.write("kvrocks", f"{results.summary()}\n\n{loads}\n\n{fills}\n\n{setup}")
    report.write("kvrocks-headline", f"{headline}\n\n![haypile's CPU time relative to Kvrocks, with a bar for each load and fill](docs/kvrocks.svg)")
