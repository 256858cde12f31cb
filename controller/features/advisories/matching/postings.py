"""Bulk queries on the SBOM index's posting lists, which map components to documents. All functions block."""

from collections import defaultdict
from collections.abc import Iterable, Sequence

import numpy as np
import numpy.typing as npt

from controller.features.supply.sboms.store import BITMAP_BYTES, SEGMENT_SIZE, BoolMask, SbomStore

IntArray = npt.NDArray[np.int64]


def documents_with(store: SbomStore, components: Sequence[int], first: int, end: int) -> BoolMask:
    """Returns a mask over the documents in `range(first, end)` that marks those containing any of `components`."""
    segments = range(first // SEGMENT_SIZE, end // SEGMENT_SIZE + 1)
    mask = np.zeros((len(segments), SEGMENT_SIZE), np.bool_)
    for rows in store.postings(components, segments):
        postings_by_segment = defaultdict(list)
        for _, segment, members in rows:
            postings_by_segment[segment - segments.start, len(members) == BITMAP_BYTES].append(members)
        for (segment, is_bitmap), encoded_postings in postings_by_segment.items():
            if is_bitmap:
                union = np.bitwise_or.reduce(_decode_bitmaps(encoded_postings))
                mask[segment] |= np.unpackbits(union, bitorder="little").view(np.bool_)
            else:
                mask[segment, _decode_lists(encoded_postings)] = True
    return mask.reshape(-1)[first % SEGMENT_SIZE :][: end - first]


def components_in(store: SbomStore, components: Iterable[int], documents: IntArray) -> set[int]:
    """Returns the subset of `components` that appear in any of `documents`."""
    segments = int(documents.max(initial=0)) // SEGMENT_SIZE + 1
    document_mask = np.zeros((segments, SEGMENT_SIZE), np.bool_)
    document_mask.reshape(-1)[documents] = True
    candidate_ids, present_ids = set(components), set[int]()
    # Most components are found in the first segment, and are not read again.
    for segment in np.flatnonzero(document_mask.any(axis=1)).tolist():
        bits = document_mask[segment]
        for rows in store.postings(sorted(candidate_ids - present_ids), range(segment, segment + 1)):
            if bitmaps := {id_: members for id_, _, members in rows if len(members) == BITMAP_BYTES}:
                intersections = _decode_bitmaps(bitmaps.values()) & np.packbits(bits, bitorder="little")
                present_ids.update(np.array(list(bitmaps))[intersections.any(axis=1)].tolist())
            if lists := {id_: members for id_, _, members in rows if len(members) != BITMAP_BYTES}:
                starts = np.cumsum([0, *map(len, lists.values())])[:-1] // 2
                is_found = np.logical_or.reduceat(bits[_decode_lists(lists.values())], starts)
                present_ids.update(np.array(list(lists))[is_found].tolist())
    return present_ids


def _decode_bitmaps(encoded_bitmaps: Iterable[bytes]) -> npt.NDArray[np.uint8]:
    return np.frombuffer(b"".join(encoded_bitmaps), np.uint8).reshape(-1, BITMAP_BYTES)


def _decode_lists(encoded_lists: Iterable[bytes]) -> npt.NDArray[np.uint16]:
    return np.frombuffer(b"".join(encoded_lists), np.uint16)
