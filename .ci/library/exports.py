"""What the crate `haypile` exports, and by which paths, according to rustdoc's JSON of the workspace."""

import json
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

Json = Any
NAMESPACES = {"function": "value", "constant": "value", "static": "value", "macro": "macro"}


class Crate:
    def __init__(self, file: Path) -> None:
        described = json.loads(file.read_text())
        self.index: Json = described["index"]
        self.paths: Json = described["paths"]
        self.root: int = described["root"]

    def item(self, number: int) -> "Item":
        return Item(self, number)


@dataclass(frozen=True)
class Item:
    crate: Crate
    number: int

    @property
    def json(self) -> Json:
        return self.crate.index[str(self.number)]

    @property
    def name(self) -> str:
        return str(self.json["name"])

    @property
    def kind(self) -> str:
        return str(next(iter(self.json["inner"])))

    @property
    def inner(self) -> Json:
        return self.json["inner"][self.kind]

    @property
    def is_internal(self) -> bool:
        """Whether it is marked as no part of the library, although it belongs to a type that is."""
        is_hidden = {"other": "#[doc(hidden)]"} in self.json["attrs"]
        return is_hidden and (self.json["docs"] or "").startswith("Internal")

    def members(self, numbers: list[int | None]) -> Iterator["Item"]:
        """A private field of a tuple has no number."""
        found = (self.crate.item(number) for number in numbers if number is not None)
        return (member for member in found if not member.is_internal)


class Exports:
    def __init__(self, directory: Path) -> None:
        crates = {file.stem: Crate(file) for file in directory.glob("haypile*.json")}
        self.defined = {
            (tuple(summary["path"]), summary["kind"]): crate.item(int(number))
            for crate in crates.values()
            for number, summary in crate.paths.items()
            if summary["crate_id"] == 0 and number in crate.index
        }
        top = crates["haypile"]
        self.all = list(self._below(top.item(top.root), "haypile"))
        self.shortest: dict[Item, str] = {}
        for path, item in sorted(self.all, key=lambda found: (found[0].count("::"), found[0])):
            if item is not None:
                self.shortest.setdefault(item, path)

    def resolve(self, crate: Crate, number: int) -> Item | None:
        """The item that a crate means by this number, unless that is of another project."""
        if str(number) in crate.index and crate.item(number).json["crate_id"] == 0:
            return crate.item(number)
        summary = crate.paths.get(str(number))
        return self.defined.get((tuple(summary["path"]), summary["kind"])) if summary else None

    def names(self, module: Item) -> dict[tuple[str, str], Item | None]:
        """The public names of a module, each with its namespace."""
        own: dict[tuple[str, str], Item | None] = {}
        globbed: dict[tuple[str, str], Item | None] = {}
        for child in map(module.crate.item, module.inner["items"]):
            is_use = child.kind == "use"
            item = self.resolve(module.crate, child.inner["id"]) if is_use else child
            if is_use and child.inner["is_glob"]:
                assert item is not None and item.kind == "module", f"a glob of {child.inner['source']}"
                globbed |= self.names(item)
            elif child.json["visibility"] == "public":
                name = child.inner["name"] if is_use else child.name
                own[name, NAMESPACES.get(item.kind, "type") if item else "type"] = item
        return globbed | own

    def _below(self, module: Item, prefix: str) -> Iterator[tuple[str, Item | None]]:
        for (name, _), item in self.names(module).items():
            yield f"{prefix}::{name}", item
            if item is not None and item.kind == "module":
                yield from self._below(item, f"{prefix}::{name}")
