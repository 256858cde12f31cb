"""Determines which nodes run a component, from the SBOM documents of the nodes."""

from __future__ import annotations

from typing import Final, NamedTuple

import numpy as np
import numpy.typing as npt

from controller.features.sboms.store import PackageMatches
from controller.readmodel.columns import NodeColumns
from controller.readmodel.ids import FIRST_ROWS, GROWTH

#: Values in place of a document number: the node has no SBOM, its SBOM is not read yet, or it is invalid.
NO_SBOM: Final = -1
NOT_READ: Final = -2
INVALID: Final = -3

#: Value of `observed_ms` if a node did not report when it made its SBOM.
NEVER: Final = 0


class ExposureRows(NamedTuple):
    """The rows in the query's domains, by result."""

    selected: npt.NDArray[np.bool_]
    affected: npt.NDArray[np.bool_]
    no_sbom: npt.NDArray[np.bool_]
    not_read: npt.NDArray[np.bool_]
    invalid: npt.NDArray[np.bool_]
    unknown_version: npt.NDArray[np.bool_]
    not_covered: npt.NDArray[np.bool_]

    @property
    def unknown(self) -> npt.NDArray[np.bool_]:
        """Rows for which the answer is unknown."""
        mask: npt.NDArray[np.bool_] = (
            self.no_sbom | self.not_read | self.invalid | self.unknown_version | self.not_covered
        )
        return mask


class NodeDocuments:
    """The document of each node, by its row in the columns."""

    def __init__(self, columns: NodeColumns) -> None:
        self._columns = columns
        self._document = np.full(FIRST_ROWS, NOT_READ, np.int32)
        self._observed_ms = np.zeros(FIRST_ROWS, np.int64)

    @property
    def nbytes(self) -> int:
        """Bytes used by the arrays."""
        return self._document.nbytes + self._observed_ms.nbytes

    def put(self, row: int, document: int, observed_ms: int) -> None:
        """Stores the document of a row, and when the node observed it (ms)."""
        self._reserve(row + 1)
        self._document[row] = document
        self._observed_ms[row] = observed_ms

    def document_of(self, row: int) -> int:
        """Returns the document number of a row, or one of the values for "no document"."""
        return int(self._document[row]) if row < len(self._document) else NOT_READ

    def evaluate(self, matches: PackageMatches, domains: set[str]) -> ExposureRows:
        """Returns the result for the nodes of some domains."""
        rows = len(self._columns)
        self._reserve(rows)
        selected = self._columns.in_domains(domains)
        document = self._document[:rows]
        read = document >= 0
        # Documents that were added after the index was queried count as not read.
        late = document >= matches.documents
        indexes = np.where(read & ~late, document, 0)
        current = selected & read & ~late
        affected, unknown, uncovered = (
            current & of[indexes] if matches.documents else np.zeros(rows, np.bool_)
            for of in (matches.affected, matches.unknown, matches.uncovered)
        )
        return ExposureRows(
            selected,
            affected,
            selected & (document == NO_SBOM),
            selected & ((document == NOT_READ) | late),
            selected & (document == INVALID),
            unknown,
            uncovered & ~affected & ~unknown,
        )

    def oldest_ms(self, result: ExposureRows) -> int | None:
        """Returns the oldest observation time (ms) among the queried nodes' SBOMs, or None if there is none."""
        rows = len(result.selected)
        observed_ms = self._observed_ms[:rows][result.selected & (self._observed_ms[:rows] > NEVER)]
        return int(observed_ms.min()) if len(observed_ms) else None

    def _reserve(self, rows: int) -> None:
        missing_rows = rows - len(self._document)
        if missing_rows > 0:
            missing_rows = max(missing_rows, int(len(self._document) * GROWTH))
            self._document = np.concatenate(
                [self._document, np.full(missing_rows, NOT_READ, np.int32)]
            )
            self._observed_ms = np.concatenate(
                [self._observed_ms, np.zeros(missing_rows, np.int64)]
            )
