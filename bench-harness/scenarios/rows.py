"""The figures of two servers that took turns under one load, and the tables that show them."""

import math
import secrets
import statistics
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass

# The figures of one server in one round, by name. CPU time and bytes are for one operation.
Turn = dict[str, float]

# The title of each figure, and how its rounds are combined. Costs take the mean: a compaction falls into one round and not into
# the next, and a median would leave it out.
FIGURES: dict[str, tuple[str, Callable[[list[float]], float]]] = {
    "cpu_us": ("CPU, µs", statistics.fmean),
    "read_bytes": ("Bytes read", statistics.fmean),
    "written_bytes": ("Bytes written", statistics.fmean),
    "per_second": ("Per second", statistics.median),
    "p50_ms": ("p50, ms", statistics.median),
    "p99_ms": ("p99, ms", statistics.median),
    "compacted": ("Rounds with a compaction", sum),
    "resident_mib": ("Peak memory, MiB", max),
}
USUAL = ("cpu_us", "per_second", "p99_ms", "read_bytes", "written_bytes")


def table(head: Iterable[str], rows: Iterable[Iterable[str]]) -> str:
    titles = list(head)
    return "\n".join([line(titles), "|---" * len(titles) + "|", *map(line, rows)])


def line(cells: Iterable[str]) -> str:
    return f"| {' | '.join(cells)} |"


def number(figure: float) -> str:
    digits = 0 if figure >= 20 or figure == round(figure) else 1 if figure >= 2 else 2
    return f"{figure:,.{digits}f}"


def spread(figures: list[float], digits: int) -> str:
    """Median and range."""
    return f"{statistics.median(figures):.{digits}f} ({min(figures):.{digits}f} to {max(figures):.{digits}f})"


def divided(ours: float, theirs: float) -> float:
    return ours / theirs if theirs else math.inf if ours else 1


@dataclass
class Row:
    """One load, with a turn of each server for each round."""

    name: str
    title: str
    ours: list[Turn]
    theirs: list[Turn]

    def both(self, figure: str) -> tuple[float, float]:
        ours, theirs = (FIGURES[figure][1]([turn[figure] for turn in turns]) for turns in (self.ours, self.theirs))
        return ours, theirs

    def pair(self, figure: str) -> str:
        return " / ".join(map(number, self.both(figure)))

    def ratio(self, figure: str = "cpu_us") -> float:
        return divided(*self.both(figure))

    def range(self, figure: str = "cpu_us") -> tuple[float, float]:
        ratios = [divided(our[figure], their[figure]) for our, their in zip(self.ours, self.theirs, strict=True)]
        return min(ratios), max(ratios)

    def ratio_and_range(self, figure: str = "cpu_us") -> str:
        low, high = self.range(figure)
        return f"{self.ratio(figure):.2f}" + (f" ({low:.2f} to {high:.2f})" if len(self.ours) > 1 else "")

    def cells(self, figures: Sequence[str] = USUAL) -> list[str]:
        return [self.title, f"`{self.name}`", self.ratio_and_range(), *map(self.pair, figures)]


def head(sides: str, figures: Sequence[str] = USUAL) -> list[str]:
    """The titles for `Row.cells`."""
    return [sides, "Name", "CPU ratio", *(FIGURES[figure][0] for figure in figures)]


def shown(row: Row, figures: Sequence[str] = USUAL) -> Row:
    print(line(row.cells(figures)), flush=True)
    return row


def new_seed() -> list[str]:
    """With the keys of an earlier round or run, a server would read what it has cached."""
    return ["--seed", str(secrets.randbits(60))]


def alternating(name: str, title: str, rounds: int, turn: Callable[[int, list[str]], Turn]) -> Row:
    """`turn` gets 0 for our server or 1 for theirs, and the round's seed as options of `haypile bench`."""
    turns: tuple[list[Turn], list[Turn]] = ([], [])
    for at in range(rounds):
        seed = new_seed()
        # A slow drift of the machine then affects both alike.
        for side in (1, 0) if at % 2 else (0, 1):
            turns[side].append(turn(side, seed))
    return Row(name, title, *turns)
