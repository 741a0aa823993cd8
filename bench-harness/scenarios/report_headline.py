"""The README's section on speed: one table and one chart of the same figures."""

import math
from dataclasses import dataclass
from html import escape

from rows import Row, number, table

UNITS = {"cpu_us": "µs", "written_bytes": "bytes", "p50_ms": "ms", "p99_ms": "ms"}

# The chart's measures, in pixels.
WIDTH, AXIS_LEFT, AXIS_WIDTH, LINE = 760, 240, 440, 22
INK, GRID, AHEAD, BEHIND, UNCLEAR = "#1f2328", "#d8dee4", "#6ea8fe", "#f0a35e", "#c4c9cf"
# The axis is logarithmic, and ends at this power of two at the latest.
POWER_MAX = 7


@dataclass
class Line:
    title: str
    row: Row
    figure: str

    def ratio(self) -> float:
        return self.row.ratio(self.figure)

    def loses(self) -> bool:
        return round(self.ratio(), 2) > 1

    def colour(self) -> str:
        low, high = self.row.range(self.figure)
        return AHEAD if high < 1 else BEHIND if low > 1 else UNCLEAR

    def cells(self) -> list[str]:
        ours, theirs = (f"{number(value)} {UNITS[self.figure]}" for value in self.row.both(self.figure))
        ratio = self.row.ratio_and_range(self.figure)
        return [self.title, ours, theirs, f"**{ratio}**" if self.loses() else ratio, self.row.pair("per_second") if self.figure == "cpu_us" else ""]


def with_worst(rows: list[Row], figure: str, *names: str) -> list[Line]:
    """The named loads, and the worst of the others: the choice must not flatter."""
    worst = max((row for row in rows if row.name not in names), key=lambda row: row.ratio(figure))
    return [Line(row.title, row, figure) for row in [*(row for row in rows if row.name in names), worst]]


def groups(setup: dict[str, str], tables: dict[str, list[Row]]) -> dict[str, list[Line]]:
    kvrocks, steady = f"beside Kvrocks {setup['Kvrocks']}", tables["latency"][-1]
    at_rate = [Line("Median latency", steady, "p50_ms"), Line("99th percentile", steady, "p99_ms"), Line("CPU time", steady, "cpu_us")]
    return {
        f"Reads beyond memory: CPU time {kvrocks}": with_worst(tables["reads"], "cpu_us", "get", "profile-hgetall"),
        f"Writes beyond memory: CPU time {kvrocks}": with_worst(tables["writes"], "cpu_us", "set", "blob-set"),
        f"Bytes written to disk, {kvrocks}": with_worst(tables["writes"], "written_bytes", "set", "blob-set"),
        f"Mixed commands {steady.title.lower()}, {kvrocks}": at_rate,
        f"redis-benchmark in memory: CPU time beside Redis {setup['Redis']}": with_worst(tables["redis"], "cpu_us", "get-1", "set-1", "get-16", "set-16"),
    }


def section(setup: dict[str, str], budget_mib: float, tables: dict[str, list[Row]]) -> str:
    rows = []
    for title, lines in groups(setup, tables).items():
        rows += [[f"*{title}*", "", "", "", ""], *(line.cells() for line in lines)]
    cores = setup["Cores of haypile"]
    method = (
        f"Both servers do the same operations in each of {setup['Rounds']} rounds, and pay for the compactions that follow. "
        f"Beyond memory, each server has {budget_mib:g} MiB. Reads and writes then meet ten times as much data. "
        f"The machine has {setup['Machine']}, and also runs the load; haypile serves on {cores} {'core' if cores == '1' else 'cores'}."
    )
    reading = (
        "A ratio below 1 is in haypile's favour, and **haypile loses where the ratio is bold**. "
        "A range that includes 1 shows no clear difference. "
        "Where a group shows only some of its loads, the last line is the worst of the others."
    )
    figures = table(["For one operation", "haypile", "Other server", "Ratio (range of the rounds)", "Operations a second, haypile / other"], rows)
    more = "[Benchmarks](docs/benchmarks.md) has all loads, and [one command](bench-harness/README.md#the-published-figures) repeats them."
    return f"{method}\n\n{reading}\n\n{figures}\n\n![The ratios of the table as bars, with their ranges](docs/speed.svg)\n\n{more}"


def text(x: float, y: float, words: str, attributes: str = "") -> str:
    return f'<text x="{x:.1f}" y="{y}" {attributes}>{escape(words)}</text>'


def power(ratio: float) -> float:
    return math.log2(min(max(ratio, 2**-POWER_MAX), 2**POWER_MAX))


def chart(setup: dict[str, str], tables: dict[str, list[Row]]) -> str:
    """It brings its own background, since an image cannot know that of the page."""
    shown = groups(setup, tables)
    ends = [power(end) for lines in shown.values() for line in lines for end in line.row.range(line.figure)]
    powers = range(math.floor(min(-1, *ends)), math.ceil(max(1, *ends)) + 1)

    def x(ratio: float) -> float:
        return AXIS_LEFT + AXIS_WIDTH * (power(ratio) - powers[0]) / (len(powers) - 1)

    title = "What haypile needs for one operation, relative to the other server"
    parts = [text(16, 28, title, 'font-size="16" font-weight="bold"')]
    parts.append(text(16, 48, f"Left of 1, haypile needs less. The thin lines span {setup['Rounds']} rounds. A bar is grey if the rounds disagree."))
    parts += [text(x(2**at), 76, f"1/{2**-at}" if at < 0 else str(2**at), 'text-anchor="middle"') for at in powers]
    top = 76
    for heading, lines in shown.items():
        parts.append(text(16, top + 24, heading, 'font-weight="bold"'))
        top += 30
        parts += [f'<path d="M{x(2**at):.1f} {top}v{LINE * len(lines)}" stroke="{GRID if at else INK}"/>' for at in powers]
        for line in lines:
            (left, right), (low, high) = sorted([x(1), x(line.ratio())]), map(x, line.row.range(line.figure))
            parts += [
                text(AXIS_LEFT - 12, top + 15, line.title, 'text-anchor="end"'),
                f'<rect x="{left:.1f}" y="{top + 4}" width="{right - left:.1f}" height="14" fill="{line.colour()}"/>',
                f'<path d="M{low:.1f} {top + 7}v8m0 -4H{high:.1f}m0 -4v8" fill="none" stroke="{INK}"/>',
                text(WIDTH - 16, top + 15, f"{line.ratio():.2f}", 'text-anchor="end"'),
            ]
            top += LINE
    size = f'width="{WIDTH}" height="{top + 16}" viewBox="0 0 {WIDTH} {top + 16}"'
    head = f'<svg xmlns="http://www.w3.org/2000/svg" {size} role="img" font-family="sans-serif" font-size="13" fill="{INK}">'
    background = f'<rect width="{WIDTH}" height="{top + 16}" rx="8" fill="#ffffff"/>'
    return "\n".join([head, f"<title>{title}</title>", background, *parts, "</svg>\n"])
