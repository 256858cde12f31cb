"""Generates random API requests from their descriptors, sometimes with corrupted bytes.

The same seed and vocabulary always produce the same requests.
"""

import random
from collections.abc import Callable, Iterable
from typing import Any

from google.protobuf import message_factory
from google.protobuf.descriptor import Descriptor, FieldDescriptor
from google.protobuf.message import Message

#: Levels of nested messages that are filled. Documents (`Struct`) can be deeper, see `_nested`.
MAX_LEVELS = 5

#: Exceeds a controller's limit. Generating more would take seconds, during which other calls would time out.
MAX_REPEATED_BYTES = 8 * 1024 * 1024

#: Number of words to remember for each field, from the controller's responses.
MAX_WORDS = 40

#: Maximum length of a remembered word. Ids, names, tokens and digests are shorter.
MAX_WORD_CHARACTERS = 600

HOSTILE_TEXTS = (
    "",
    " ",
    "/",
    "-",
    ".",
    "*",
    "..",
    "nodes/",
    "nodes//x",
    "nodes/../../etc/passwd",
    "domains/x/policies/",
    "a\x00b",
    "\x1b[31m\r\n",
    "ünïcödé \N{SNOWMAN} \U0010ffff",
    "%s%n{0}",
    "'; DROP TABLE twins; --",
    "2.1.0-rc.1+build",
    "v99999999999999999999.0.0",
    "=== >= < OR AND NOT (",
    "AAAA",
    "eyJhIjoxfQ==",
    "0" * 64,
)

INT_EDGES = (0, 1, -1, 2, 100, 1000, 1001, 2**31 - 1, -(2**31), 2**63 - 1, -(2**63), 2**64 - 1)

FLOATS = (0.0, -0.0, 1.0, -1.0, 0.5, 1e308, -1e308, 5e-324, float("inf"), -float("inf"), float("nan"))

#: (bits, signed) of the integer types.
_INTEGERS = {
    FieldDescriptor.TYPE_INT32: (32, True),
    FieldDescriptor.TYPE_SINT32: (32, True),
    FieldDescriptor.TYPE_SFIXED32: (32, True),
    FieldDescriptor.TYPE_UINT32: (32, False),
    FieldDescriptor.TYPE_FIXED32: (32, False),
    FieldDescriptor.TYPE_INT64: (64, True),
    FieldDescriptor.TYPE_SINT64: (64, True),
    FieldDescriptor.TYPE_SFIXED64: (64, True),
    FieldDescriptor.TYPE_UINT64: (64, False),
    FieldDescriptor.TYPE_FIXED64: (64, False),
}


class Vocabulary:
    """Strings that the controller knows: seed words for all fields, and response values for same-named fields."""

    def __init__(self, words: Iterable[str]) -> None:
        self._words = list(words)
        self._learnt: dict[str, list[str]] = {}

    def learn(self, message: Message) -> None:
        """Remembers the strings in a response by field name. `next_page_token` is also used as `page_token`."""
        for field, value in message.ListFields():
            values = value if field.is_repeated else [value]
            if field.type == FieldDescriptor.TYPE_MESSAGE:
                if not _is_map(field):
                    for inner in values[:3]:
                        self.learn(inner)
            elif field.type == FieldDescriptor.TYPE_STRING:
                known_values = self._learnt.setdefault(field.name.removeprefix("next_"), [])
                for word in values[:3]:
                    if word not in known_values and len(word) <= MAX_WORD_CHARACTERS:
                        known_values.append(word)
                        del known_values[:-MAX_WORDS]

    def word(self, rng: random.Random, field: str) -> str:
        """Returns a word that may fit a field."""
        learnt = self._learnt.get(field)
        return rng.choice(learnt if learnt and rng.random() < 0.6 else self._words)


