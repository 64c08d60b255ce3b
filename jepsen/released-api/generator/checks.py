"""Turns each public item of a release into Rust that compiles only while the item is compatible.

The macros and helper functions that this Rust uses are in `src/support.rs`.
"""

import re
from collections import Counter
from collections.abc import Callable, Iterator
from dataclasses import dataclass, replace
from functools import partial

from api import Item, Json, tagged
from names import Names
from syntax import Inexpressible, Syntax, angled, declared, marked

# This crate's enums and structs, and those that it re-exports, may not gain variants or fields.
CLIENT = "fleetline_client"
AUTO_TRAITS = {"Send", "Sync", "Unpin"}
# Implemented by the compiler or by a derive, and not usable as a bound.
INTERNAL_TRAITS = {"Drop", "StructuralPartialEq", "TrivialClone"}
# Names for lifetimes that the release elides, in a function's result and in the header of an `impl`.
RESULT_LIFETIME = "'ret"
IMPL_LIFETIME = "'imp"
# These are `const` only without the feature `zoo`, which development builds enable.
ZOO_HOOKS = {"fleetline_types::mutant", "fleetline_types::situation"}
KEYWORDS = {"as", "async", "else", "final", "for", "gen", "if", "in", "match", "move", "ref", "type", "use", "where"}
NO_GENERICS: Json = {"params": [], "where_predicates": []}


@dataclass(frozen=True, order=True)
class Check:
    """Checks with the same `opening` share one Rust item, in which `separator` joins their `code`."""

    # The path of what is checked, which starts with its crate.
    subject: str
    kind: str
    code: str
    opening: str = ""
    separator: str = ""
    closing: str = ""


