"""The columns at one moment. Computes the values that depend on the time or on which controllers are reachable."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from functools import cached_property
from typing import Any

import numpy as np
import numpy.typing as npt

from controller.fleet.attestation.states import Integrity
from controller.fleet.lifecycle.stages import Stage
from controller.fleet.twin.connectivity import PRESENT_MS
from controller.readmodel.column_types import NEVER
from controller.readmodel.columns import Column, NodeColumns, Rows

ALL_ROWS = slice(None)


def is_one_of(column: Column, values: Collection[int]) -> npt.NDArray[np.bool_]:
    """Like `np.isin`. For a few values, it takes a fraction of the time."""
    mask = np.zeros(len(column), np.bool_)
    for value in values:
        mask |= column == int(value)
    return mask


class Snapshot:
    """The columns at `now_ms`, in milliseconds since the epoch. `unreachable_since_ms` maps the domains whose
    controllers are unreachable to the time since when.
    """

    def __init__(
        self, columns: NodeColumns, now_ms: int, unreachable_since_ms: Mapping[str, int]
    ) -> None:
        self.columns = columns
        self.now_ms = now_ms
        self._unreachable_domains = {
            d: since for d, since in unreachable_since_ms.items() if since is not None
        }

    def column(self, name: str, rows: Rows = ALL_ROWS) -> Column:
        """Returns a column of `NodeColumns`, or one that depends on the time or on unreachable controllers."""
        if name == "integrity":
            return self._integrity(rows)
        if name == "stale_ms":
            return self._stale_ms(rows)
        if name == "synced_ms":
            synced: Column = np.minimum(self._unchanged_until_ms(rows), self.now_ms)
            return synced
        if name == "unchanged_until_ms":
            return self._unchanged_until_ms(rows)
        if name == "unknown":
            unknown: Column = self._unreachable_since_ms(rows) != NEVER
            return unknown
        if name == "unreachable_since_ms":
            return self._unreachable_since_ms(rows)
        if name in ("mode", "last_known_mode"):
            return self._mode(rows, last_known=name == "last_known_mode")
        if name in ("mode_since_ms", "relay") and self._unreachable_domains:
            recorded = self.columns.column(name, rows)
            empty = recorded.dtype.type(NEVER if name == "mode_since_ms" else 0)
            known: Column = np.where(self._unreachable_since_ms(rows) == NEVER, recorded, empty)
            return known
        return self.columns.column(name, rows)

    def in_stages(self, stages: Collection[Stage], rows: Rows = ALL_ROWS) -> npt.NDArray[np.bool_]:
        """Returns which nodes are in one of some stages of the lifecycle."""
        phases = [stage.phase for stage in stages if not stage.state]
        states = self.columns.values["lifecycle_state"].existing_codes(
            stage.state for stage in stages
        )
        mask = is_one_of(self.column("phase", rows), phases)
        return mask | is_one_of(self.column("lifecycle_state", rows), states)

    @cached_property
    def _since_by_code(self) -> npt.NDArray[np.int64]:
        domains = self.columns.values["domain"]
        since = np.full(len(domains), NEVER, np.int64)
        for domain, at_ms in self._unreachable_domains.items():
            code = domains.existing_code(domain)
            if code:
                since[code] = at_ms
        return since

    def _unreachable_since_ms(self, rows: Rows) -> Column:
        """Returns since when the nodes' connectivity is unknown. `NEVER` for nodes that were never heard."""
        heard = self.columns.column("mode_since_ms", rows)
        if not self._unreachable_domains:
            return np.full(len(heard), NEVER, np.int64)
        since = self._since_by_code[self.columns.column("domain", rows)]
        return np.where(heard == NEVER, NEVER, since)

    def _mode(self, rows: Rows, *, last_known: bool) -> Column:
        mode = self.columns.column("mode", rows)
        if not self._unreachable_domains:
            return np.zeros_like(mode) if last_known else mode
        unknown = self._unreachable_since_ms(rows) != NEVER
        modes: npt.NDArray[Any] = np.where(unknown == last_known, mode, 0)
        return modes

    def _integrity(self, rows: Rows) -> Column:
        """Returns the recorded integrity, but EXPIRED where a verification has expired since."""
        recorded = self.columns.column("integrity", rows)
        until = self.columns.column("attested_until_ms", rows)
        has_expired = (recorded == Integrity.VERIFIED) & (until <= self.now_ms)
        integrity: npt.NDArray[Any] = np.where(
            has_expired, recorded.dtype.type(Integrity.EXPIRED), recorded
        )
        return integrity

    def _unchanged_until_ms(self, rows: Rows) -> Column:
        """Returns until when the last reports describe the nodes; a time in the future if they still do."""
        until = self.columns.column("unchanged_until_ms", rows)
        if not self._unreachable_domains:
            return until
        since = self._since_by_code[self.columns.column("domain", rows)]
        capped: Column = np.where((until == PRESENT_MS) & (since != NEVER), since, until)
        return capped

    def _stale_ms(self, rows: Rows) -> Column:
        report = self._unchanged_until_ms(rows)
        stale: npt.NDArray[Any] = np.clip(report, 0, self.now_ms)
        # In place, because without temporary arrays a million rows take an eighth of the time.
        np.subtract(self.now_ms, stale, out=stale)
        stale[report == NEVER] = NEVER
        return stale
