"""Reads which documents contain which components, for many at once. All functions block on the SBOM index."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Sequence

import numpy as np
import numpy.typing as npt

from controller.features.supply.sboms.store import MAP_BYTES, SEGMENT, Bits, SbomStore

Numbers = npt.NDArray[np.int64]


def documents_with(store: SbomStore, components: Sequence[int], first: int, end: int) -> Bits:
    """Tells for each document from `first` to before `end` whether it contains one of some components."""
    segments = range(first // SEGMENT, end // SEGMENT + 1)
    found = np.zeros((len(segments), SEGMENT), np.bool_)
    for rows in store.postings(components, segments):
        grouped = defaultdict(list)
        for _, segment, members in rows:
            grouped[segment - segments.start, len(members) == MAP_BYTES].append(members)
        for (segment, is_bitmap), stored in grouped.items():
            if is_bitmap:
                union = np.bitwise_or.reduce(_bitmaps(stored))
                found[segment] |= np.unpackbits(union, bitorder="little").view(np.bool_)
            else:
                found[segment, _lists(stored)] = True
    return found.reshape(-1)[first % SEGMENT :][: end - first]


def components_in(store: SbomStore, components: Iterable[int], documents: Numbers) -> set[int]:
    """Returns those components that one of some documents contains."""
    segments = int(documents.max(initial=0)) // SEGMENT + 1
    selected = np.zeros((segments, SEGMENT), np.bool_)
    selected.reshape(-1)[documents] = True
    wanted, found = set(components), set[int]()
    # Most components are found in the first segment, and are not read again.
    for segment in np.flatnonzero(selected.any(axis=1)).tolist():
        bits = selected[segment]
        for rows in store.postings(sorted(wanted - found), range(segment, segment + 1)):
            if maps := {id_: each for id_, _, each in rows if len(each) == MAP_BYTES}:
                shared = _bitmaps(maps.values()) & np.packbits(bits, bitorder="little")
                found.update(np.array(list(maps))[shared.any(axis=1)].tolist())
            if lists := {id_: each for id_, _, each in rows if len(each) != MAP_BYTES}:
                starts = np.cumsum([0, *map(len, lists.values())])[:-1] // 2
                is_found = np.logical_or.reduceat(bits[_lists(lists.values())], starts)
                found.update(np.array(list(lists))[is_found].tolist())
    return found


def _bitmaps(stored: Iterable[bytes]) -> npt.NDArray[np.uint8]:
    return np.frombuffer(b"".join(stored), np.uint8).reshape(-1, MAP_BYTES)


def _lists(stored: Iterable[bytes]) -> npt.NDArray[np.uint16]:
    return np.frombuffer(b"".join(stored), np.uint16)
