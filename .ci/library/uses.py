"""For each exported item, a line of Rust that compiles as long as a program can use the item as it can now."""

import re
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field, replace
from functools import partial

from exports import Exports, Item, Json
from spelling import Speller, UnnameableError, angled

# Of the traits that the compiler implements by itself, those that programs depend on.
AUTO_TRAITS = ("Send", "Sync")
# No program asks for these.
NO_BOUNDS = ("Drop", "StructuralPartialEq", "TrivialClone")


def written(generics: Json) -> list[Json]:
    """The parameters, without those that stand for `impl Trait`."""
    return [one for one in generics["params"] if not one["kind"].get("type", {}).get("is_synthetic")]


@dataclass(frozen=True)
class Scope:
    """The generic parameters that are declared where an item stands."""

    speller: Speller
    parameters: list[str] = field(default_factory=list)
    predicates: list[str] = field(default_factory=list)

    def within(self, generics: Json) -> "Scope":
        parameters = [*self.parameters, *map(self.speller.parameter, written(generics))]
        predicates = [*self.predicates, *map(self.speller.predicate, generics["where_predicates"])]
        return Scope(self.speller, parameters, predicates)

    def function(self, signature: str, body: str, qualifiers: str = "") -> str:
        parameters = sorted(self.parameters, key=lambda one: not one.startswith("'"))
        where = f" where {', '.join(self.predicates)}" if self.predicates else ""
        return f"{qualifiers}fn f{angled(parameters)}{signature}{where} {{ {body} }}"


def call(scope: Scope, path: str, function: Json) -> str:
    """A function with the same signature that calls this one."""
    scope = scope.within(function["generics"])
    inputs, of_result = function["sig"]["inputs"], scope.speller
    types = [scope.speller.type(given) for _, given in inputs]
    if inputs and inputs[0][0] == "self" and "borrowed_ref" in inputs[0][1]:
        # Only in a method does the result borrow from the first of several references.
        named = inputs[0][1]["borrowed_ref"]["lifetime"]
        of_result = replace(scope.speller, elided=named or "'own")
        types[0] = of_result.type(inputs[0][1])
        scope = replace(scope, parameters=scope.parameters + ([] if named else ["'own"]))
    explicit = [one["name"] for one in written(function["generics"]) if "lifetime" not in one["kind"]]
    names = [f"a{at}" for at in range(len(types))]
    body = f"{path}{'::' if explicit else ''}{angled(explicit)}({', '.join(names)})"
    header = function["header"]
    qualifiers = "".join(f"{word} " for word in ("const", "async", "unsafe") if header[f"is_{word}"])
    arguments = ", ".join(f"{name}: {given}" for name, given in zip(names, types, strict=True))
    signature = f"({arguments}){of_result.result(function['sig']['output'])}"
    return scope.function(signature, body + (".await" if header["is_async"] else ""), qualifiers)


def value(scope: Scope, path: str, item: Item) -> str:
    if item.kind == "function":
        return call(scope, path, item.inner)
    given = replace(scope.speller, elided="'static").type(item.inner["type"])
    if item.kind == "static":
        return scope.function(f"() -> *const {given}", f"&raw const {path}")
    return scope.function(f"() -> {given}", path)


def of_type(speller: Speller, path: str, item: Item) -> tuple[Scope, str]:
    generics = item.inner["generics"]
    return Scope(speller).within(generics), path + angled([one["name"] for one in generics["params"]])


def same_type(speller: Speller, path: str, item: Item) -> str:
    scope, own = of_type(speller, path, item)
    if item.kind == "type_alias":
        other = speller.operand(item.inner["type"])
        if " as " in other:
            # An alias does not declare the bounds that this needs.
            raise UnnameableError(other)
    else:
        other = of_type(speller, speller.exports.shortest[item], item)[1]
    return scope.function(f"(a: *mut {own}) -> *mut {other}", "a")


def fields(item: Item) -> Iterator[Item]:
    kind = item.inner["kind"]
    if isinstance(kind, dict):
        (listed,) = kind.values()
        yield from item.members(listed["fields"] if isinstance(listed, dict) else listed)


