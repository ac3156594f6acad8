"""Finds what breaks a Rust program that was written against a release, from the rustdoc JSON of both trees.

cargo-semver-checks compares no types and follows no re-export into another crate, and its lints apply to all types
alike. `breaks` therefore checks paths, signatures and added members, and `lint` reports the tool's other findings.
"""

import json
import re
import subprocess
from collections.abc import Collection, Iterator
from pathlib import Path
from tempfile import NamedTemporaryFile
from typing import Any

Json = Any
# A crate's name, and an ID in its index.
Ref = tuple[str, int]

# In a crate's documentation, this exempts the whole crate.
INTERNAL = "serve sibling crates and may change"
# Its modules are hidden, but hold released paths.
COMPAT = "node/src/compat"
# A hidden method with this documentation forwards to a renamed one, and is still promised.
FORWARDER = "Released name of "
# A type with a trait of these crates mirrors JSON, configuration or flags.
MIRRORS = ("serde::", "serde_core::", "clap_builder::")
PROTOCOL_MODULES = ("holdfast_proto::", "holdfast_client::wire::")
HIDDEN = {"other": "#[doc(hidden)]"}
# Stands for a type that no other crate can name or use.
PRIVATE = "{private}"
# The released names of types that appear in signatures but have no public path, so callers cannot have spelled them.
RENAMED = {"Supply": "Stock"}
# From 0.10.2, openraft's types take a membership where they took its node ID and node. Holdfast's aliases hide that.
RAFT_MEMBERSHIP = re.compile(
    r", (openraft::Membership<u64, holdfast_storage::types::Peer>|holdfast_storage::types::Membership)(?=[,>])"
)
UNSTABLE_TRAITS = {"core::Freeze", "core::StructuralPartialEq", "core::TrivialClone", "core::UnsafeUnpin"}
# The lints that `breaks` replaces.
REPLACED_LINTS = re.compile(
    r"(module|struct|enum|union|trait|function|pub_module_level_const|pub_static)_(missing|now_doc_hidden)"
    r"|inherent_method_now_doc_hidden"
    r"|constructible_struct_adds_(private_)?field"
    r"|enum_(variant_added|struct_variant_field_added|discriminants_undefined_non_unit_variant)"
)


def variant(tagged: Json) -> tuple[str, Json]:
    """Splits an externally tagged enum."""
    return (tagged, None) if isinstance(tagged, str) else next(iter(tagged.items()))


def is_hidden(item: Json) -> bool:
    return HIDDEN in item["attrs"] and not (item["docs"] or "").startswith(FORWARDER)


def is_public(item: Json) -> bool:
    # Variants, their fields and the items of traits have the visibility "default".
    return item["visibility"] in ("public", "default") and not is_hidden(item)