class Checks:
    """The checks of one release."""

    def __init__(self, names: Names) -> None:
        self.names = names
        self.api = names.api
        self.all: set[Check] = set()
        # The reasons why something is not checked, or only in part.
        self.gaps: Counter[str] = Counter()
        for path in self.api.exports:
            module, name = path.rsplit("::", 1)
            self.all.add(Check(path, "path", name, f"const _: () = {{ use {module}::{{", ", ", "}; };"))
        for item in self.api.paths:
            self._item(item)
        for impl in self.api.impls():
            self._add("trait implementation" if impl.inner["trait"] else "methods", partial(self._impl, impl))

    def _add(self, what: str, checks: Callable[[], Iterator[Check]]) -> None:
        try:
            self.all.update(checks())
        except Inexpressible as reason:
            self.gaps[f"{what}: not checked because of {reason}"] += 1

    def _item(self, item: Item) -> None:
        path = self.api.main_path(item)
        assert path is not None
        syntax = Syntax(self.names, item.crate)
        if item.kind in ("struct", "enum", "type_alias"):
            self._add(item.kind, partial(self._type, item, path))
        elif item.kind == "trait":
            self._add("trait", partial(self._trait, item, path))
        elif item.kind == "function":
            for each in self._all_paths(item, path):
                self._add("function", partial(self._call, syntax, item, each, each, NO_GENERICS))
        elif item.kind in ("constant", "static"):
            for each in self._all_paths(item, path):
                module, name = each.rsplit("::", 1)
                code = f"{name}: {self._inferred(syntax, item.inner['type'], 'constant')}"
                opening = f"fn constants() {{ use {module} as m; constants!(m;"
                self.all.add(Check(each, "constant", code, opening, ", ", ") }"))
        elif item.kind != "module":
            self.gaps[f"{item.kind}: only the path is checked"] += 1

    def _all_paths(self, item: Item, main: str) -> set[str]:
        return {main, *self.api.paths[item]}

    def _is_client(self, item: Item) -> bool:
        return any(path.startswith(f"{CLIENT}::") for path in self.api.paths.get(item, []))

    def _inferred(self, syntax: Syntax, type: Json, what: str) -> str:
        """The type, with `_` for the parts that can't be named."""
        try:
            return syntax.type(type)
        except Inexpressible as reason:
            self.gaps[f"{what}: partly checked because of {reason}"] += 1
            return lenient(syntax, type)

    def _type(self, item: Item, path: str) -> Iterator[Check]:
        generics = item.inner["generics"]
        arguments = angled(param["name"] for param in declared(generics))
        type = marked(path) + arguments
        syntax = Syntax(self.names, item.crate, type)

        def function(suffix: str, argument: str) -> str:
            name = f"{path.split('::')[-1]}_{suffix}"
            return f"fn {name}{syntax.parameters(generics)}(x: {argument}){syntax.where(generics)}"

        for other in self._all_paths(item, path) - {path}:
            yield Check(other, "re-export", f"{function('alias', f'&{type}')} {{ of(x).is::<{other}{arguments}>() }}")
        if item.kind == "type_alias":
            target = self._inferred(syntax, item.inner["type"], "type alias")
            yield Check(path, "type alias", f"{function('alias', f'&{type}')} {{ of(x).is::<{target}>() }}")
        elif item.kind == "struct":
            yield from self._struct(syntax, item, path, function)
        else:
            yield from self._enum(syntax, item, path, function)

    def _fields(self, syntax: Syntax, item: Item) -> tuple[str, dict[str, str], bool]:
        """The shape of a struct or a variant, the types of its public fields, and whether it can be constructed."""
        shape, inner = tagged(item.inner["kind"])
        if inner is None:
            shape, ids, has_private = "unit", [], False
        elif shape == "tuple":
            ids, has_private = inner, None in inner
        else:
            shape, ids, has_private = "named", inner["fields"], inner["has_stripped_fields"]
        fields = {identifier(field.name): self._inferred(syntax, field.inner, "field") for field in item.children(ids)}
        return shape, fields, not has_private and "non_exhaustive" not in item.json["attrs"]

    def _struct(self, syntax: Syntax, item: Item, path: str, function: Callable[[str, str], str]) -> Iterator[Check]:
        type = syntax.self_type
        shape, fields, is_open = self._fields(syntax, item)
        for name, field in fields.items():
            opening = f"{function('fields', f'&{type}')} {{ fields!(x;"
            yield Check(f"{path}::{name}", "field", f"{name}: {field}", opening, ", ", ") }")
        if not is_open:
            return
        if shape == "named":
            # Fails if the struct gains a private field or `#[non_exhaustive]`. A new public field is fine.
            traits = [impl.inner["trait"] for impl in item.children(item.inner["impls"])]
            literal = "" if any(trait and trait["path"] == "Drop" for trait in traits) else f"{marked(path)} {{ ..x }}"
        else:
            literal = marked(path) + (f"({', '.join(f'x.{name}' for name in fields)})" if shape == "tuple" else "")
        if literal:
            yield Check(path, "literal", f"{function('literal', type)} {{ {literal}; }}")
        if self._is_client(item):
            pattern = complete_pattern(marked(path), fields)
            yield Check(path, "complete pattern", f"{function('complete', f'&{type}')} {{ let {pattern} = x; }}")

    def _enum(self, syntax: Syntax, item: Item, path: str, function: Callable[[str, str], str]) -> Iterator[Check]:
        type = syntax.self_type
        patterns = []
        for variant in item.children(item.inner["variants"]):
            shape, fields, is_open = self._fields(syntax, variant)
            code = variant.name
            if shape == "named" or not is_open:
                code += f" {{ {', '.join(f'{name}: {field}' for name, field in fields.items())} }}"
            elif shape == "tuple":
                code += f"({', '.join(fields.values())})"
            opening = f"{function('variants', f'&mut {type}')} {{ variants!(x, {marked(path)};"
            yield Check(f"{path}::{variant.name}", "variant", code, opening, ", ", ") }")
            name = f"{marked(path)}::{variant.name}"
            patterns.append(complete_pattern(name, fields) if is_open else f"{name} {{ .. }}")
        if self._is_client(item) and "non_exhaustive" not in item.json["attrs"]:
            arms = f"{' | '.join(sorted(patterns))} => {{}}" if patterns else ""
            yield Check(path, "exhaustive match", f"{function('exhaustive', f'&{type}')} {{ match *x {{ {arms} }} }}")

    def _call(self, syntax: Syntax, item: Item, subject: str, callee: str, outer: Json) -> Iterator[Check]:
        """A function with the released signature that calls the item. `outer` are the generics of its `impl`."""
        generics, header, signature = item.inner["generics"], item.inner["header"], item.inner["sig"]
        if header["is_unsafe"]:
            raise Inexpressible("unsafe")
        # An elided lifetime in the result is that of `&self`, or else that of the only argument with a lifetime.
        named = replace(syntax, elided=RESULT_LIFETIME)
        returns_borrow = signature["output"] and RESULT_LIFETIME in lifetimes(lenient(named, signature["output"]))
        borrows_self = signature["inputs"] and signature["inputs"][0][0] == "self"
        borrows_self = borrows_self and RESULT_LIFETIME in lifetimes(lenient(named, signature["inputs"][0][1]))

        parameters, arguments = [], []
        for letter, (name, type) in zip("abcdefghijklmnopqrstuvwxyz", signature["inputs"], strict=False):
            lends = returns_borrow and (name == "self" or not borrows_self)
            try:
                parameters.append(f"{letter}: {(named if lends else syntax).type(type)}")
                arguments.append(letter)
            except Inexpressible:
                arguments.append(f"any::<{self._inferred(syntax, type, 'function')}>()")
        has_lender = RESULT_LIFETIME in lifetimes("".join(parameters))
        explicit = angled(param["name"] for param in declared(generics) if "lifetime" not in param["kind"])
        call = f"{callee}{'::' if explicit else ''}{explicit}({', '.join(arguments)})"
        if header["is_async"]:
            # Programs spawn the client's futures. Whether a generic future is `Send` depends on its arguments.
            is_send = subject.startswith(f"{CLIENT}::") and all("lifetime" in p["kind"] for p in generics["params"])
            call = f"send({call}).await" if is_send else f"{call}.await"

        result = ""
        if signature["output"]:
            try:
                result = f" -> {(named if has_lender else syntax).type(signature['output'])}"
            except Inexpressible:
                call = f"let _: {self._inferred(syntax, signature['output'], 'function')} = {call};"
        is_const = header["is_const"] and not call.startswith("let ") and self.api.main_path(item) not in ZOO_HOOKS
        qualifier = "async " if header["is_async"] else "const " if is_const else ""
        fresh = sorted(lifetimes(syntax.self_type) & {IMPL_LIFETIME} | ({RESULT_LIFETIME} if has_lender else set()))
        name = f"call_{item.name}" if callee == subject else "_".join(subject.split("::")[-2:])
        head = f"{qualifier}fn {name}{syntax.parameters(outer, generics, lifetimes=fresh)}({', '.join(parameters)})"
        yield Check(subject, "function", f"{head}{result}{syntax.where(outer, generics)} {{ {call} }}")

    def _impl(self, impl: Item) -> Iterator[Check]:
        kind, target = tagged(impl.inner["for"])
        trait = impl.inner["trait"]
        owner = self.api.find(impl.crate, target["id"]) if kind == "resolved_path" else None
        if kind == "dyn_trait":
            owner = self.api.find(impl.crate, target["traits"][0]["trait"]["id"])
        own_trait = self.api.find(impl.crate, trait["id"]) if trait else None
        if any(item and item not in self.api.paths for item in (owner, own_trait)):
            return
        path = self.api.main_path(named) if (named := owner or own_trait) else None
        path = path or f"{impl.crate.name}::foreign"
        syntax = Syntax(self.names, impl.crate, elided=IMPL_LIFETIME)
        type = syntax.type(impl.inner["for"])
        if kind == "dyn_trait":
            type = f"({type})" if target["lifetime"] else f"({type} + 'static)"
        generics = impl.inner["generics"]
        if owner and impl.inner["is_synthetic"]:
            # Rustdoc leaves the type's own bounds out of the implementation of an auto trait.
            own = owner.inner["generics"]
            generics = {**own, "where_predicates": own["where_predicates"] + generics["where_predicates"]}
        if trait:
            yield from self._trait_impl(replace(syntax, self_type=type), impl, path, generics)
            return
        syntax = replace(syntax, self_type=type, elided="'_")
        for member in impl.children(impl.inner["items"]):
            subject = f"{path}::{member.name}"
            if member.kind == "function":
                callee = f"{type if type.endswith('»') else f'<{type}>'}::{identifier(member.name)}"
                self._add("function", partial(self._call, syntax, member, subject, callee, generics))
                continue
            constant = self._inferred(syntax, member.inner["type"], "constant")
            if owner and owner.kind == "enum" and not self._is_client(owner) and constant.startswith(f"[{type}; "):
                # A list of the variants grows with them.
                constant = f"[{type}; _]"
            declaration = syntax.parameters(generics, lifetimes=lifetimes(type) & {IMPL_LIFETIME})
            head = f"fn {path.split('::')[-1]}_constants{declaration}(){syntax.where(generics)}"
            opening = f"{head} {{ constants!(<{type}>;"
            yield Check(subject, "constant", f"{member.name}: {constant}", opening, ", ", ") }")

    def _trait_impl(self, syntax: Syntax, impl: Item, path: str, generics: Json) -> Iterator[Check]:
        """Returns the type as `impl Trait`."""
        trait, type = impl.inner["trait"], syntax.self_type
        name = trait["path"].split("::")[-1]
        is_auto = impl.inner["is_synthetic"]
        if impl.inner["is_negative"] or name in INTERNAL_TRAITS or (is_auto and name not in AUTO_TRAITS):
            return
        if type == "str" or type.startswith("(dyn ") or "slice" in impl.inner["for"]:
            raise Inexpressible("an unsized type")
        associated = [each for each in impl.children(impl.inner["items"]) if each.kind == "assoc_type"]
        bound = syntax.path(trait, [f"{each.name} = {syntax.type(each.inner['type'])}" for each in associated])
        # A lifetime that only the trait has, such as that of `Deserialize<'de>`, goes into the bound.
        rest = {**generics, "params": [p for p in generics["params"] if p["kind"] != {"lifetime": {"outlives": []}}]}
        in_type = lifetimes(type + syntax.parameters(rest) + syntax.where(rest))
        free = sorted(lifetimes(bound) - in_type - {"'static"})
        generics = {**generics, "params": [param for param in generics["params"] if param["name"] not in free]}
        binder = f"for{angled(free)} " if free else ""
        declaration = syntax.parameters(generics, lifetimes=in_type & {IMPL_LIFETIME})
        opening = f"fn {path.split('::')[-1]}_traits{declaration}(x: {type}) -> impl"
        kind = "auto trait" if is_auto else "trait implementation"
        yield Check(f"{path}::{name}", kind, binder + bound, opening, " + ", f"{syntax.where(generics)} {{ x }}")

    def _trait(self, item: Item, path: str) -> Iterator[Check]:
        """Calls each method, implements the required ones, and uses the trait as `dyn`."""
        generics, members = item.inner["generics"], item.children(item.inner["items"])
        trait = marked(path) + angled(param["name"] for param in declared(generics))
        syntax = Syntax(self.names, item.crate, "Any")
        implementor = {"name": "Any", "kind": {"type": {"bounds": [{"written": trait}]}}}
        outer = {**generics, "params": [*generics["params"], implementor]}
        for member in members:
            if member.kind == "function":
                callee = f"<Any as {trait}>::{identifier(member.name)}"
                self._add("function", partial(self._call, syntax, member, f"{path}::{member.name}", callee, outer))

        name = path.split("::")[-1]
        types = [member for member in members if member.kind == "assoc_type"]
        if item.inner["is_dyn_compatible"] and not types:
            yield Check(path, "dyn trait", f"fn {name}_dyn{syntax.parameters(generics)}(x: &dyn {trait}) {{}}")

        if any("generic" in impl.inner["for"] for impl in item.children(item.inner["implementations"])):
            # A program can't add to a blanket implementation, which has its own check.
            return
        # The implementing type is generic, and is assumed to have just the released supertraits.
        syntax = replace(syntax, self_type="Self")
        probes = ["Any", *(f"Any{each.name}" for each in types)]
        assumed = [f"Self: {syntax.bounds(item.inner['bounds'])}"] if item.inner["bounds"] else []
        assumed += [f"Any{each.name}: {syntax.bounds(each.inner['bounds'])}" for each in types if each.inner["bounds"]]
        declaration = angled([*map(syntax.parameter, declared(generics)), *probes])
        body = [definition(syntax, member) for member in members if is_required(member)]
        head = f"impl{declaration} {trait} for Probe{angled(probes)}{syntax.where(generics, more=assumed)}"
        probe = f"struct Probe{angled(probes)}({', '.join(probes)});"
        yield Check(path, "trait", "\n    ".join([f"const _: () = {{ {probe} {head} {{", *sorted(body)]) + "\n} };")


