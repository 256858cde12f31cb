"""Seeded random mutations of byte strings."""

import random
from collections.abc import Sequence

#: The maximum number of mutations per input. More would corrupt its first bytes, and leave the rest untested.
MAX_FAULTS = 3

#: Maximum length of a piece that is deleted, repeated or moved.
MAX_PIECE = 64

#: Byte sequences that often break parsers: JSON brackets and numbers, and oversized protobuf and DER lengths.
SPLINTERS = (
    b"{",
    b"[",
    b'"',
    b"\\",
    b"\x00",
    b"\xff",
    b"null",
    b"1e999",
    b"-",
    b",",
    b'{"a":',
    b"\xff\xff\xff\xff\x7f",
    b"\x80" * 10,
    b"\x30\x84\xff\xff\xff\xff",
    b"\x0a\xff\xff\xff\xff\x0f",
)

#: How often such bytes are repeated. The largest number gives deep nesting.
REPEATS = (1, 2, 500)


def mutate(rng: random.Random, data: bytes, others: Sequence[bytes]) -> bytes:
    """Returns the data with one to `MAX_FAULTS` mutations, some of which insert pieces of `others`."""
    changed = bytearray(data)
    for _ in range(rng.randint(1, MAX_FAULTS)):
        _mutate_once(rng, changed, others)
    return bytes(changed)


def _mutate_once(rng: random.Random, data: bytearray, others: Sequence[bytes]) -> None:
    at = rng.randrange(len(data) + 1)
    length = rng.randint(1, MAX_PIECE)
    match rng.randrange(8):
        case 0 | 1 if at < len(data):
            data[at] ^= 1 << rng.randrange(8)
        case 2 if at < len(data):
            data[at] = rng.randrange(256)
        case 3:
            del data[at : at + length]
        case 4:
            data[at:at] = rng.choice(SPLINTERS) * rng.choice(REPEATS)
        case 5:
            data[at:at] = data[at : at + length]
        case 6:
            other = rng.choice(others)
            start = rng.randrange(len(other))
            data[at : at + length] = other[start : start + length]
        case _:
            del data[at:]
