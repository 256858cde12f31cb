"""Determines which nodes run a package, based on their host and release SBOMs."""

from array import array
from collections.abc import Iterable
from typing import Final

import numpy as np
import numpy.typing as npt

from controller.features.supply.sboms.store import PackageMatches
from controller.readmodel.columns import Interner, NodeColumns
from controller.readmodel.ids import GROWTH_FRACTION, INITIAL_ROWS
from controller.readmodel.row_groups import Rows
from souverix.v1 import artifact_pb2

#: Sentinels used instead of a document number. `_NO_RELEASES` represents a node without components.
NO_SBOM: Final = -1
NOT_READ: Final = -2
INVALID: Final = -3
NOT_MEASURED: Final = -4
_NO_RELEASES: Final = -5

#: Exposures in ascending rank. A node's exposure is the highest among its host and components. NOT_READ outranks the
#: other unknown values, because the result may still change.
EXPOSURES_BY_RANK: Final = (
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
RANK: Final = {exposure: np.int8(rank) for rank, exposure in enumerate(EXPOSURES_BY_RANK)}

#: The rank of rows that the query did not select.
UNSELECTED: Final = np.int8(-1)

#: The exposure for each sentinel, ordered so that the sentinels work as negative indices.
_WITHOUT_DOCUMENT: Final = (
    artifact_pb2.EXPOSURE_NOT_AFFECTED,
    artifact_pb2.EXPOSURE_UNKNOWN_NOT_MEASURED,
    artifact_pb2.EXPOSURE_UNKNOWN_INVALID_SBOM,
    artifact_pb2.EXPOSURE_UNKNOWN_NOT_READ,
    artifact_pb2.EXPOSURE_UNKNOWN_NO_SBOM,
)

#: The value of `observed_ms` if a node did not report when it generated its SBOM.
NEVER: Final = 0

#: Unused document sets are removed once the total exceeds twice the sets in use plus this number.
SPARE_SETS: Final = 4096

Ranks = npt.NDArray[np.int8]


class DocumentRanks:
    """Maps each SBOM document to its exposure rank for one package query."""

    def __init__(self, matches: PackageMatches) -> None:
        self._document_count = matches.documents
        ranks = matches.uncovered * RANK[artifact_pb2.EXPOSURE_UNKNOWN_NOT_COVERED]
        ranks = np.maximum(ranks, matches.unknown * RANK[artifact_pb2.EXPOSURE_UNKNOWN_VERSION])
        ranks = np.maximum(ranks, matches.affected * RANK[artifact_pb2.EXPOSURE_AFFECTED])
        # Documents indexed after the query ran are treated as not read.
        fallbacks = (artifact_pb2.EXPOSURE_UNKNOWN_NOT_READ, *_WITHOUT_DOCUMENT)
        self._ranks: Ranks = np.concatenate([ranks, [RANK[exposure] for exposure in fallbacks]], dtype=np.int8)

    def lookup(self, documents: npt.NDArray[np.int32]) -> Ranks:
        """Returns the ranks for an array of document numbers or sentinels."""
        return self._ranks.take(np.minimum(documents, self._document_count))

    def exposure(self, document: int) -> artifact_pb2.Exposure:
        """Returns the exposure for a document number or sentinel."""
        return EXPOSURES_BY_RANK[self._ranks.item(min(document, self._document_count))]


class _DocumentSets:
    """Interns sets of release SBOMs as integer codes, because many nodes run the same releases."""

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

    def max_ranks(self, ranks: DocumentRanks) -> Ranks:
        members = ranks.lookup(np.array(self._members, np.int32))
        return np.maximum.reduceat(members, np.array(self._starts))


class NodeDocuments:
    """Maps each row of the node table to the node's SBOM document numbers."""

    def __init__(self, columns: NodeColumns) -> None:
        #: Incremented whenever a node's SBOMs may have changed.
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

    def put_host(self, rows: Rows, document: int, observed_ms: npt.ArrayLike) -> None:
        """Records the host SBOM that nodes share, and the time at which each node generated it."""
        self._reserve(len(self._columns))
        self.revision += 1
        self._host[rows] = document
        self._observed_ms[rows] = observed_ms

    def put_releases(self, rows: Rows, documents: Iterable[int]) -> None:
        """Records the SBOMs of the components that nodes share."""
        self._reserve(len(self._columns))
        self.revision += 1
        self._releases[rows] = self._sets.code(tuple(sorted(set(documents))))
        if len(self._sets.sets) > self._max_sets:
            used_codes, positions = np.unique(self._releases, return_inverse=True)
            sets, self._sets = self._sets.sets.values, _DocumentSets()
            codes = [self._sets.code(sets[code]) for code in used_codes.tolist()]
            self._releases = np.array(codes, np.int32)[positions]
            self._max_sets = 2 * len(used_codes) + SPARE_SETS

    def host_document(self, row: int) -> int:
        """Returns the document number of a node's host SBOM, or a sentinel."""
        return int(self._host[row]) if row < len(self._host) else NOT_READ

    def hosts(self, rows: npt.NDArray[np.int64]) -> tuple[npt.NDArray[np.int32], int | None]:
        """Returns the host SBOM numbers for `rows`, and their oldest observation time in milliseconds, if any."""
        self._reserve(len(self._columns))
        observed_ms = self._observed_ms[rows]
        observed_ms = observed_ms[observed_ms > NEVER]
        return self._host[rows], int(observed_ms.min()) if len(observed_ms) else None

    def evaluate(self, ranks: DocumentRanks, is_selected: npt.NDArray[np.bool_]) -> Ranks:
        """Returns each row's exposure rank, or `UNSELECTED` for rows that are not selected."""
        rows = len(self._columns)
        self._reserve(rows)
        release_ranks = self._sets.max_ranks(ranks).take(self._releases[:rows])
        highest_ranks = np.maximum(ranks.lookup(self._host[:rows]), release_ranks)
        # Arithmetic is several times faster than masked assignment.
        result: Ranks = (highest_ranks - UNSELECTED) * is_selected + UNSELECTED
        return result

    def documents_in(self, domains: set[str]) -> npt.NDArray[np.int32]:
        """Returns the SBOM document numbers of all nodes in `domains`. The result may contain duplicates."""
        self._reserve(len(self._columns))
        rows = np.flatnonzero(self._columns.in_domains(domains))
        sets = (self._sets.sets.values[code] for code in np.unique(self._releases[rows]).tolist())
        document_numbers = np.concatenate([self._host[rows], *(np.array(members, np.int32) for members in sets)])
        return np.compress(document_numbers >= 0, document_numbers)

    def oldest_ms(self, ranks: Ranks) -> int | None:
        """Returns the oldest observation time (ms) among the SBOMs of the queried hosts, or None if there is none."""
        observed_ms = self._observed_ms[: len(ranks)]
        observed_ms = observed_ms[(ranks != UNSELECTED) & (observed_ms > NEVER)]
        return int(observed_ms.min()) if len(observed_ms) else None

    def _reserve(self, rows: int) -> None:
        missing_rows = rows - len(self._host)
        if missing_rows > 0:
            padding = (0, max(missing_rows, int(len(self._host) * GROWTH_FRACTION)))
            self._host = np.pad(self._host, padding, constant_values=NOT_READ)
            self._observed_ms = np.pad(self._observed_ms, padding)
            self._releases = np.pad(self._releases, padding)
