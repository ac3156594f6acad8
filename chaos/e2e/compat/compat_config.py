"""Finds what breaks a configuration file that was written for a release.

Keys come from the release's binary, whose errors list those that it expects. Defaults come from a running node's
support bundle, and from the sample file, which a unit test of each release compares with all its defaults.
"""

import functools
import json
import re
import tarfile
import tomllib
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

from cluster import Cluster

# Returns why a binary rejects a configuration file, or "" if it accepts it.
Parse = Callable[[str], str]
# The path of a value.
Key = tuple[str, ...]

SAMPLE = "deploy/holdfast.toml"
# No key, and no variant of an enum, has this name.
UNKNOWN = "zz"
# In a key, an element of an array.
ELEMENT = "[]"
# Values to try, by the type that an error asks for. The first that the release accepts must remain valid.
VALUES = {
    "expected a boolean": ["true"],
    r"expected (a nonzero )?[ui](\d+|size)": ["4294967296", "65536", "64"],
    "": ['"1h"', '"/path"', "64"],
}


def parser(cluster: Cluster) -> Parse:
    @functools.cache
    def parse(text: str) -> str:
        (cluster.root / "probe.toml").write_text(text)
        # It reads its configuration, and then exits for lack of a data directory.
        error = cluster.cli("serve", "--config", "probe.toml", "--data", "absent").stderr
        return " ".join(error.split()) if "probe.toml" in error else ""

    return parse


def document(key: Key, value: str) -> str:
    for part in reversed(key[1:]):
        value = f"[{value}]" if part == ELEMENT else f"{{ {part} = {value} }}"
    return f"{key[0]} = {value}"


def expected(kind: str, error: str) -> list[str]:
    """Returns the names that an error about an unknown field or variant lists."""
    return re.findall(r"`([^`]+)`", error.partition(f"unknown {kind} `{UNKNOWN}`, expected")[2])


def keys(parse: Parse, parent: Key = ()) -> Iterator[Key]:
    """Yields the keys without members. A map has the one member `UNKNOWN`, and an array `ELEMENT`."""
    error = parse(document((*parent, UNKNOWN), "0"))
    if "expected a sequence" in error and "invalid type: map" in error:
        members = [ELEMENT]
    elif f".{UNKNOWN}`: invalid type: integer" in error:
        members = [UNKNOWN]
    else:
        members = expected("field", error)
    if not members:
        yield parent
    for member in members:
        yield from keys(parse, (*parent, member))


def missing(error: str) -> str | None:
    """Returns the required key that an otherwise valid file lacks, "" for a valid file, and None for any other."""
    found = re.search(r"missing field `(\w+)`", error)
    return found[1] if found else None if error else ""


def values(parse: Parse, key: Key) -> list[str]:
    """Returns every variant of an enum, and otherwise one value of the key's type: a valid one if possible."""
    error = parse(document((*key, UNKNOWN), "0"))
    if variants := expected("variant", error):
        return list(map(json.dumps, variants))
    candidates = next(values for pattern, values in VALUES.items() if re.search(pattern, error))
    return next(([value] for value in candidates if missing(parse(document(key, value))) is not None), candidates[:1])


def uncommented(sample: str) -> str:
    return re.sub(r"^# (?=[\w.]+ = )", "", sample, flags=re.MULTILINE)


def key_breaks(old: Parse, new: Parse, sample: str) -> Iterator[str]:
    found = list(keys(old))
    assert ("log", "json") in found, f"the release's errors do not list its keys: {found}"
    for key in found:
        for value in values(old, key):
            before, after = old(document(key, value)), new(document(key, value))
            is_rejected = missing(before) is not None and missing(after) not in ("", missing(before))
            # A value that was invalid anyway still shows a change of the key's name or type.
            if is_rejected or any(text in after and text not in before for text in ("unknown field", "invalid type")):
                yield f"{'.'.join(key)} = {value}: {after}"
    # The sample has realistic values, and tables with all their required keys.
    for text in (sample, uncommented(sample)):
        assert not old(text), old(text)
        if error := new(text):
            yield f"the release's sample: {error}"


def flattened(table: dict[str, Any], prefix: str = "") -> Iterator[tuple[str, Any]]:
    for name, value in table.items():
        if isinstance(value, dict) and value:
            yield from flattened(value, f"{prefix}{name}.")
        elif value != {}:
            yield prefix + name, value


def value_breaks(old: dict[str, Any], new: dict[str, Any]) -> Iterator[str]:
    for name, value in old.items():
        if name not in new or new[name] != value:
            yield f"{name}: default changed from {value!r} to {new.get(name)!r}"


def default_breaks(old_sample: str, new_sample: str) -> Iterator[str]:
    """A key that is commented out has no default, and must not gain one."""
    old, new = (dict(flattened(tomllib.loads(text))) for text in (old_sample, new_sample))
    unset = dict.fromkeys(name for name, _ in flattened(tomllib.loads(uncommented(old_sample))) if name in new)
    return value_breaks(unset | old, new)


def effective(binary: Path, text: str) -> dict[str, Any]:
    """Returns the settings of a node with this file. A table that may hold secrets is None if it has its defaults."""
    with Cluster(binary) as cluster:
        (cluster.root / "holdfast.toml").write_text(text)
        node = cluster.add("--config", "holdfast.toml", "--simulate", "1xh100")
        cluster.ok("cluster", "support-bundle", "bundle.tar.gz")
        with tarfile.open(cluster.root / "bundle.tar.gz") as bundle:
            file = bundle.extractfile(next(name for name in bundle.getnames() if name.endswith("config.json")))
            assert file
            settings: dict[str, Any] = json.load(file)
        # These differ for each test node.
        return {name: value for name, value in settings.items() if value not in (str(node.data), *node.ports.values())}
