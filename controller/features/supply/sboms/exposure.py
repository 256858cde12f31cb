"""Determines which nodes run a package, from the SBOM documents of their hosts and of their releases."""

from __future__ import annotations

from array import array
from collections.abc import Iterable
from typing import Final

import numpy as np
import numpy.typing as npt

from controller.features.supply.sboms.store import PackageMatches
from controller.readmodel.columns import Interner, NodeColumns
from controller.readmodel.ids import GROWTH_FRACTION, INITIAL_ROWS
from souverix.v1 import artifact_pb2

#: Values in place of a document number. `_NO_RELEASES` is the only member of the set of a node without components.
NO_SBOM: Final = -1
NOT_READ: Final = -2
INVALID: Final = -3
NOT_MEASURED: Final = -4
_NO_RELEASES: Final = -5

#: The exposures by rank. That of a node is the highest of its host and its components. What is not read yet may still
#: change the answer, so it comes before all else that is unknown.
RANKED: Final = (
    artifact_pb2.EXPOSURE_NOT_AFFECTED,
    artifact_pb2.EXPOSURE_SUPPRESSED,
    artifact_pb2.EXPOSURE_UNKNOWN_NO_FEED,
    artifact_pb2.EXPOSURE_UNKNOWN_NOT_COVERED,
    artifact_pb2.EXPOSURE_UNKNOWN_NOT_MEASURED,
    artifact_pb2.EXPOSURE_UNKNOWN_NO_SBOM,
    artifact_pb2.EXPOSURE_UNKNOWN_INVALID_SBOM,
    artifact_pb2.EXPOSURE_UNKNOWN_VERSION,
    artifact_pb2.EXPOSURE_UNKNOWN_NOT_READ,
    artifact_pb2.EXPOSURE_AFFECTED,
)
RANK: Final = {exposure: np.int8(rank) for rank, exposure in enumerate(RANKED)}

#: The rank of rows that are not in the query.
OUTSIDE: Final = np.int8(-1)

#: The exposures for the values in place of a number, as the end of an array: the value is the index.
_WITHOUT_DOCUMENT: Final = (
    artifact_pb2.EXPOSURE_NOT_AFFECTED,
    artifact_pb2.EXPOSURE_UNKNOWN_NOT_MEASURED,
    artifact_pb2.EXPOSURE_UNKNOWN_INVALID_SBOM,
    artifact_pb2.EXPOSURE_UNKNOWN_NOT_READ,
    artifact_pb2.EXPOSURE_UNKNOWN_NO_SBOM,
)

#: Value of `observed_ms` if a node did not report when it made its SBOM.
NEVER: Final = 0

#: Sets of documents that may be added, beyond twice those in use, before the unused ones are removed.
SPARE_SETS: Final = 4096

Ranks = npt.NDArray[np.int8]


class DocumentRanks:
    """The exposure of each document to one question."""

    def __init__(self, matches: PackageMatches) -> None:
        self._count = matches.documents
        ranks = matches.uncovered * RANK[artifact_pb2.EXPOSURE_UNKNOWN_NOT_COVERED]
        ranks = np.maximum(ranks, matches.unknown * RANK[artifact_pb2.EXPOSURE_UNKNOWN_VERSION])
        ranks = np.maximum(ranks, matches.affected * RANK[artifact_pb2.EXPOSURE_AFFECTED])
        # Documents that were added after the index was queried count as not read.
        rest = (artifact_pb2.EXPOSURE_UNKNOWN_NOT_READ, *_WITHOUT_DOCUMENT)
        self._ranks: Ranks = np.concatenate([ranks, [RANK[each] for each in rest]], dtype=np.int8)

    def of_all(self, documents: npt.NDArray[np.int32]) -> Ranks:
        """Returns the ranks of document numbers, and of values in their place."""
        return self._ranks.take(np.minimum(documents, self._count))

    def exposure(self, document: int) -> artifact_pb2.Exposure:
        """Returns the exposure of a document number, or of a value in its place."""
        return RANKED[self._ranks.item(min(document, self._count))]


class _DocumentSets:
    """Sets of documents, by code. Hosts differ from each other, but many nodes run the same releases."""

    def __init__(self) -> None:
        self.sets = Interner[tuple[int, ...]](())
        self._members = array("i", [_NO_RELEASES])
        self._starts = array("i", [0])

    def code(self, documents: tuple[int, ...]) -> int:
        code = self.sets.code(documents)
        if code == len(self._starts):
            self._starts.append(len(self._members))
            self._members.extend(documents)
        return code

    def highest(self, ranks: DocumentRanks) -> Ranks:
        members = ranks.of_all(np.array(self._members, np.int32))
        return np.maximum.reduceat(members, np.array(self._starts))