def part(speller: Speller, path: str, item: Item, pattern: str, member: Item | None) -> str:
    """Matches a struct or a variant, and one of its fields. It may get more of them."""
    scope, own = of_type(speller, path, item)
    if member is None:
        return scope.function(f"(a: &{own})", f"if let {pattern} {{ .. }} = a {{}}")
    given = replace(speller, own_type=own).type(member.inner)
    body = f"if let {pattern} {{ {member.name}: b, .. }} = a {{ let _: *const {given} = b; }}"
    return scope.function(f"(a: &{own})", body)


def of_block(speller: Speller, block: Item) -> Scope:
    """The scope of an `impl`. Its anonymous lifetimes get names."""
    names: list[str] = []

    def name(_: re.Match[str]) -> str:
        names.append(f"'i{len(names)}")
        return names[-1]

    own = re.sub(r"'_\b", name, speller.type(block.inner["for"]))
    return Scope(replace(speller, own_type=own), names).within(block.inner["generics"])


def associated(speller: Speller, block: Item, member: Item) -> str:
    scope = of_block(speller, block)
    return value(scope, f"<{scope.speller.own_type}>::{member.name}", member)


def implemented(speller: Speller, block: Item) -> str:
    scope = of_block(speller, block)
    trait = replace(scope.speller, elided="'static").path(block.inner["trait"])
    return scope.function(f"(a: {scope.speller.own_type}) -> impl {trait}", "a")


def of_trait(speller: Speller, path: str, trait: Item, member: Item) -> str:
    scope, own = of_type(replace(speller, own_type="Own"), path, trait)
    scope = replace(scope, parameters=[*scope.parameters, f"Own: {own}"])
    if member.kind == "assoc_type":
        return scope.function(f"(a: <Own as {own}>::{member.name})", "")
    return value(scope, f"<Own as {own}>::{member.name}", member)


Use = tuple[str, Callable[[], str]]


def of_blocks(speller: Speller, path: str, item: Item) -> Iterator[Use]:
    has_only_lifetimes = all("lifetime" in one["kind"] for one in item.inner["generics"]["params"])
    for block in item.members(item.inner["impls"]):
        trait = block.inner["trait"]
        if trait is None:
            for member in block.members(block.inner["items"]):
                yield f"{path}::{member.name}", partial(associated, speller, block, member)
            continue
        name = trait["path"].rpartition("::")[2]
        is_wanted = has_only_lifetimes and name in AUTO_TRAITS if block.inner["is_synthetic"] else True
        is_own = not (block.inner["blanket_impl"] or block.inner["is_negative"])
        if is_wanted and is_own and name not in NO_BOUNDS:
            yield f"{path} as {name}", partial(implemented, speller, block)


def of_members(speller: Speller, path: str, item: Item) -> Iterator[Use]:
    if item.kind == "trait":
        for member in item.members(item.inner["items"]):
            yield f"{path}::{member.name}", partial(of_trait, speller, path, item, member)
        return
    is_enum = item.kind == "enum"
    for owner in item.members(item.inner["variants"]) if is_enum else [item]:
        pattern = f"{path}::{owner.name}" if is_enum else path
        for member in fields(owner):
            yield f"{pattern}.{member.name}", partial(part, speller, path, item, pattern, member)
        if is_enum:
            yield pattern, partial(part, speller, path, item, pattern, None)
    yield from of_blocks(speller, path, item)


def of_item(exports: Exports, path: str, item: Item | None) -> Iterator[Use]:
    yield path, lambda: f"use {path} as _;"
    if item is None:
        return
    speller = Speller(exports, item.crate)
    if item.kind in ("function", "constant", "static"):
        yield path, partial(value, Scope(speller), path, item)
    if item.kind in ("struct", "enum", "type_alias"):
        yield path, partial(same_type, speller, path, item)
    if item.kind in ("struct", "enum", "trait") and exports.shortest[item] == path:
        yield from of_members(speller, path, item)


def lines(exports: Exports) -> set[str]:
    """A use that no program could write down is a comment with the item's name."""
    found = set()
    for path, item in exports.all:
        for name, write in of_item(exports, path, item):
            try:
                found.add(f"const _: () = {{ {write()} }};")
            except UnnameableError:
                found.add(f"// {name}")
    return found
