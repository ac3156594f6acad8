"""Finds what breaks an HTTP client that was written against a release, from both OpenAPI documents.

A request that the release accepted must stay valid. A response may gain fields and variants, and nothing else.
"""

import re
from collections.abc import Iterator
from typing import Any

Json = Any

LOWER_BOUNDS = ("minimum", "minLength", "minItems", "minProperties")
UPPER_BOUNDS = ("maximum", "maxLength", "maxItems", "maxProperties")


def merge(left: Json, right: Json) -> Json:
    properties = left.get("properties", {}) | right.get("properties", {})
    return left | right | {"properties": properties, "required": left.get("required", []) + right.get("required", [])}


def alternatives(document: Json, schema: Json) -> list[Json]:
    """Expands references and choices into schemas that have at most one type and one value."""
    if isinstance(schema, bool):
        return [merge({}, {})] if schema else []
    found = [merge({}, schema)]
    factors = [alternatives(document, part) for part in schema.get("allOf", [])]
    if "$ref" in schema:
        factors.append(alternatives(document, document["components"]["schemas"][schema["$ref"].split("/")[-1]]))
    for choices in filter(None, (schema.get("oneOf"), schema.get("anyOf"))):
        factors.append([one for choice in choices for one in alternatives(document, choice)])
    if isinstance(schema.get("type"), list):
        factors.append([{"type": kind} for kind in schema["type"]])
    if "enum" in schema:
        factors.append([{"const": value} for value in schema["enum"]])
    for factor in factors:
        found = [merge(base, one) for base in found for one in factor]
    return found


def tags(schema: Json) -> list[str]:
    """Returns the constant members, which tell the variants of an enum apart."""
    members = [(name, one) for name, one in schema["properties"].items() if isinstance(one, dict)]
    return [f"{name}={one['enum'][0]}" for name, one in members if len(one.get("enum", [])) == 1]


def widens(old: str, new: str) -> bool:
    """Whether a pattern is the old one, apart from further words in its lists of alternatives."""
    word = re.compile(r"\|[a-z-]+(?=[|)])")
    known = set(word.findall(old))
    return old == new or ("!" not in new and old == word.sub(lambda found: found[0] * (found[0] in known), new))