def is_required(member: Item) -> bool:
    if member.kind == "function":
        return not member.inner["has_body"]
    return member.kind == "assoc_type" or member.inner["value"] is None


def definition(syntax: Syntax, member: Item) -> str:
    """A required member of a trait, as it stands in an implementation."""
    if member.kind == "assoc_const":
        return f"const {member.name}: {syntax.type(member.inner['type'])} = any();"
    generics = member.inner["generics"]
    if member.kind == "assoc_type":
        return f"type {member.name}{syntax.parameters(generics)} = Any{member.name}{syntax.where(generics)};"
    signature = member.inner["sig"]
    inputs = [f"{'self' if name == 'self' else '_'}: {syntax.type(type)}" for name, type in signature["inputs"]]
    result = f" -> {syntax.type(signature['output'])}" if signature["output"] else ""
    body = "any()"
    if result.startswith(" -> impl "):
        if "«std::future::Future»" not in result:
            raise Inexpressible("a required method that returns `impl Trait`")
        body = "async { any() }"
    head = f"{'async ' if member.inner['header']['is_async'] else ''}fn {identifier(member.name)}"
    return f"{head}{syntax.parameters(generics)}({', '.join(inputs)}){result}{syntax.where(generics)} {{ {body} }}"


def complete_pattern(name: str, fields: dict[str, str]) -> str:
    return f"{name} {{ {', '.join(f'{field}: _' for field in sorted(fields))} }}" if fields else f"{name} {{}}"


def identifier(name: str) -> str:
    return f"r#{name}" if name in KEYWORDS else name


def lifetimes(code: str) -> set[str]:
    return set(re.findall(r"'\w+", code))


def lenient(syntax: Syntax, type: Json) -> str:
    try:
        return syntax.type(type)
    except Inexpressible:
        return replace(syntax, infer=True).type(type)
