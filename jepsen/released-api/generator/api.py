"""Reads the rustdoc JSON of one release, and finds the public paths of each item, across all its crates."""

import json
from collections import defaultdict
from collections.abc import Iterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

Json = Any
# The version of rustdoc's JSON that this generator understands. Rust 1.100 writes it.
FORMAT_VERSION = 61


def tagged(value: Json) -> tuple[str, Json]:
    """The variant and the content of an enum in rustdoc's JSON."""
    return (value, None) if isinstance(value, str) else next(iter(value.items()))


class Crate:
    def __init__(self, file: Path) -> None:
        data = json.loads(file.read_text())
        if data["format_version"] != FORMAT_VERSION:
            raise SystemExit(f"{file} has format {data['format_version']}, not {FORMAT_VERSION}: use Rust 1.100")
        self.name = file.stem
        self.root: int = data["root"]
        self.items: dict[int, Json] = {int(id): item for id, item in data["index"].items()}
        self.summaries: dict[int, Json] = {int(id): summary for id, summary in data["paths"].items()}
        self.ids = {(tuple(s["path"]), s["kind"]): id for id, s in self.summaries.items() if s["crate_id"] == 0}


@dataclass(frozen=True)
class Item:
    crate: Crate
    id: int
    json: Json = field(compare=False)

    @property
    def name(self) -> str:
        return self.json["name"]

    @property
    def kind(self) -> str:
        return tagged(self.json["inner"])[0]

    @property
    def inner(self) -> Json:
        return tagged(self.json["inner"])[1]

    def children(self, ids: list[int | None]) -> list[Item]:
        """The items with these IDs, without the private ones."""
        return [Item(self.crate, id, self.crate.items[id]) for id in ids if id is not None and id in self.crate.items]


class Api:
    def __init__(self, directory: Path) -> None:
        self.crates = {file.stem: Crate(file) for file in sorted(directory.glob("fleetline*.json"))}
        # Every public path. Its items are missing if it re-exports something of a third party.
        self.exports: dict[str, list[Item]] = {}
        self.paths: dict[Item, list[str]] = defaultdict(list)
        for crate in self.crates.values():
            self._walk(Item(crate, crate.root, crate.items[crate.root]), crate.name)

    def find(self, crate: Crate, id: int | None) -> Item | None:
        """The item that `crate` refers to with this ID, if a crate of the release defines it."""
        if id is None:
            return None
        if id in crate.items and crate.items[id]["crate_id"] == 0:
            return Item(crate, id, crate.items[id])
        summary = crate.summaries.get(id)
        if summary is None or (owner := self.crates.get(summary["path"][0])) is None:
            return None
        id = owner.ids.get((tuple(summary["path"]), summary["kind"]))
        return Item(owner, id, owner.items[id]) if id in owner.items and id is not None else None

    def main_path(self, item: Item) -> str | None:
        """The best of an item's public paths: in its own crate, with its own name, and short."""

        def rank(path: str) -> tuple[bool, bool, int, str]:
            parts = path.split("::")
            return parts[0] != item.crate.name, parts[-1] != item.name, len(parts), path

        return min(self.paths.get(item, []), key=rank, default=None)

    def impls(self) -> Iterator[Item]:
        """All implementations, without the copies of blanket implementations that rustdoc adds to each type."""
        for crate in self.crates.values():
            for id, item in crate.items.items():
                if item["crate_id"] == 0 and "impl" in item["inner"] and not item["inner"]["impl"]["blanket_impl"]:
                    yield Item(crate, id, item)

    def _walk(self, module: Item, prefix: str) -> None:
        for name, item in self._members(module):
            path = f"{prefix}::{name}"
            items = self.exports.setdefault(path, [])
            if item is not None and item not in items:
                items.append(item)
                self.paths[item].append(path)
                if item.kind == "module":
                    self._walk(item, path)

    def _members(self, module: Item) -> list[tuple[str, Item | None]]:
        named: list[tuple[str, Item | None]] = []
        globbed: list[tuple[str, Item | None]] = []
        for child in module.children(module.inner["variants" if module.kind == "enum" else "items"]):
            if child.kind == "use":
                target = self.find(child.crate, child.inner["id"])
                if not child.inner["is_glob"]:
                    named.append((child.inner["name"], target))
                elif target is None:
                    raise SystemExit(f"{module.crate.name}: can't list the names of `{child.inner['source']}::*`")
                else:
                    globbed += self._members(target)
            elif child.json["visibility"] == "public" or child.kind == "variant":
                named.append((child.name, child))
        names = {name for name, _ in named}
        return [member for member in named + [m for m in globbed if m[0] not in names] if member[0] != "_"]
