"""A small schema-driven codec for Kafka's wire format.

A schema is a list of `name:type` fields. The types are i8, i16, u16, i32, i64, bool, str, bytes and uuid. `[i32]` is an
array of scalars, and `[name:type ...]` is an array of structs. These suffixes may follow the type, in this order:

    ?                the field is nullable
    =V               the default value
    @5-  @-2  @1-3   the versions that have the field
"""

import re
import struct
from typing import NamedTuple

FIXED = {"i8": ">b", "i16": ">h", "u16": ">H", "i32": ">i", "i64": ">q", "f64": ">d", "bool": ">?"}
ZERO_VALUES = {"str": "", "bytes": b"", "uuid": bytes(16), "bool": False}
FIELD = re.compile(r"(\w+):(\w+|\[)")
SUFFIXES = re.compile(r"(\?)?(?:=(-?\w+))?(?:@(\d*)(-?)(\d*))?")


class DecodeError(Exception):
    """The bytes are not a valid encoding of the expected message."""


class Field(NamedTuple):
    """One field of a message."""

    name: str
    kind: str  # The name of a scalar type, "array" or "struct".
    items: object  # The fields of a struct or of an array's struct, or the name of an array's scalar type.
    nullable: bool
    default: object
    versions: range
    tag: int | None = None


def parse_schema(text):
    """Parses a schema into a list of fields."""
    tokens = text.split()
    normalized = " ".join(tokens)
    parsed, position = _parse_fields(normalized, 0)
    assert position == len(normalized), f"left over: {normalized[position:]}"
    return parsed


def _parse_fields(text, position):
    parsed = []
    while position < len(text) and text[position] != "]":
        if text[position] == " ":
            position += 1
            continue
        found = FIELD.match(text, position)
        assert found, f"no field at: {text[position:]}"
        name, kind, items, position = found[1], found[2], None, found.end()
        if kind == "[":
            kind = "array"
            single = re.match(r"(\w+)\]", text[position:])
            if single:
                items, position = single[1], position + single.end()
            else:
                items, position = _parse_fields(text, position)
                position += 1
        suffixes = SUFFIXES.match(text, position)
        position = suffixes.end()
        nullable = bool(suffixes[1])
        default = [] if kind == "array" else ZERO_VALUES.get(kind, 0)
        if nullable:
            default = None
        if suffixes[2] is not None:
            default = {"true": True, "false": False}.get(suffixes[2]) if kind == "bool" else int(suffixes[2])
        parsed.append(Field(name, kind, items, nullable, default, _versions(suffixes)))
    return parsed, position


def _versions(suffixes):
    low = int(suffixes[3]) if suffixes[3] else 0
    if suffixes[4]:
        return range(low, int(suffixes[5]) + 1 if suffixes[5] else 1000)
    return range(low, low + 1) if suffixes[3] else range(0, 1000)


def uvarint(number):
    """Encodes an unsigned varint."""
    out = bytearray()
    while number > 127:
        out.append(number & 127 | 128)
        number >>= 7
    out.append(number)
    return bytes(out)


def encode(schema, values, version, flexible):
    """Encodes a message. Fields that are missing from `values` get their default."""
    out, tags = [], dict(values.get("tags", {}))
    for field in schema:
        if version in field.versions:
            value = values.get(field.name, field.default)
            if field.tag is None:
                out.append(_encode_field(field, value, version, flexible))
            elif value != field.default:
                tags[field.tag] = _encode_field(field, value, version, flexible)
    if flexible:
        out.append(uvarint(len(tags)))
        for tag, content in sorted(tags.items()):
            out.append(uvarint(tag) + uvarint(len(content)) + content)
    return b"".join(out)


def _encode_field(field, value, version, flexible):
    if field.kind == "struct":
        if value is None:
            return b"\xff"
        return (b"\1" if field.nullable else b"") + encode(field.items, value, version, flexible)
    if field.kind != "array":
        return _encode_scalar(field.kind, value, flexible)
    if value is None:
        return uvarint(0) if flexible else struct.pack(">i", -1)
    head = uvarint(len(value) + 1) if flexible else struct.pack(">i", len(value))
    if isinstance(field.items, str):
        return head + b"".join(_encode_scalar(field.items, item, flexible) for item in value)
    return head + b"".join(encode(field.items, item, version, flexible) for item in value)


