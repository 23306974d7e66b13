"""Derives requests from a valid one by changing one field at a time, according to its type and role."""

import copy
from typing import NamedTuple

from differential.schemas import with_defaults

I16_MAX, I32_MAX, I64_MAX = 2**15 - 1, 2**31 - 1, 2**63 - 1
ZERO_ID, METADATA_TOPIC_ID, UNKNOWN_ID = bytes(16), bytes(15) + b"\1", b"\x7f" * 16
UNKNOWN_PARTITION = 1000
# The fields with this tag or a higher one are Sakia's own, which only its nodes send.
FIRST_EXTENSION_TAG = 23000

# Each entry maps a label to a value, or to a function of the original value and a name that was never used before.
UNKNOWN_NAME = {"unknown": lambda _, name: name}
BY_TYPE = {
    "bool": {"flipped": lambda value, _: not value},
    "i8": {str(number): number for number in (-1, 0, 1, 2, 3, 127)},
    "i16": {"-2": -2, "-1": -1, "0": 0, "next": lambda value, _: min(value + 1, I16_MAX), "max": I16_MAX},
    "i32": {
        "min": -I32_MAX - 1,
        "-2": -2,
        "-1": -1,
        "0": 0,
        "next": lambda value, _: min(value + 1, I32_MAX),
        "max": I32_MAX,
    },
    "i64": {
        "min": -I64_MAX - 1,
        "-2": -2,
        "-1": -1,
        "0": 0,
        "next": lambda value, _: min(value + 1, I64_MAX),
        "max": I64_MAX,
    },
    "f64": {"-1": -1.0, "0": 0.0, "fraction": lambda value, _: value + 0.5, "above i64": 1e19},
    "str": {
        "null": None,
        "empty": "",
        "blank": " ",
        **UNKNOWN_NAME,
        "non-ASCII": lambda _, name: f"{name} é/✓",
        "long": lambda _, name: name.ljust(1000, "x"),
    },
    "bytes": {"null": None, "empty": b"", "garbage": b"\xff" * 70},
    "uuid": {"zero": ZERO_ID, "reserved": METADATA_TOPIC_ID, "unknown": UNKNOWN_ID},
}
BY_ROLE = {
    "topic": {
        **BY_TYPE["str"],
        "dot": ".",
        "dots": "..",
        "longest": lambda _, name: name.ljust(249, "x"),
        "too long": lambda _, name: name.ljust(250, "x"),
    },
    "partition": {**BY_TYPE["i32"], "unknown": UNKNOWN_PARTITION},
    # The ID that follows a generated one may already be in use on one of the two brokers.
    "generated id": {"-2": -2, "-1": -1, "0": 0, "unknown": 123_456_789},
}
PARTITION_FIELDS = {"partition", "partitions", "partition_index", "partition_indexes", "index"}


class Variation(NamedTuple):
    """A change of one field."""

    label: str
    path: tuple  # The field names and array indexes that lead to the field.
    change: object  # The new value, or a function as in BY_TYPE.

    def apply(self, request, unused_name):
        request = copy.deepcopy(request)
        parent = request
        for step in self.path[:-1]:
            parent = parent[step]
        last = self.path[-1]
        parent[last] = self.change(parent[last], unused_name) if callable(self.change) else self.change
        return request


def variations(fields, request, version, overrides):
    """Returns the variations of `request`, in which only the first element of each array is changed.

    `overrides` maps the dotted path of a field to the values that replace the automatic ones.
    """
    found = list(_vary_struct(fields, with_defaults(fields, request, version), version, ()))
    for dotted, values in overrides.items():
        # The path of an array of scalars also selects its elements, which are the ones that get the new values.
        paths = [variation.path for variation in found if _dotted(variation.path) == dotted]
        found = [variation for variation in found if _dotted(variation.path) != dotted]
        if paths:
            labelled = values if isinstance(values, dict) else {str(value): value for value in values}
            found += _labelled(max(paths, key=len), labelled)
    return found


def _dotted(path):
    return ".".join(step for step in path if isinstance(step, str))


def _labelled(path, changes):
    name = _dotted(path) + ("[0]" if isinstance(path[-1], int) else "")
    return [Variation(f"{name}={label}", path, change) for label, change in changes.items()]


def _role(name, kind, path):
    if kind == "str" and "regex" not in name:
        if "topic" in name or (name == "name" and "topic" in _dotted(path).rpartition(".")[2]):
            return "topic"
    if kind == "i32" and name in PARTITION_FIELDS:
        return "partition"
    return "generated id" if name.endswith(("producer_id", "session_id")) else None


def _changes(name, kind, path):
    return BY_ROLE.get(_role(name, kind, path)) or BY_TYPE[kind]


def _vary_struct(fields, values, version, path):
    for field in fields:
        if version not in field.versions or (field.tag or 0) >= FIRST_EXTENSION_TAG:
            continue
        here, value = (*path, field.name), values[field.name]
        if field.kind == "array":
            yield from _vary_array(field, value, version, here)
        elif field.kind != "struct":
            yield from _labelled(here, _changes(field.name, field.kind, path))
        elif value is not None:
            yield from _labelled(here, {"null": None} if field.nullable else {})
            yield from _vary_struct(field.items, value, version, here)


def _vary_array(field, value, version, path):
    yield from _labelled(path, {"null": None, "empty": []})
    if not value:
        return
    yield from _labelled(path, {"duplicated": lambda items, _: [*items, items[0]]})
    if isinstance(field.items, str):
        changes = _changes(field.name, field.items, path[:-1])
        if "unknown" in changes:
            unknown = Variation("", (0,), changes["unknown"])
            yield from _labelled(path, {"mixed": lambda items, name: [unknown.apply(items, name)[0], *items]})
        yield from _labelled((*path, 0), changes)
        return

    # "mixed" puts an entry that names nothing in front of the valid entries.
    keys = [
        Variation("", (key.name,), _changes(key.name, key.kind, path)["unknown"])
        for key in field.items
        if version in key.versions
        and value[0][key.name] not in (None, ZERO_ID)
        and (key.name in ("topic_id", "group_id") or _role(key.name, key.kind, path) in ("topic", "partition"))
    ]

    def mixed(items, name):
        entry = items[0]
        for key in keys:
            entry = key.apply(entry, name)
        return [entry, *items]

    yield from _labelled(path, {"mixed": mixed} if keys else {})
    yield from _vary_struct(field.items, value[0], version, (*path, 0))