class NodeDocuments:
    """The documents of each node, by its row in the columns."""

    def __init__(self, columns: NodeColumns) -> None:
        #: Grows whenever a node may have got other documents.
        self.revision = 0
        self._columns = columns
        self._host = np.full(INITIAL_ROWS, NOT_READ, np.int32)
        self._observed_ms = np.zeros(INITIAL_ROWS, np.int64)
        self._releases = np.zeros(INITIAL_ROWS, np.int32)
        self._sets = _DocumentSets()
        self._max_sets = SPARE_SETS

    @property
    def nbytes(self) -> int:
        """Bytes used by the arrays."""
        return self._host.nbytes + self._observed_ms.nbytes + self._releases.nbytes

    def put_host(self, row: int, document: int, observed_ms: int) -> None:
        """Stores the document of a row's host, and when the node observed it (ms)."""
        self._reserve(row + 1)
        self.revision += 1
        self._host[row] = document
        self._observed_ms[row] = observed_ms

    def put_releases(self, row: int, documents: Iterable[int]) -> None:
        """Stores the documents of a row's components."""
        self._reserve(row + 1)
        self._releases[row] = self._sets.code(tuple(sorted(set(documents))))
        if len(self._sets.sets) > self._max_sets:
            used, positions = np.unique(self._releases, return_inverse=True)
            sets, self._sets = self._sets.sets.values, _DocumentSets()
            codes = [self._sets.code(sets[code]) for code in used.tolist()]
            self._releases = np.array(codes, np.int32)[positions]
            self._max_sets = 2 * len(used) + SPARE_SETS

    def host_document(self, row: int) -> int:
        """Returns the document number of a row's host, or a value in its place."""
        return int(self._host[row]) if row < len(self._host) else NOT_READ

    def hosts(self, rows: npt.NDArray[np.int64]) -> tuple[npt.NDArray[np.int32], int | None]:
        """Returns what `host_document` does for some rows, and their oldest observation time (ms) or None."""
        self._reserve(len(self._columns))
        observed_ms = self._observed_ms[rows]
        observed_ms = observed_ms[observed_ms > NEVER]
        return self._host[rows], int(observed_ms.min()) if len(observed_ms) else None

    def evaluate(self, ranks: DocumentRanks, selected: npt.NDArray[np.bool_]) -> Ranks:
        """Returns the rank of each row. It is `OUTSIDE` unless the row is selected."""
        rows = len(self._columns)
        self._reserve(rows)
        of_releases = self._sets.highest(ranks).take(self._releases[:rows])
        highest = np.maximum(ranks.of_all(self._host[:rows]), of_releases)
        # Arithmetic is several times faster than an assignment by a mask.
        result: Ranks = (highest - OUTSIDE) * selected + OUTSIDE
        return result

    def documents_in(self, domains: set[str]) -> npt.NDArray[np.int32]:
        """Returns the numbers of the documents that the nodes of some domains have, with repeats."""
        self._reserve(len(self._columns))
        rows = np.flatnonzero(self._columns.in_domains(domains))
        sets = (self._sets.sets.values[code] for code in np.unique(self._releases[rows]).tolist())
        numbers = np.concatenate([self._host[rows], *(np.array(each, np.int32) for each in sets)])
        return np.compress(numbers >= 0, numbers)

    def oldest_ms(self, ranks: Ranks) -> int | None:
        """Returns the oldest observation time (ms) among the SBOMs of the queried hosts, or None if there is none."""
        observed_ms = self._observed_ms[: len(ranks)]
        observed_ms = observed_ms[(ranks != OUTSIDE) & (observed_ms > NEVER)]
        return int(observed_ms.min()) if len(observed_ms) else None

    def _reserve(self, rows: int) -> None:
        missing_rows = rows - len(self._host)
        if missing_rows > 0:
            added = (0, max(missing_rows, int(len(self._host) * GROWTH_FRACTION)))
            self._host = np.pad(self._host, added, constant_values=NOT_READ)
            self._observed_ms = np.pad(self._observed_ms, added)
            self._releases = np.pad(self._releases, added)
