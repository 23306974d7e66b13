"""Reads protocol/schema into the fields of support/protocol/codec.py.

The broker's codec is generated from the same files. A mistake in them cannot cancel itself out here, because Apache
Kafka has to understand the same requests, and its responses are decoded with the same fields.
"""

import functools
from typing import NamedTuple

from support.environment import REPOSITORY
from support.protocol.codec import ZERO_VALUES, Field

SCALARS = {"string": "str"} | {name: name for name in "bool i8 i16 u16 i32 i64 f64 uuid bytes".split()}
EVERY_VERSION = range(1000)


class Line(NamedTuple):
    """A line of a schema file and the lines that are indented below it."""

    words: list
    children: list


class Api:
    """One schema file."""

    def __init__(self, path):
        header, *sections = _parse_lines(path.read_text())
        _, self.name, key, *options = header.words
        self.key = int(key)
        flexible_from = dict(zip(options[::2], options[1::2])).get("flexible", "")
        self._flexible_from = int(flexible_from) if flexible_from.isdigit() else EVERY_VERSION.stop
        # The fields of the request, the response and every named struct.
        self._structs = {section.words[-1]: section.children for section in sections}

    def is_flexible(self, version):
        return version >= self._flexible_from

    @functools.cache
    def fields(self, message, version):
        """Returns the fields of the "request" or the "response". Whether a field is nullable depends on the version."""
        return [self._field(line, version) for line in self._structs[message]]

    def _field(self, line, version):
        name, type_name, *words = line.words
        versions = _versions(words.pop(0)) if words and words[0][0].isdigit() else EVERY_VERSION
        options = dict(zip(words[::2], words[1::2]))
        nullable = "null" in options and version in _versions(options["null"])
        element = type_name.removeprefix("[]")
        items = SCALARS.get(element) or [
            self._field(child, version) for child in line.children or self._structs[element]
        ]
        if type_name.startswith("[]"):
            kind, default = "array", []
        elif element in SCALARS:
            kind, items, default = items, None, ZERO_VALUES.get(items, 0)
        else:
            kind, default = "struct", with_defaults(items, {}, version)
        if "default" in options:
            default = options["default"] == "true" if kind == "bool" else int(options["default"])
        tag = int(options["tag"]) if "tag" in options else None
        return Field(name, kind, items, nullable, None if nullable else default, versions, tag)


def _parse_lines(text):
    # levels[n] is the list to which a line with n indentations is added.
    levels = [[]]
    for raw in text.splitlines():
        if words := raw.partition("#")[0].split():
            depth, line = (len(raw) - len(raw.lstrip())) // 2, Line(words, [])
            levels[depth].append(line)
            levels[depth + 1 :] = [line.children]
    return levels[0]


def _versions(text):
    if text.endswith("+"):
        return range(int(text[:-1]), EVERY_VERSION.stop)
    first, _, last = text.partition("-")
    return range(int(first), int(last or first) + 1)


def with_defaults(fields, values, version):
    """Returns a copy of `values` that has exactly the fields of `version`."""
    unknown = set(values) - {field.name for field in fields} - {"tags"}
    assert not unknown, f"the schema has no field {unknown}"
    result = {"tags": values["tags"]} if "tags" in values else {}
    for field in fields:
        if version in field.versions:
            value = values.get(field.name, field.default)
            if value is not None and field.kind == "struct":
                value = with_defaults(field.items, value, version)
            elif value is not None and isinstance(field.items, list):
                value = [with_defaults(field.items, item, version) for item in value]
            result[field.name] = value
    return result


APIS = {api.name: api for api in map(Api, sorted((REPOSITORY / "protocol/schema").glob("*.txt")))}
