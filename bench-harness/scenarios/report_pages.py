"""Turns the figures of `report` into the tables of docs/benchmarks.md and the README, and puts them there."""

import json
import re
from dataclasses import dataclass, field
from pathlib import Path

import fast_path
import report_headline
import report_redis
from rows import FIGURES, USUAL, Row, head, number, spread, table
from servers import ROOT

PAGE, README, CHART = ROOT / "docs" / "benchmarks.md", ROOT / "README.md", ROOT / "docs" / "speed.svg"
# What each table compares, and the figures that it shows.
TABLES = {
    "reads": ("haypile / Kvrocks", ("cpu_us", "per_second", "p99_ms", "read_bytes")),
    "writes": ("haypile / Kvrocks", (*USUAL, "compacted")),
    "latency": ("haypile / Kvrocks", ("cpu_us", "per_second", "p50_ms", "p99_ms", "read_bytes", "written_bytes")),
    "redis": ("haypile / Redis", report_redis.SHOWN),
    "beyond-memory": ("haypile / Redis", (*report_redis.SHOWN, "resident_mib")),
    "replica": ("With a replica / without", ("cpu_us",)),
    "cluster": ("`majority` / `async`", ("cpu_us", "p50_ms", "p99_ms")),
    "transactions": ("On two nodes / on one", ("cpu_us", "per_second")),
}
MARKS = {**dict.fromkeys(["setup", *TABLES, "restart", "fast-paths"], PAGE), "speed": README}


@dataclass
class Report:
    setup: dict[str, str]
    sizes: dict[str, float]
    # The tables of each part, by name.
    parts: dict[str, dict[str, list[Row]]] = field(default_factory=dict)

    @staticmethod
    def read(path: Path) -> "Report":
        try:
            saved = json.loads(path.read_text())
            parts = {part: {name: [Row(**row) for row in rows] for name, rows in of.items()} for part, of in saved["parts"].items()}
            return Report(saved["setup"], saved["sizes"], parts)
        except (OSError, ValueError, KeyError, TypeError) as error:
            raise SystemExit(f"{path} cannot be read as a result of --json: {error}") from error

    def tables(self) -> dict[str, list[Row]]:
        return {name: rows for of in self.parts.values() for name, rows in of.items()}


def comparison(rows: list[Row], sides: str, figures: tuple[str, ...]) -> str:
    """The name of a load gives way to its number of operations, where both servers did the same."""
    titles, cells = head(sides, figures), [row.cells(figures) for row in rows]
    if "operations" not in rows[0].ours[0]:
        return table([titles[0], *titles[2:]], ([of[0], *of[2:]] for of in cells))
    counts = [f"{row.ours[0]['operations']:,.0f}" for row in rows]
    return table([titles[0], "Operations in a round", *titles[2:]], ([of[0], count, *of[2:]] for of, count in zip(cells, counts, strict=True)))


def gains(rows: list[Row]) -> str:
    cases = fast_path.cases(1)
    figures = [cases[row.name].figure for row in rows]
    cells = ([f"`{row.name}`", row.title, str(len(row.ours)), FIGURES[of][0], row.pair(of), row.ratio_and_range(of)] for row, of in zip(rows, figures, strict=True))
    return table(["Fast path", "Load", "Rounds", "Figure", "With / without", "Ratio"], cells)


def blocks(report: Report) -> dict[str, str]:
    """The text for each mark, as far as it was measured."""
    tables = report.tables()
    found = {"setup": table(["", ""], report.setup.items())}
    found |= {name: comparison(tables[name], *shown) for name, shown in TABLES.items() if name in tables}
    if "writes" in tables:
        last = tables["writes"][-1]
        files = " and ".join(f"{turns[-1]['files_mib']:,.0f}" for turns in (last.ours, last.theirs))
        memory = " and ".join(f"{mib:,.0f}" for mib in last.both("resident_mib"))
        found["writes"] += f"\n\nThe resident memory of haypile and Kvrocks peaked at {memory} MiB. Their data files ended at {files} MiB."
    if "latency" in tables:
        steady = tables["latency"][-1]
        ours, theirs = (" / ".join(number(turn["p99_ms"]) for turn in turns) for turns in (steady.ours, steady.theirs))
        found["latency"] += f"\n\nAt the fixed rate, the p99 of each round was {ours} ms for haypile, and {theirs} ms for Kvrocks."
    if "restart" in tables:
        seconds = spread([turn["seconds"] for turn in tables["restart"][0].ours], 1)
        found["restart"] = f"After `kill -9` at the end of a burst of pipelined SETs, this node answers again in {seconds} seconds."
    if "fast-paths" in tables:
        found["fast-paths"] = gains(tables["fast-paths"])
    if {"reads", "latency", "redis"} <= set(tables):
        found["speed"] = report_headline.section(report.setup, report.sizes["budget_mib"], tables)
    return found


def marked(name: str) -> re.Pattern[str]:
    return re.compile(rf"(?<=<!-- measured: {name} -->\n).*?(?=<!-- end -->)", re.DOTALL)


def require_marks() -> None:
    for name, page in MARKS.items():
        if not marked(name).search(page.read_text()):
            raise SystemExit(f"{page} has no place marked <!-- measured: {name} -->")


def write(report: Report) -> None:
    for name, text in blocks(report).items():
        before, after = marked(name).split(MARKS[name].read_text(), maxsplit=1)
        MARKS[name].write_text(f"{before}\n{text}\n\n{after}")
    CHART.write_text(report_headline.chart(report.setup, report.tables()))
