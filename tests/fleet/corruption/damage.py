"""Damages one of a controller's files at random, aiming at the bytes that are in use."""

import random
import struct
from pathlib import Path

SECTOR_BYTES = 512
#: The size of a SQLite b-tree page's header, by page type.
_BTREE_HEADER_BYTES = {2: 12, 5: 12, 10: 8, 13: 8}
_KINDS = {"bit": 8, "byte": 2, "structure": 4, "zeros": 1, "misplaced": 1, "stale": 3, "cut": 1}


def damage_file(path: Path, earlier_version: Path, rng: random.Random) -> str:
    """Changes the file, and returns a description. `earlier_version`, if it exists, supplies stale pages."""
    original = path.read_bytes()
    earlier = earlier_version.read_bytes() if earlier_version.exists() else b""
    is_database = path.suffix == ".sqlite"
    size = int.from_bytes(original[16:18], "big") if is_database else SECTOR_BYTES
    data = bytearray(original)
    while data == original:
        [kind] = rng.choices(list(_KINDS), list(_KINDS.values()))
        start, other = (rng.randrange(0, len(data), size) for _ in range(2))
        page = original[start : start + size]
        structure, content = _find_live_bytes(page, start) if is_database else ([], [])
        if kind == "structure":
            position = rng.choice(structure or range(100))  # Every format starts with a header.
        else:
            nonzero = [start + index for index, byte in enumerate(page) if byte]
            position = rng.choice(content or nonzero or [start])
        match kind:
            case "bit" | "structure":
                data[position] ^= 1 << rng.randrange(8)
            case "byte":
                data[position] = rng.randrange(256)
            case "zeros":
                _overwrite(data, position - position % SECTOR_BYTES, bytes(SECTOR_BYTES))
            case "misplaced":
                _overwrite(data, start, original[other : other + size])
            case "stale":
                _overwrite(data, start, earlier[start : start + size])
            case "cut":
                del data[rng.choice((start, position)) :]
    path.write_bytes(data)
    return f"{kind} at byte {position} of {path.name}"


def _overwrite(data: bytearray, start: int, replacement: bytes) -> None:
    data[start : start + len(replacement)] = replacement[: len(data) - start]


def _find_live_bytes(page: bytes, start: int) -> tuple[list[int], list[int]]:
    """Returns the file offsets of a b-tree page's structure (headers, cell pointers and keys), and of its cells."""
    header = 0 if start else 100
    if page[header] not in _BTREE_HEADER_BYTES:
        return [], []
    cell_count, content_start = struct.unpack_from(">HH", page, header + 3)
    pointers = header + _BTREE_HEADER_BYTES[page[header]]
    if not pointers + 2 * cell_count <= content_start <= len(page):
        return [], []
    structure = list(range(start, start + pointers + 2 * cell_count))
    for cell in struct.unpack_from(f">{cell_count}H", page, pointers):
        structure += range(start + cell, start + min(cell + 16, len(page)))
    return structure, list(range(start + content_start, start + len(page)))