class Tree:
    """The library crates of one commit, and the paths that they promise."""

    def __init__(self, directory: Path) -> None:
        self.files = {path.stem: path for path in sorted(directory.glob("holdfast_*.json"))}
        self.crates = {name: json.loads(path.read_bytes()) for name, path in self.files.items()}
        self.definitions = {
            (*summary["path"], summary["kind"]): (name, int(key))
            for name, crate in self.crates.items()
            for key, summary in crate["paths"].items()
            if summary["crate_id"] == 0
        }
        roots = [(name, crate["root"]) for name, crate in self.crates.items()]
        self.promised = [root for root in roots if INTERNAL not in (self.item(root)["docs"] or "")]
        self.paths = {path: ref for root in self.promised for path, ref in self.walk(root[0], root, ())}
        # One name for each item, however many paths it has.
        self.names = {ref: path for path, ref in sorted(self.paths.items(), reverse=True)}

    def item(self, ref: Ref) -> Json:
        """Returns None for an item of a dependency."""
        return self.crates[ref[0]]["index"].get(str(ref[1]))

    def summary(self, ref: Ref) -> Json:
        return self.crates[ref[0]]["paths"][str(ref[1])]

    def resolve(self, ref: Ref) -> Ref:
        """Follows a reference into the workspace crate that defines the item."""
        summary = self.crates[ref[0]]["paths"].get(str(ref[1]))
        return self.definitions.get((*summary["path"], summary["kind"]), ref) if summary else ref

    def children(self, module: Ref, outer: tuple[Ref, ...] = ()) -> dict[str, Ref]:
        """Returns what a module exports. A hidden re-export counts, because that is what a moved item leaves behind."""
        named: dict[str, Ref] = {}
        globbed: dict[str, Ref] = {}
        for key in self.item(module)["inner"].get("module", {"items": []})["items"]:
            ref = (module[0], key)
            item = self.item(ref)
            kind, inner = variant(item["inner"])
            if item["visibility"] != "public":
                continue
            if kind == "use":
                ref = self.resolve((module[0], inner["id"]))
                if not inner["is_glob"]:
                    named[inner["name"] + self.namespace(ref)] = ref
                elif self.item(ref) and ref not in outer:
                    globbed |= self.children(ref, (*outer, module))
            elif not is_hidden(item) or COMPAT in item["span"]["filename"]:
                named[item["name"] + self.namespace(ref)] = ref
        return globbed | named

    def namespace(self, ref: Ref) -> str:
        """A function or a macro may share its name with a module."""
        kind = variant(item["inner"])[0] if (item := self.item(ref)) else self.summary(ref)["kind"]
        return {"function": "()", "macro": "!"}.get(kind, "")

    def walk(self, path: str, ref: Ref, outer: tuple[Ref, ...]) -> Iterator[tuple[str, Ref]]:
        yield path, ref
        if (item := self.item(ref)) and "module" in item["inner"] and ref not in outer:
            for name, child in self.children(ref).items():
                yield from self.walk(f"{path}::{name}", child, (*outer, ref))

    def parts(self, ref: Ref) -> dict[str, Ref]:
        """Returns the fields of a struct or a variant, or the variants of an enum."""
        kind, inner = variant(self.item(ref)["inner"])
        keys = inner["variants"] if kind == "enum" else []
        if kind in ("struct", "variant"):
            shape = variant(inner["kind"])[1] or []
            keys = shape["fields"] if isinstance(shape, dict) else shape
        return {self.item((ref[0], key))["name"]: (ref[0], key) for key in keys}

    def impls(self, ref: Ref) -> Iterator[Json]:
        for key in variant(self.item(ref)["inner"])[1].get("impls", []):
            item = self.item((ref[0], key))
            impl = item["inner"]["impl"]
            if not (is_hidden(item) or impl["blanket_impl"] or impl["is_negative"]):
                yield impl

    def name(self, ref: Ref) -> str:
        ref = self.resolve(ref)
        if item := self.item(ref):
            is_private = item["visibility"] != "public" and "type_alias" not in item["inner"]
            return self.names.get(ref) or (PRIVATE if is_private else RENAMED.get(item["name"], str(item["name"])))
        # The modules in between are private to the dependency.
        path = self.summary(ref)["path"]
        return f"{path[0]}::{path[-1]}"

    def render(self, crate: str, value: Json, owner: str) -> str:
        """Prints a type or a signature without what callers cannot see: IDs, parameter names and import paths."""

        def text(value: Json) -> str:
            match value:
                case {"generic": "Self"}:
                    return owner
                case {"kind": {"type": {"is_synthetic": True}}}:
                    # Its name is the source text of an `impl Trait` parameter, which is compared itself.
                    return "impl"
                case {"id": int(key), "args": args}:
                    name, arguments = self.name((crate, key)), text(args)
                    if name.startswith("openraft::"):
                        arguments = RAFT_MEMBERSHIP.sub(", u64, holdfast_storage::types::Peer", arguments)
                    return name + arguments
                case {"angle_bracketed": {"args": args, "constraints": constraints}}:
                    return f"<{text(args + constraints)}>" if args or constraints else ""
                case {"borrowed_ref": {"lifetime": lifetime, "is_mutable": mutable, "type": target}}:
                    return f"&{f'{lifetime} ' if lifetime else ''}{'mut ' * mutable}{text(target)}"
                case {"sig": {"inputs": inputs, "output": output}, "header": header}:
                    parameters = text([kind for _, kind in inputs])
                    signature = f"{'async ' * header['is_async']}fn({parameters}) -> {text(output) or '()'}"
                    return f"{signature} {text(value.get('generics'))}".strip()
                case {"resolved_path": inner} | {"primitive": inner} | {"generic": inner}:
                    return text(inner)
                case {"type": inner} if len(value) == 1:
                    return text(inner)
                case dict():
                    return " ".join(
                        f"{key}({text(part)})" for key, part in value.items() if text(part) or key == "tuple"
                    )
                case list():
                    return ", ".join(map(text, value))
            return str(value or "")

        return text(value)

    def signatures(self, path: str, ref: Ref, owner: str = "") -> Iterator[tuple[str, str]]:
        """Yields the signature of an item, and of each of its public members and trait implementations."""
        crate, item = ref[0], self.item(ref)
        if not item:
            yield path, self.name(ref)
            return
        kind, inner = variant(item["inner"])
        owner = owner or self.name(ref)
        if kind in ("function", "struct_field"):
            yield path, self.render(crate, inner, owner)
            return
        if kind in ("constant", "static", "type_alias", "assoc_const", "assoc_type"):
            yield path, self.render(crate, [inner["type"], *inner.get("bounds", [])], owner)
            return
        yield path, kind
        if kind not in ("struct", "enum", "variant", "trait"):
            return
        members = [(path, key) for _, key in self.parts(ref).values()] + [(path, key) for key in inner.get("items", [])]
        for impl in self.impls(ref):
            if not impl["trait"]:
                members += [(path, key) for key in impl["items"]]
            elif (trait := self.render(crate, impl["trait"], owner)) not in UNSTABLE_TRAITS:
                head = f"{path}: impl {trait} for {self.render(crate, impl['for'], owner)}"
                # rustdoc also lists `impl From<T> for U` under T, but only within one crate. It is checked under U.
                target = impl["for"].get("resolved_path")
                other = self.resolve((crate, target["id"])) if target else ref
                if PRIVATE in head or (other != ref and other in self.names):
                    continue
                yield head, "impl"
                members += [(head, key) for key in impl["items"] if "assoc_type" in self.item((crate, key))["inner"]]
        for parent, key in members:
            if is_public(member := self.item((crate, key))):
                name = member["name"] + self.namespace((crate, key))
                yield from self.signatures(f"{parent}::{name}", (crate, key), owner)

    def contained(self, names: Collection[str]) -> set[Ref]:
        """Returns the client's and the protocol's types of these names, and every type in their fields."""
        todo = [ref for path, ref in self.paths.items() if path.startswith(PROTOCOL_MODULES) and leaf(path) in names]
        found = set()
        while todo:
            if (ref := todo.pop()) not in found and (item := self.item(ref)):
                found.add(ref)
                used = json.dumps([item["inner"].get(kind) for kind in ("struct_field", "type_alias")])
                todo += [self.resolve((ref[0], int(key))) for key in re.findall(r'"id": (\d+)', used)]
                todo += self.parts(ref).values()
        return found

    def may_grow(self, ref: Ref, owner: Ref, requests: set[Ref]) -> bool:
        """Whether the release reserved new members in `ref`, which is the type `owner` or one of its variants."""
        item = self.item(ref)
        kind, inner = variant(item["inner"])
        traits = {self.name((owner[0], impl["trait"]["id"])) for impl in self.impls(owner) if impl["trait"]}
        is_mirror = any(trait.startswith(MIRRORS) for trait in traits)
        if "non_exhaustive" in item["attrs"]:
            return True
        if kind == "enum":
            in_protocol = "::".join(self.summary(ref)["path"]).startswith(PROTOCOL_MODULES)
            return is_mirror or "rkyv::Archive" in traits or (in_protocol and "core::Error" not in traits)
        # Callers cannot construct a type that has a private field.
        if not all(is_public(self.item(field)) for field in self.parts(ref).values()):
            return True
        return is_mirror and ref not in requests and isinstance(variant(inner["kind"])[1], dict)