class Schemas:
    """Compares the schemas of one direction. A named schema is reported only where it is first used."""

    def __init__(self, old: Json, new: Json, *, is_request: bool) -> None:
        self.old, self.new, self.is_request = old, new, is_request
        self.seen: set[str] = set()

    def compare(self, place: str, old: Json, new: Json) -> Iterator[str]:
        if isinstance(old, dict) and "$ref" in old:
            if (pair := f"{old} {new}") in self.seen:
                return
            self.seen.add(pair)
        before, after = alternatives(self.old, old), alternatives(self.new, new)
        for was in before:
            if candidates := [now for now in after if self.corresponds(was, now)]:
                yield from self.best_match(place, was, candidates)
            # A response that is never null any more breaks no reader.
            elif self.is_request or was.get("type") != "null":
                what = was.get("const") or " ".join(tags(was)) or was.get("type", "any value")
                yield f"{place}: can no longer be {what}"
        types = {was.get("type") for was in before}
        # An enum may gain variants, which are strings or objects.
        if sum(was.get("type") in ("string", "object") for was in before) > 1:
            types |= {"string", "object"}
        if not self.is_request and None not in types:
            for kind in sorted({now.get("type", "any value") for now in after} - types):
                yield f"{place}: can now be {kind}"

    def best_match(self, place: str, was: Json, candidates: list[Json]) -> list[str]:
        """Returns the breaks of the nearest candidate. Of equally near ones, it takes the one with the fewest."""
        nearest, seen, trials = min(distance(was, now) for now in candidates), self.seen, []
        for now in (now for now in candidates if distance(was, now) == nearest):
            self.seen = set(seen)
            trials.append((list(self.members(place, was, now)), self.seen))
        found, self.seen = min(trials, key=lambda trial: len(trial[0]))
        return found

    def corresponds(self, was: Json, now: Json) -> bool:
        narrow, wide = (was, now) if self.is_request else (now, was)
        same_value = wide.get("const") in (None, narrow.get("const"))
        return wide.get("type") in (None, narrow.get("type")) and same_value and set(tags(was)) <= set(tags(now))

    def members(self, place: str, was: Json, now: Json) -> Iterator[str]:
        for name, schema in was["properties"].items():
            if name in now["properties"]:
                yield from self.compare(f"{place}.{name}", schema, now["properties"][name])
            else:
                yield f"{place}.{name}: removed"
        for keyword in ("items", "additionalProperties"):
            if isinstance(was.get(keyword), dict):
                yield from self.compare(f"{place}[]", was[keyword], now.get(keyword, {}))
        for index, (before, after) in enumerate(
            zip(was.get("prefixItems", []), now.get("prefixItems", []), strict=False)
        ):
            yield from self.compare(f"{place}[{index}]", before, after)
        for keyword in ("format", "default"):
            if keyword in was and was[keyword] != now.get(keyword):
                yield f"{place}: {keyword} changed from {was[keyword]} to {now.get(keyword)}"
        if self.is_request:
            yield from (f"{place}.{name}: now required" for name in now["required"] if name not in was["required"])
            for keyword in (*LOWER_BOUNDS, *UPPER_BOUNDS):
                sign = 1 if keyword in LOWER_BOUNDS else -1
                if keyword in now and (keyword not in was or sign * now[keyword] > sign * was[keyword]):
                    yield f"{place}: {keyword} tightened from {was.get(keyword)} to {now[keyword]}"
            if "pattern" in now and not widens(was.get("pattern", ""), now["pattern"]):
                yield f"{place}: pattern changed from {was.get('pattern')} to {now['pattern']}"
            if now.get("additionalProperties") is False and was.get("additionalProperties") is not False:
                yield f"{place}: unknown members are now rejected"
        else:
            optional = (name for name in was["required"] if name in now["properties"] and name not in now["required"])
            yield from (f"{place}.{name}: now optional" for name in optional)

    def content(self, place: str, old: Json, new: Json) -> Iterator[str]:
        for media, body in old.get("content", {}).items():
            if media in new.get("content", {}):
                yield from self.compare(place, body.get("schema", {}), new["content"][media].get("schema", {}))
            else:
                yield f"{place}: {media} removed"


def distance(was: Json, now: Json) -> tuple[int, int]:
    return len(was["properties"].keys() - now["properties"].keys()), len(set(was["required"]) ^ set(now["required"]))


def parameters(operation: Json) -> dict[str, Json]:
    return {f"{one['in']} parameter {one['name']}": one for one in operation.get("parameters", [])}


def operations(document: Json) -> dict[str, Json]:
    return {f"{verb.upper()} {path}": one for path, verbs in document["paths"].items() for verb, one in verbs.items()}


def request_names(document: Json) -> set[str]:
    """Returns the names of the schemas that are request bodies."""
    bodies = (operation.get("requestBody", {}).get("content", {}) for operation in operations(document).values())
    return {media.get("schema", {}).get("$ref", "").split("/")[-1] for body in bodies for media in body.values()} - {""}


def breaks(old: Json, new: Json) -> Iterator[str]:
    requests, responses = Schemas(old, new, is_request=True), Schemas(old, new, is_request=False)
    current = operations(new)
    for route, was in operations(old).items():
        if (now := current.get(route)) is None:
            yield f"{route}: removed"
            continue
        before, after = (parameters(one) | {"body": one.get("requestBody", {})} for one in (was, now))
        yield from (f"{route} {name}: removed" for name in before if name not in after)
        for name, one in after.items():
            if one.get("required") and not before.get(name, {}).get("required"):
                yield f"{route} {name}: now required"
            if name in before:
                yield from requests.compare(f"{route} {name}", before[name].get("schema", {}), one.get("schema", {}))
        yield from requests.content(f"{route} body", before["body"], after["body"])
        if now.get("security") and not was.get("security"):
            yield f"{route}: now requires a token"
        for status, response in was["responses"].items():
            if status in now["responses"]:
                yield from responses.content(f"{route} response {status}", response, now["responses"][status])
                for header in response.get("headers", {}).keys() - now["responses"][status].get("headers", {}).keys():
                    yield f"{route} response {status}: header {header} removed"
            else:
                yield f"{route} response {status}: removed"
