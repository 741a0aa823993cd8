"""Writes the types of rustdoc's JSON as a program outside of haypile would."""

from dataclasses import dataclass, replace

from exports import Crate, Exports, Json

# rustdoc names the module that defines a type, which is mostly private. These are exported below the top.
PUBLIC_MODULES = (
    "std::sync::atomic",
    "std::sync::mpsc",
    "std::os::fd",
    "dial::access",
    "dial::client",
    "dial::decode",
    "dial::session",
    "dial::stream",
    "dial::trust",
    "serde::de",
    "tokio::sync::mpsc",
    "tokio::sync::oneshot",
    "tokio::io",
    "tracing::metadata",
    "tracing_subscriber::reload",
)
REEXPORTED = {"core": "std", "alloc": "std", "serde_core": "serde", "clap_builder": "clap", "tracing_core": "tracing"}
# The tests of the package `haypile` cannot name these.
NO_DEPENDENCIES = ("crc", "equivalent", "http", "mlua", "openssl", "ring", "rustls")


class UnnameableError(Exception):
    """A program can get a value of this type, but cannot write the type."""


def foreign(defined: list[str]) -> str:
    crate, name = REEXPORTED.get(defined[0], defined[0]), defined[-1]
    path = "::".join([crate, *defined[1:]])
    usual = f"std::{defined[1]}" if crate == "std" else crate
    return next((module for module in PUBLIC_MODULES if path.startswith(f"{module}::")), usual) + f"::{name}"


def angled(parts: list[str]) -> str:
    return f"<{', '.join(parts)}>" if parts else ""


@dataclass(frozen=True)
class Speller:
    exports: Exports
    crate: Crate
    # What `Self` stands for.
    own_type: str = "Self"
    # What an elided lifetime stands for.
    elided: str = "'_"

    def path(self, path: Json) -> str:
        item = self.exports.resolve(self.crate, path["id"])
        defined = self.crate.paths.get(str(path["id"]), {}).get("path")
        if item in self.exports.shortest:
            name = self.exports.shortest[item]
        elif item is None and defined and not defined[0].startswith("haypile") and defined[0] not in NO_DEPENDENCIES:
            name = foreign(defined)
        else:
            raise UnnameableError(path["path"])
        return name + self.arguments(path["args"])

    def arguments(self, arguments: Json) -> str:
        match arguments:
            case {"parenthesized": {"inputs": inputs, "output": output}}:
                return self.call(inputs, output)
            case {"angle_bracketed": {"args": given, "constraints": constraints}}:
                return angled([*map(self.argument, given), *map(self.constraint, constraints)])
        return ""

    def call(self, inputs: list[Json], output: Json) -> str:
        inner = replace(self, elided="'_")
        return f"({', '.join(map(inner.type, inputs))})" + (f" -> {inner.operand(output)}" if output else "")

    def result(self, output: Json) -> str:
        return f" -> {self.type(output)}" if output else ""

    def argument(self, argument: Json) -> str:
        match argument:
            case {"lifetime": lifetime}:
                return self.lifetime(lifetime)
            case {"type": given}:
                return self.type(given)
        return self.constant(argument["const"]["value"] or argument["const"]["expr"])

    def constant(self, text: str) -> str:
        # A single letter is a parameter.
        if not (text.isdigit() or len(text) == 1):
            raise UnnameableError(text)
        return text

    def constraint(self, constraint: Json) -> str:
        if "equality" in constraint["binding"]:
            return f"{constraint['name']} = {self.type(constraint['binding']['equality']['type'])}"
        return f"{constraint['name']}: {self.bounds(constraint['binding']['constraint'])}"

    def lifetime(self, name: str | None) -> str:
        return self.elided if name in (None, "'_") else str(name)

    def binder(self, parameters: list[Json]) -> str:
        return f"for{angled([one['name'] for one in parameters])} " if parameters else ""

    def bound(self, bound: Json) -> str:
        match bound:
            case {"outlives": lifetime}:
                return self.lifetime(lifetime)
            case {"use": captured}:
                names = (next(iter(one.values())) for one in captured)
                return f"use<{', '.join(self.lifetime(name) for name in names)}>"
        of = bound["trait_bound"]
        maybe = "?" if of["modifier"] == "maybe" else ""
        return self.binder(of["generic_params"]) + maybe + self.path(of["trait"])

    def bounds(self, bounds: list[Json]) -> str:
        return " + ".join(map(self.bound, bounds))

    def type(self, given: Json) -> str:
        match given:
            case {"resolved_path": path}:
                return self.path(path)
            case {"generic": "Self"}:
                return self.own_type
            case {"primitive": "never"}:
                return "!"
            case {"generic": name} | {"primitive": name}:
                return str(name)
            case {"tuple": parts}:
                return f"({', '.join(map(self.type, parts))}{',' if len(parts) == 1 else ''})"
            case {"slice": element}:
                return f"[{self.type(element)}]"
            case {"array": {"type": element, "len": length}}:
                return f"[{self.type(element)}; {self.constant(length)}]"
            case {"borrowed_ref": {"lifetime": lifetime, "is_mutable": is_mutable, "type": target}}:
                named = f"{self.lifetime(lifetime)} ".removeprefix("'_ ")
                return f"&{named}{'mut ' if is_mutable else ''}{self.operand(target)}"
            case {"raw_pointer": {"is_mutable": is_mutable, "type": target}}:
                return f"*{'mut' if is_mutable else 'const'} {self.operand(target)}"
            case {"impl_trait": bounds}:
                return f"impl {self.bounds(bounds)}"
            case {"dyn_trait": {"traits": traits, "lifetime": lifetime}}:
                parts = [self.binder(one["generic_params"]) + self.path(one["trait"]) for one in traits]
                return "dyn " + " + ".join(parts + ([self.lifetime(lifetime)] if lifetime else []))
            case {"function_pointer": {"sig": signature, "generic_params": parameters}}:
                inputs = [one for _, one in signature["inputs"]]
                return f"{self.binder(parameters)}fn{self.call(inputs, signature['output'])}"
            case {"qualified_path": {"name": name, "self_type": owner, "trait": trait, "args": arguments}}:
                of = f"<{self.type(owner)} as {self.path(trait)}>" if trait["path"] else self.type(owner)
                return f"{of}::{name}{self.arguments(arguments)}"
        raise ValueError(f"a type of a new kind: {given}")

    def operand(self, given: Json) -> str:
        text = self.type(given)
        return f"({text})" if text.startswith(("dyn ", "impl ")) and " + " in text else text

    def parameter(self, parameter: Json) -> str:
        match parameter["kind"]:
            case {"const": {"type": given}}:
                return f"const {parameter['name']}: {self.type(given)}"
            case {"lifetime": {"outlives": longer}}:
                bounds = " + ".join(longer)
            case kind:
                bounds = self.bounds(kind["type"]["bounds"])
        return f"{parameter['name']}: {bounds}" if bounds else str(parameter["name"])

    def predicate(self, predicate: Json) -> str:
        if of := predicate.get("lifetime_predicate"):
            return f"{of['lifetime']}: {' + '.join(of['outlives'])}"
        of = predicate["bound_predicate"]
        return f"{self.binder(of['generic_params'])}{self.type(of['type'])}: {self.bounds(of['bounds'])}"
