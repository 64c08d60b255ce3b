"""Writes the types, bounds and generics of rustdoc's JSON as Rust.

The path of a type or a trait is written as `«path»`. `output` replaces it with a name that the file imports.
"""

from collections.abc import Iterable
from dataclasses import dataclass, replace

from api import Crate, Json, tagged
from names import Names


class Inexpressible(Exception):
    """The generated code can't state this. The message is the reason, by which such cases are counted."""


def marked(path: str) -> str:
    return f"«{path}»"


def angled(parts: Iterable[str]) -> str:
    text = ", ".join(parts)
    return f"<{text}>" if text else ""


def declared(*generics: Json) -> list[Json]:
    """The parameters of these generics, lifetimes first, without those that stand for an `impl Trait` argument."""
    params = [p for g in generics for p in g["params"] if not p["kind"].get("type", {}).get("is_synthetic")]
    return sorted(params, key=lambda param: "lifetime" not in param["kind"])


@dataclass(frozen=True)
class Syntax:
    names: Names
    crate: Crate
    # The replacement for `Self`.
    self_type: str = "Self"
    # The replacement for elided lifetimes.
    elided: str = "'_"
    # Whether a type without a usable path becomes `_`, which only the body of a function allows.
    infer: bool = False

    def type(self, type: Json) -> str:
        try:
            return self._type(*tagged(type))
        except Inexpressible:
            if self.infer:
                return "_"
            raise

    def _type(self, kind: str, inner: Json) -> str:
        match kind:
            case "resolved_path":
                return self.path(inner)
            case "generic":
                return self.self_type if inner == "Self" else inner
            case "primitive":
                return "!" if inner == "never" else inner
            case "tuple":
                return f"({', '.join(map(self.type, inner))}{',' if len(inner) == 1 else ''})"
            case "slice":
                return f"[{self.type(inner)}]"
            case "array":
                return f"[{self.type(inner['type'])}; {inner['len']}]"
            case "borrowed_ref":
                lifetime = self.lifetime(inner["lifetime"])
                target = self.type(inner["type"])
                if target.startswith(("dyn ", "impl ")) and " + " in target:
                    target = f"({target})"
                prefix = "&" if lifetime == "'_" else f"&{lifetime} "
                return f"{prefix}{'mut ' if inner['is_mutable'] else ''}{target}"
            case "dyn_trait":
                traits = [self._binder(each["generic_params"]) + self.path(each["trait"]) for each in inner["traits"]]
                lifetime = [self.lifetime(inner["lifetime"])] if inner["lifetime"] else []
                return f"dyn {' + '.join(traits + lifetime)}"
            case "impl_trait" if not self.infer:
                return f"impl {self.bounds(inner)}"
            case "function_pointer":
                inputs = [type for _, type in inner["sig"]["inputs"]]
                return f"{self._binder(inner['generic_params'])}fn{self._callable(inputs, inner['sig']['output'])}"
            case "qualified_path":
                owner = replace(self, infer=False).type(inner["self_type"])
                # The trait of `T::Item` has no name in the source, and its arguments are missing.
                if inner["trait"] and (inner["trait"]["path"] or not owner.isidentifier()):
                    owner = f"<{owner} as {self.path(inner['trait'])}>"
                return f"{owner}::{inner['name']}{self._arguments(inner['args'])}"
        raise Inexpressible(f"a type of the kind {kind}")

    def lifetime(self, name: str | None) -> str:
        return self.elided if name in (None, "'_") else str(name)

    def path(self, path: Json, constraints: Iterable[str] = ()) -> str:
        name = self.names.of_id(self.crate, path["id"])
        if name is None:
            owner = self.crate.summaries.get(path["id"], {"path": [self.crate.name]})["path"][0]
            is_ours = owner in self.names.api.crates
            raise Inexpressible("a type or trait without a public path" if is_ours else f"a type or trait of {owner}")
        return marked(name) + self._arguments(path["args"], constraints)

    def bounds(self, bounds: list[Json]) -> str:
        return " + ".join(self._bound(*tagged(bound)) for bound in bounds)

    def parameters(self, *generics: Json, lifetimes: Iterable[str] = ()) -> str:
        """The declaration `<'a, T: Bound>` of all these generics, and of further lifetimes."""
        return angled([*lifetimes, *map(self.parameter, declared(*generics))])

    def parameter(self, param: Json) -> str:
        kind, inner = tagged(param["kind"])
        if kind == "const":
            return f"const {param['name']}: {self.type(inner['type'])}"
        bounds = " + ".join(inner["outlives"]) if kind == "lifetime" else self.bounds(inner["bounds"])
        return f"{param['name']}: {bounds}" if bounds else param["name"]

    def where(self, *generics: Json, more: Iterable[str] = ()) -> str:
        predicates = [self._predicate(*tagged(each)) for g in generics for each in g["where_predicates"]] + list(more)
        return f" where {', '.join(predicates)}" if predicates else ""

    def _predicate(self, kind: str, inner: Json) -> str:
        if kind == "lifetime_predicate":
            return f"{inner['lifetime']}: {' + '.join(inner['outlives'])}"
        if kind == "bound_predicate":
            return f"{self._binder(inner['generic_params'])}{self.type(inner['type'])}: {self.bounds(inner['bounds'])}"
        raise Inexpressible(f"a predicate of the kind {kind}")

    def _bound(self, kind: str, inner: Json) -> str:
        if kind == "written":
            # Not rustdoc's: a bound that the generator adds.
            return inner
        if kind == "outlives":
            return self.lifetime(inner)
        if kind == "use":
            captures = [self.lifetime(name) if tag == "lifetime" else name for tag, name in map(tagged, inner)]
            return f"use<{', '.join(captures)}>"
        maybe = "?" if inner["modifier"] == "maybe" else ""
        return self._binder(inner["generic_params"]) + maybe + self.path(inner["trait"])

    def _binder(self, params: list[Json]) -> str:
        return f"for{angled(param['name'] for param in params)} " if params else ""

    def _callable(self, inputs: list[Json], output: Json) -> str:
        """`(A) -> B` of a function pointer or an `Fn` bound, which has its own scope of elided lifetimes."""
        inner = replace(self, elided="'_")
        return f"({', '.join(map(inner.type, inputs))})" + (f" -> {inner.type(output)}" if output else "")

    def _arguments(self, arguments: Json, constraints: Iterable[str] = ()) -> str:
        if arguments is None:
            return angled(constraints)
        kind, inner = tagged(arguments)
        if kind == "parenthesized":
            return self._callable(inner["inputs"], inner["output"])
        given = [self._argument(*tagged(argument)) for argument in inner["args"]]
        return angled([*given, *map(self._constraint, inner["constraints"]), *constraints])

    def _argument(self, kind: str, inner: Json) -> str:
        if kind == "lifetime":
            return self.lifetime(inner)
        return inner["expr"] if kind == "const" else self.type(inner)

    def _constraint(self, constraint: Json) -> str:
        kind, inner = tagged(constraint["binding"])
        value = f" = {self.type(inner['type'])}" if kind == "equality" else f": {self.bounds(inner)}"
        return constraint["name"] + value