def leaf(path: str) -> str:
    return path.rpartition("::")[2]


def added_member_breaks(old: Tree, new: Tree, path: str, requests: set[Ref]) -> Iterator[str]:
    before, after = old.paths[path], new.paths[path]
    # rkyv derives these from a type that is checked itself.
    source = re.sub(r"::Archived(\w+)$|::(\w+)Resolver$", r"::\1\2", path)
    if not (old.item(before) and new.item(after)) or (source != path and source in old.paths):
        return
    pairs = [(path, before, after)]
    if "enum" in old.item(before)["inner"]:
        variants = new.parts(after)
        pairs += [
            (f"{path}::{name}", ref, variants[name]) for name, ref in old.parts(before).items() if name in variants
        ]
    for name, was, now in pairs:
        added = new.parts(now).keys() - old.parts(was).keys()
        if added and not old.may_grow(was, before, requests):
            yield f"{name}: {'frozen request type ' * (was in requests)}gained {', '.join(sorted(added))}"


def breaks(old: Tree, new: Tree, request_names: Collection[str]) -> Iterator[str]:
    """Yields each lost path, changed signature and unreserved new member. The names are those of request bodies."""
    # A type that moved or was renamed is still the one that its released path leads to.
    new.names = {new.paths[path]: path for path in old.names.values() if path in new.paths}
    requests = old.contained(request_names)
    for path, ref in old.paths.items():
        if path not in new.paths:
            if (parent := path.rpartition("::")[0]) in new.paths or not parent:
                yield f"{path}: removed or hidden"
            continue
        current = dict(new.signatures(path, new.paths[path]))
        for name, signature in old.signatures(path, ref):
            if name not in current:
                yield f"{name}: removed or hidden"
            elif current[name] != signature:
                yield f"{name}: changed from `{signature}` to `{current[name]}`"
        yield from added_member_breaks(old, new, path, requests)


def lint(released: Path, current: Path) -> list[str]:
    """Runs cargo-semver-checks on one crate, and returns its report of each failed lint."""
    command: list[str | Path] = ["cargo-semver-checks", "semver-checks", "--color=never", "--release-type=minor"]
    # Hidden re-exports are promised. The tool calls a trait sealed if a type in its methods has one.
    crate = json.loads(current.read_bytes())
    for item in crate["index"].values():
        if "use" in item["inner"] and HIDDEN in item["attrs"]:
            item["attrs"].remove(HIDDEN)
    with NamedTemporaryFile("w", suffix=".json") as file:
        print(json.dumps(crate), file=file, flush=True)
        command += ["--baseline-rustdoc", released, "--current-rustdoc", file.name]
        result = subprocess.run(command, capture_output=True, text=True, check=False)
    failures = re.findall(r"^(--- failure (\w+):.*?)(?=^--- |\Z)", result.stdout, re.MULTILINE | re.DOTALL)
    if result.returncode and not failures:
        raise RuntimeError(f"cargo-semver-checks exited with {result.returncode}: {result.stdout}{result.stderr}")
    return [report for report, name in failures if not REPLACED_LINTS.fullmatch(name)]