class RequestMaker:
    """Generates random requests."""

    def __init__(self, rng: random.Random, vocabulary: Vocabulary) -> None:
        self._rng = rng
        self._vocabulary = vocabulary
        #: Whether the request is limited to what an honest client might send, so that it gets past validation.
        self._honest = False

    def request(self, kind: Descriptor) -> bytes:
        """Returns the bytes of a request. Most are valid messages."""
        self._honest = self._rng.random() < 0.4
        data: bytes = self.message(kind).SerializeToString()
        if self._honest or self._rng.random() < 0.8:
            return data
        return self._rng.choice(SPOILERS)(self._rng, kind, data)

    def message(self, kind: Descriptor, level: int = 0) -> Any:
        """Returns a message with some of its fields set."""
        generated: Any = message_factory.GetMessageClass(kind)()
        if kind.full_name in _SPECIAL:
            if not self._honest:
                _SPECIAL[kind.full_name](self._rng, generated)
            return generated
        share = self._rng.choice((0.2, 0.5, 0.8)) if level == 0 else 0.4
        for field in kind.fields:
            if self._rng.random() < share:
                self._set(generated, field, level)
        return generated

    def _set(self, made: Any, field: Any, level: int) -> None:
        if _is_map(field):
            self._fill_map(getattr(made, field.name), field)
        elif field.is_repeated:
            count = self._rng.choice((1, 1, 2, 3))
            if level == 0 and not self._honest and self._rng.random() < 0.1:
                count = 600
            if field.type == FieldDescriptor.TYPE_MESSAGE:
                if level < MAX_LEVELS:
                    one = self.message(field.message_type, level + 1)
                    count = min(count, 1 + MAX_REPEATED_BYTES // (1 + one.ByteSize()))
                    getattr(made, field.name).extend([one] * count)
            else:
                getattr(made, field.name).extend([self._scalar(field) for _ in range(count)])
        elif field.type == FieldDescriptor.TYPE_MESSAGE:
            if level < MAX_LEVELS:
                getattr(made, field.name).CopyFrom(self.message(field.message_type, level + 1))
        else:
            setattr(made, field.name, self._scalar(field))

    def _fill_map(self, held: Any, field: Any) -> None:
        key, value = field.message_type.fields_by_name["key"], field.message_type.fields_by_name["value"]
        for _ in range(self._rng.choice((1, 2, 70))):
            if value.type == FieldDescriptor.TYPE_MESSAGE:
                held[self._scalar(key)].CopyFrom(self.message(value.message_type, MAX_LEVELS))
            else:
                held[self._scalar(key)] = self._scalar(value)

    def _scalar(self, field: Any) -> Any:
        rng = self._rng
        if self._honest and field.type in _INTEGERS:
            return rng.randint(0, 20)
        if field.type in _INTEGERS:
            bits, signed = _INTEGERS[field.type]
            least, most = (-(2 ** (bits - 1)), 2 ** (bits - 1) - 1) if signed else (0, 2**bits - 1)
            fitting = [edge for edge in INT_EDGES if least <= edge <= most]
            return rng.choice([*fitting, rng.randint(least, most), rng.randint(0, 20)])
        if field.type == FieldDescriptor.TYPE_BOOL:
            return rng.random() < 0.5
        if field.type == FieldDescriptor.TYPE_ENUM:
            known = [value.number for value in field.enum_type.values]
            return rng.choice(known if self._honest else [*known, -1, 99, 2**31 - 1])
        if field.type in (FieldDescriptor.TYPE_DOUBLE, FieldDescriptor.TYPE_FLOAT):
            return rng.choice([*FLOATS, rng.uniform(-1e6, 1e6)][: None if field.type == 1 else 5])
        if field.type == FieldDescriptor.TYPE_BYTES:
            return rng.randbytes(rng.choice((0, 1, 16, 32, 70_000)))
        return self._text(field.name)

    def _text(self, field: str) -> str:
        rng = self._rng
        drawn = rng.random()
        if self._honest or drawn < 0.7:
            return self._vocabulary.word(rng, field)
        if drawn < 0.9:
            return rng.choice(HOSTILE_TEXTS)
        if drawn < 0.97:
            word = self._vocabulary.word(rng, field)
            at = rng.randrange(len(word) + 1)
            return word[:at] + rng.choice(("", "x", "/", "\n", "é", "0")) + word[at + rng.randrange(2) :]
        return rng.choice("xé/-") * rng.choice((64, 129, 5_000, 300_000))


def _is_map(field: Any) -> bool:
    return bool(field.type == FieldDescriptor.TYPE_MESSAGE and field.message_type.GetOptions().map_entry)


# Messages with a special meaning.


def _time(rng: random.Random, made: Any) -> None:
    seconds = (0, 1, -1, 30, 3600, 1_700_000_000, 253_402_300_799, 253_402_300_800, 2**62, -(2**62))
    made.seconds = rng.choice(seconds)
    made.nanos = rng.choice((0, 0, 0, 1, 999_999_999, 10**9, -1, 2**31 - 1, -(2**31)))


def _mask(rng: random.Random, made: Any) -> None:
    paths = ("*", "", "spec", "desired_state", "spec.version", "no.such.field", "name", "a..b", "é", "spec.")
    made.paths.extend(rng.choices(paths, k=rng.choice((0, 1, 1, 2, 500))))


def _document(rng: random.Random, made: Any) -> None:
    for _ in range(rng.choice((0, 1, 2, 5, 300))):
        key = rng.choice(("a", "b.c", "", "x" * 300, "é", "log", "nan"))
        value = made.fields[key]
        kind = rng.randrange(6)
        if kind == 0:
            value.number_value = rng.choice(FLOATS)
        elif kind == 1:
            value.string_value = rng.choice(HOSTILE_TEXTS)
        elif kind == 2:
            value.list_value.values.add(bool_value=True)
        elif kind == 3:
            inner = value
            for _ in range(rng.choice((1, 8, 15, 20))):
                inner = inner.struct_value.fields["n"]
        elif kind == 4:
            value.null_value = 0


_SPECIAL: dict[str, Callable[[random.Random, Any], None]] = {
    "google.protobuf.Timestamp": _time,
    "google.protobuf.Duration": _time,
    "google.protobuf.FieldMask": _mask,
    "google.protobuf.Struct": _document,
}


# Malformed messages.


def _varint(number: int) -> bytes:
    out = bytearray()
    while number > 127:
        out.append(number & 127 | 128)
        number >>= 7
    out.append(number)
    return bytes(out)


def _delimited(number: int, data: bytes) -> bytes:
    return _varint(number << 3 | 2) + _varint(len(data)) + data


def _flip(rng: random.Random, kind: Descriptor, data: bytes) -> bytes:
    spoiled = bytearray(data or b"\0")
    for _ in range(rng.choice((1, 1, 3))):
        spoiled[rng.randrange(len(spoiled))] = rng.randrange(256)
    return bytes(spoiled)


def _cut(rng: random.Random, kind: Descriptor, data: bytes) -> bytes:
    return data[: rng.randrange(len(data) + 1)]


def _insert(rng: random.Random, kind: Descriptor, data: bytes) -> bytes:
    at = rng.randrange(len(data) + 1)
    return data[:at] + rng.randbytes(rng.choice((1, 4, 40))) + data[at:]


def _repeat(rng: random.Random, kind: Descriptor, data: bytes) -> bytes:
    return data * rng.choice((2, 3, 9))


def _no_utf8(rng: random.Random, kind: Descriptor, data: bytes) -> bytes:
    texts = [f.number for f in kind.fields if f.type == FieldDescriptor.TYPE_STRING] or [1]
    return data + _delimited(rng.choice(texts), b"a\xff\xfe\xc3(")


def _unknown(rng: random.Random, kind: Descriptor, data: bytes) -> bytes:
    number = rng.choice((99, 19_000, 2**29 - 1))
    return data + _delimited(number, rng.randbytes(20)) + _varint(number << 3) + _varint(2**64 - 1)


def _nested(rng: random.Random, kind: Descriptor, data: bytes) -> bytes:
    """Returns an excessively nested message field. Parsers stop at 100 levels."""
    fields = [f.number for f in kind.fields if f.type == FieldDescriptor.TYPE_MESSAGE] or [1]
    inner = b""
    for _ in range(rng.choice((50, 98, 150, 3_000))):
        # A Struct's field 1 is a map entry, whose field 2 is a Value, whose field 5 is a Struct.
        inner = _delimited(5, _delimited(1, _delimited(1, b"n") + _delimited(2, inner)))
    return data + _delimited(rng.choice(fields), inner)


SPOILERS = (_flip, _cut, _insert, _repeat, _no_utf8, _unknown, _nested)