def _encode_scalar(kind, value, flexible):
    if kind in FIXED:
        return struct.pack(FIXED[kind], value)
    if kind == "uuid":
        return value
    raw = value.encode() if isinstance(value, str) else value
    if flexible:
        return uvarint(0) if raw is None else uvarint(len(raw) + 1) + raw
    layout = ">h" if kind == "str" else ">i"
    return struct.pack(layout, -1) if raw is None else struct.pack(layout, len(raw)) + raw


class Reader:
    """A cursor over the bytes of a message."""

    def __init__(self, data, position=0):
        self.data, self.position = data, position

    def take(self, count):
        if count < 0 or self.position + count > len(self.data):
            raise DecodeError(f"cannot read {count} bytes at position {self.position} of {len(self.data)}")
        self.position += count
        return self.data[self.position - count : self.position]

    def fixed(self, layout):
        return struct.unpack(layout, self.take(struct.calcsize(layout)))[0]

    def uvarint(self):
        number = 0
        for shift in range(0, 35, 7):
            byte = self.take(1)[0]
            number |= (byte & 127) << shift
            if byte < 128:
                return number
        raise DecodeError("a varint of more than five bytes")

    def varlong(self):
        """Reads a zigzag-encoded integer of at most 64 bits, as used in records."""
        number = 0
        for shift in range(0, 70, 7):
            byte = self.take(1)[0]
            number |= (byte & 127) << shift
            if byte < 128:
                return (number >> 1) ^ -(number & 1)
        raise DecodeError("a varint of more than ten bytes")

    def tags(self):
        """Reads tagged fields as `{tag: bytes}`."""
        found = {}
        for _ in range(self.uvarint()):
            tag, length = self.uvarint(), self.uvarint()
            if tag in found:
                raise DecodeError(f"duplicate tag {tag}")
            found[tag] = self.take(length)
        return found

    def expect_end(self):
        if self.position != len(self.data):
            raise DecodeError(f"{len(self.data) - self.position} trailing bytes")


def decode(schema, reader, version, flexible):
    """Decodes a message into a dictionary. Tagged fields that the schema does not declare are returned as `tags`."""
    fields = [field for field in schema if version in field.versions]
    values = {field.name: _decode_field(field, reader, version, flexible) for field in fields if field.tag is None}
    if flexible:
        tags = values["tags"] = reader.tags()
        for field in fields:
            if field.tag in tags:
                values[field.name] = _decode_field(field, Reader(tags.pop(field.tag)), version, flexible)
            elif field.tag is not None:
                values[field.name] = field.default
    return values


def _decode_field(field, reader, version, flexible):
    if field.kind == "struct":
        is_null = field.nullable and reader.fixed(">b") < 0
        return None if is_null else decode(field.items, reader, version, flexible)
    if field.kind != "array":
        return _decode_scalar(field, field.kind, reader, flexible)
    count = reader.uvarint() - 1 if flexible else reader.fixed(">i")
    if count < 0:
        return _null(field, count)
    if isinstance(field.items, str):
        return [_decode_scalar(field, field.items, reader, flexible) for _ in range(count)]
    return [decode(field.items, reader, version, flexible) for _ in range(count)]


def _decode_scalar(field, kind, reader, flexible):
    if kind in FIXED:
        return reader.fixed(FIXED[kind])
    if kind == "uuid":
        return reader.take(16)
    length = reader.uvarint() - 1 if flexible else reader.fixed(">h" if kind == "str" else ">i")
    if length < 0:
        return _null(field, length)
    raw = reader.take(length)
    return raw.decode() if kind == "str" else raw


def _null(field, length):
    if length != -1 or not field.nullable:
        raise DecodeError(f"{field.name} is null (length {length})")
    return None
