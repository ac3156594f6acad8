"""Generates random requests with the boundary values that an OpenAPI document allows."""

import json
import random
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any
from urllib.parse import quote, urlencode

Json = Any
# Schemas without a bound of their own get these.
ITEMS_MAX = 40
TEXT_MAX = 5000
# These responses never end.
STREAMS = ("/v1/events", "/v1/leases/{lease}/connect", "/v1/leases/{lease}/logs")


@dataclass
class Extremes:
    document: Json
    random: random.Random
    # Values that exist in this cluster, such as lease IDs, by field or parameter name.
    known: Mapping[str, Sequence[Json]]
    # Valid bodies to start from, by schema. A body that is all extremes is rejected for the first of them.
    valid: Mapping[str, Json]

    def resolve(self, schema: Json) -> Json:
        while isinstance(schema, dict) and "$ref" in schema:
            schema = self.document["components"]["schemas"][schema["$ref"].rsplit("/", 1)[1]]
        return schema if isinstance(schema, dict) else {}

    def value(self, schema: Json, name: str = "", depth: int = 0) -> Json:
        choose, base = self.random.choice, self.valid.get(str(schema and schema.get("$ref")).rsplit("/", 1)[-1])
        schema = self.resolve(schema)
        if name in self.known and self.random.random() < 0.8:
            return choose(self.known[name])
        if choices := schema.get("oneOf") or schema.get("anyOf") or schema.get("allOf"):
            return self.value(choose(choices), name, depth)
        if "enum" in schema:
            return choose(schema["enum"])
        kinds = schema.get("type", "object")
        match kinds if isinstance(kinds, str) else kinds[0]:
            case "boolean":
                return choose([False, True])
            case "integer" | "number":
                minimum, maximum = schema.get("minimum", 0), schema.get("maximum", 2**63 - 1)
                return choose(
                    [
                        minimum,
                        minimum + 1,
                        maximum,
                        maximum // 2,
                        min(maximum, max(minimum, 2 ** self.random.randrange(20))),
                    ]
                )
            case "string":
                return choose(["a", "x" * schema.get("maxLength", TEXT_MAX), "../../a", "$(a)\n\x1b[2J'", "显卡", ""])
            case "array":
                count = choose([schema.get("minItems", 0), 1, schema.get("maxItems", ITEMS_MAX) if depth < 2 else 1])
                return [self.value(schema.get("items"), name, depth + 1) for _ in range(count)]
            case "object":
                return self.object_value(schema, base, depth)
        return None

    def object_value(self, schema: Json, base: Json, depth: int) -> Json:
        members = {name: member for name, member in schema.get("properties", {}).items() if member}
        if isinstance(others := schema.get("additionalProperties"), dict):
            return {f"K{index}": self.value(others, "", depth + 1) for index in range(self.random.choice([1, 24]))}
        chosen = self.random.sample(sorted(members), min(len(members), self.random.randint(1, 3)))
        chosen += [name for name in schema.get("required", []) if base is None]
        return {**(base or {}), **{name: self.value(members.get(name), name, depth + 1) for name in chosen}}

    def operations(self) -> list[tuple[str, str]]:
        paths = self.document["paths"]
        return [(method, path) for path in sorted(paths) if path not in STREAMS for method in sorted(paths[path])]

    def request(self, method: str, path: str) -> tuple[str, str, Json]:
        """Returns the method, the target and the body."""
        operation, query = self.document["paths"][path][method], {}
        for parameter in operation.get("parameters", []):
            value = self.value(parameter.get("schema"), parameter["name"])
            text = value if isinstance(value, str) else json.dumps(value)
            if parameter["in"] == "path":
                path = path.replace(f"{{{parameter['name']}}}", quote(text or "a", safe=""))
            elif parameter["in"] == "query" and self.random.random() < 0.3:
                query[parameter["name"]] = text
        schema = operation.get("requestBody", {}).get("content", {}).get("application/json", {}).get("schema")
        return method.upper(), f"{path}?{urlencode(query)}".rstrip("?"), schema and self.value(schema)
