"""The columns at one moment. Computes the values that depend on the time or on which controllers are reachable."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from functools import cached_property
from typing import Any

import numpy as np
import numpy.typing as npt

from controller.fleet.attestation.states import Integrity
from controller.fleet.connectivity.spectrum import Mode
from controller.fleet.lifecycle.stages import LifecycleStage
from controller.fleet.twin.connectivity import PRESENT_MS
from controller.readmodel.column_types import NEVER
from controller.readmodel.columns import Column, NodeColumns, Rows
from controller.readmodel.totals import UPDATES
from controller.readmodel.trust_scores import doubts_in, scores_of
from souverix.v1 import drift_pb2, node_pb2

ALL_ROWS = slice(None)

#: In place of a compliance score. It is above all, so the worst nodes come first in an order.
NO_COMPLIANCE_SCORE = 2.0

#: In place of a number of rollouts.
NOT_COUNTED = -1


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
        if name == "trust":
            return self._all_scores if rows is ALL_ROWS else scores_of(self.doubts(rows))
        if name == "integrity":
            return self._integrity(rows)
        if name == "urgency":
            return self._urgency(rows)
        if name == "stale_ms":
            return self._stale_ms(rows)
        if name == "behind_ms":
            return self._behind_ms(rows)
        if name == "compliance_score":
            rules, violations = self.column("rules", rows), self.column("violations", rows)
            return np.where(
                rules > 0, (rules - violations) / np.maximum(rules, 1), NO_COMPLIANCE_SCORE
            )
        if name == "pending_updates":
            return np.asarray(sum(self.column(each, rows).astype(np.int32) for each in UPDATES))
        if name == "pending_rollouts":
            return self._all_pending if rows is ALL_ROWS else self._pending_rollouts(rows)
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

    def doubts(self, rows: Rows) -> Column:
        """Returns what speaks against the nodes, as `controller/fleet/trust_score.py` says."""
        return doubts_in(self.columns, rows, self._unchanged_until_ms(rows), self.now_ms)

    @cached_property
    def _all_scores(self) -> Column:
        """Cached, because a filter can name the score many times."""
        return scores_of(self.doubts(ALL_ROWS))

    @cached_property
    def _all_pending(self) -> Column:
        return self._pending_rollouts(ALL_ROWS)

    def _pending_rollouts(self, rows: Rows) -> Column:
        numbers, count = np.arange(len(self.columns))[rows], self.columns.pending_rollouts
        return count(numbers, self.now_ms) if count else np.full(len(numbers), NOT_COUNTED)

    def in_stages(
        self, stages: Collection[LifecycleStage], rows: Rows = ALL_ROWS
    ) -> npt.NDArray[np.bool_]:
        """Returns which nodes are in one of some stages of the lifecycle."""
        phases = [stage.phase for stage in stages if not stage.state]
        states = self.columns.values["lifecycle_state"].existing_codes(
            stage.state for stage in stages
        )
        mask = is_one_of(self.column("recorded_phase", rows), phases)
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

    def _urgency(self, rows: Rows) -> Column:
        """Returns the rank of the worst thing about each node, as docs/reference/queries.md lists them."""
        mode, health = self.column("mode", rows), self.column("health", rows)
        worst_last = (
            mode != int(Mode.LIVE),
            self.column("drift_state", rows) == drift_pb2.DRIFT_STATE_DRIFTING,
            (health == node_pb2.RUNTIME_HEALTH_DEGRADED)
            | self.in_stages((LifecycleStage.DEGRADED, LifecycleStage.QUARANTINED), rows),
            is_one_of(mode, (Mode.AUTONOMOUS, Mode.DISCONNECTED)),
            health == node_pb2.RUNTIME_HEALTH_FAILED,
        )
        urgency = np.zeros(len(mode), np.uint8)
        for rank, applies in enumerate(worst_last, 1):
            urgency[applies] = rank
        urgency[self.in_stages((LifecycleStage.RETIRED,), rows)] = 0
        return urgency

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

    def _behind_ms(self, rows: Rows) -> Column:
        """Returns `sync_debt.behind` as it follows from the recorded link state; `NEVER` where that does not tell."""
        mode, seen_ms = self.columns.column("mode", rows), self.column("last_seen_ms", rows)
        is_linked = is_one_of(mode, (Mode.LIVE, Mode.DELAYED))
        is_away = ~is_linked & ~is_one_of(mode, (Mode.RETURNING, Mode.REPLAYING))
        away_ms = self.now_ms - np.clip(seen_ms, 0, self.now_ms)
        behind: Column = np.where(is_away & (seen_ms != NEVER), away_ms, NEVER)
        cut_ms = self._unreachable_since_ms(rows)[is_linked]
        behind[is_linked] = np.where(
            cut_ms == NEVER, 0, self.now_ms - np.clip(cut_ms, 0, self.now_ms)
        )
        behind[self.column("has_backlog", rows)] = NEVER
        return behind

    def _stale_ms(self, rows: Rows) -> Column:
        report = self._unchanged_until_ms(rows)
        stale: npt.NDArray[Any] = np.clip(report, 0, self.now_ms)
        # In place, because without temporary arrays a million rows take an eighth of the time.
        np.subtract(self.now_ms, stale, out=stale)
        stale[report == NEVER] = NEVER
        return stale
