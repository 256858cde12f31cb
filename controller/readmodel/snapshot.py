"""A view of the node columns that adds values which depend on the current time or on controller reachability."""

from collections.abc import Collection, Mapping, Sequence
from functools import cached_property
from typing import Any

import numpy as np
import numpy.typing as npt

from controller.fleet.attestation.states import Integrity
from controller.fleet.connectivity.spectrum import Mode
from controller.fleet.lifecycle.stages import LifecycleStage
from controller.fleet.twin.connectivity import PRESENT_MS
from controller.fleet.twin.freshness import Freshness
from controller.fleet.twin.last_known import LIMITED_STATUSES, REPORTED_STATUSES
from controller.readmodel.column_types import NEVER
from controller.readmodel.columns import Column, NodeColumns, Rows
from controller.readmodel.totals import UPDATES
from controller.readmodel.trust_scores import compute_trust_concerns, compute_trust_scores
from souverix.v1 import drift_pb2, node_pb2

ALL_ROWS = slice(None)

#: Sentinel for nodes without a compliance score. It exceeds every real score, so these nodes sort last.
NO_COMPLIANCE_SCORE = 2.0

#: Sentinel for an unknown number of pending rollouts.
NOT_COUNTED = -1

#: The prefix that turns a column in `REPORTED_STATUSES` into a column in which a last known good status is unknown.
CURRENT_PREFIX = "current_"


def is_one_of(column: Column, values: Collection[int]) -> npt.NDArray[np.bool_]:
    """Equivalent to `np.isin`, but much faster for a small number of values."""
    mask = np.zeros(len(column), np.bool_)
    for value in values:
        mask |= column == int(value)
    return mask


class Snapshot:
    """The node columns as of `now_ms`, in milliseconds since the epoch.

    `unreachable_since_ms` maps each domain with an unreachable controller to the time when contact was lost.
    `unacknowledged_domains` are the other domains whose controller has not acknowledged their value limits.
    """

    def __init__(
        self,
        columns: NodeColumns,
        now_ms: int,
        unreachable_since_ms: Mapping[str, int],
        unacknowledged_domains: Collection[str] = (),
    ) -> None:
        self.columns = columns
        self.now_ms = now_ms
        self._unacknowledged_domains = set(unacknowledged_domains)
        self._unreachable_domains = {
            domain: since_ms for domain, since_ms in unreachable_since_ms.items() if since_ms is not None
        }

    @classmethod
    def from_freshness(cls, columns: NodeColumns, freshness: Freshness, domains: Sequence[str]) -> Snapshot:
        """Returns a snapshot for queries about `domains`, at the time of `freshness`."""
        return cls(
            columns, freshness.now_ms, freshness.unreachable_domains(domains), freshness.unacknowledged_domains(domains)
        )

    def is_unreachable(self, domain: str) -> bool:
        """Returns whether a domain's controller is unreachable, so that the state of its nodes is only last known."""
        return domain in self._unreachable_domains

    def column(self, name: str, rows: Rows = ALL_ROWS) -> Column:
        """Returns the selected rows of a stored or computed column."""
        if name == "trust":
            return self._all_scores if rows is ALL_ROWS else compute_trust_scores(self.trust_concerns(rows))
        if name.startswith(CURRENT_PREFIX):
            return self._current_status(name.removeprefix(CURRENT_PREFIX), rows)
        if name == "last_known_ms":
            until_ms = self._unchanged_until_ms(rows)
            return np.where(until_ms == PRESENT_MS, NEVER, np.minimum(until_ms, self.now_ms))
        if name == "integrity":
            return self._integrity(rows)
        if name == "urgency":
            return self._urgency(rows)
        if name == "stale_ms":
            return self._find_stale_ms(rows)
        if name == "behind_ms":
            return self._behind_ms(rows)
        if name == "compliance_score":
            rules, violations = self.column("rules", rows), self.column("violations", rows)
            scores: npt.NDArray[np.float64] = (rules - violations) / np.maximum(rules, 1)
            return np.where(rules > 0, scores, NO_COMPLIANCE_SCORE)
        if name == "pending_updates":
            return np.asarray(sum(self.column(kind, rows).astype(np.int32) for kind in UPDATES))
        if name == "pending_rollouts":
            return self._all_pending if rows is ALL_ROWS else self._find_pending_rollouts(rows)
        if name == "wait_reasons":
            return self.wait_reasons[rows]
        if name == "synced_ms":
            synced_ms: Column = np.minimum(self._unchanged_until_ms(rows), self.now_ms)
            return synced_ms
        if name == "unchanged_until_ms":
            return self._unchanged_until_ms(rows)
        if name == "unknown":
            is_unknown: Column = self._get_unreachable_since_ms(rows) != NEVER
            return is_unknown
        if name == "unreachable_since_ms":
            return self._get_unreachable_since_ms(rows)
        if name in ("mode", "last_known_mode"):
            return self._mode(rows, last_known=name == "last_known_mode")
        if name in ("mode_since_ms", "relay") and self._unreachable_domains:
            recorded_values = self.columns.column(name, rows)
            empty_value = recorded_values.dtype.type(NEVER if name == "mode_since_ms" else 0)
            known_values: Column = np.where(self._get_unreachable_since_ms(rows) == NEVER, recorded_values, empty_value)
            return known_values
        return self.columns.column(name, rows)

    def trust_concerns(self, rows: Rows) -> Column:
        """Returns each node's bitmask of concerns that lower its trust score (see
        `controller/fleet/trust_score.py`).
        """
        return compute_trust_concerns(self.columns, rows, self._unchanged_until_ms(rows), self.now_ms)

    @cached_property
    def wait_reasons(self) -> npt.NDArray[np.int64]:
        """Each node's bitmask of reasons to wait. It is zero until the caller has stored the gate's answer in it."""
        return np.zeros(len(self.columns), np.int64)

    @cached_property
    def _all_scores(self) -> Column:
        """The trust scores of all nodes. Cached, because a filter can reference the score several times."""
        return compute_trust_scores(self.trust_concerns(ALL_ROWS))

    @cached_property
    def _all_pending(self) -> Column:
        return self._find_pending_rollouts(ALL_ROWS)

    def _find_pending_rollouts(self, rows: Rows) -> Column:
        row_indexes, count_pending = np.arange(len(self.columns))[rows], self.columns.pending_rollouts
        return count_pending(row_indexes, self.now_ms) if count_pending else np.full(len(row_indexes), NOT_COUNTED)

    def in_stages(self, stages: Collection[LifecycleStage], rows: Rows = ALL_ROWS) -> npt.NDArray[np.bool_]:
        """Returns a mask of the nodes that are in any of the given lifecycle stages."""
        phases = [stage.phase for stage in stages if not stage.state]
        states = self.columns.values["lifecycle_state"].existing_codes(stage.state for stage in stages)
        mask = is_one_of(self.column("recorded_phase", rows), phases)
        return mask | is_one_of(self.column("lifecycle_state", rows), states)

    @cached_property
    def _unreachable_since_by_domain_code(self) -> npt.NDArray[np.int64]:
        domains = self.columns.values["domain"]
        since_ms = np.full(len(domains), NEVER, np.int64)
        for domain, at_ms in self._unreachable_domains.items():
            code = domains.existing_code(domain)
            if code:
                since_ms[code] = at_ms
        return since_ms

    def _get_unreachable_since_ms(self, rows: Rows) -> Column:
        """Returns when each node's controller became unreachable, or `NEVER` if it is reachable or the node has never
        connected.
        """
        mode_since_ms = self.columns.column("mode_since_ms", rows)
        if not self._unreachable_domains:
            return np.full(len(mode_since_ms), NEVER, np.int64)
        since = self._unreachable_since_by_domain_code[self.columns.column("domain", rows)]
        was_connected = (since != NEVER) & is_one_of(self.columns.column("mode", rows), (Mode.LIVE, Mode.DELAYED))
        since = np.where(was_connected, np.maximum(since, np.minimum(mode_since_ms, self.now_ms)), since)
        return np.where(mode_since_ms == NEVER, NEVER, since)

    def _mode(self, rows: Rows, *, last_known: bool) -> Column:
        """Returns each node's current mode, or with `last_known`, its last mode if its controller is unreachable."""
        mode = self.columns.column("mode", rows)
        if not self._unreachable_domains:
            return np.zeros_like(mode) if last_known else mode
        is_unknown = self._get_unreachable_since_ms(rows) != NEVER
        modes: npt.NDArray[Any] = np.where(is_unknown == last_known, mode, 0)
        return modes

    def _current_status(self, name: str, rows: Rows) -> Column:
        good, unknown = REPORTED_STATUSES[name]
        values = self.columns.column(name, rows)
        is_last_known = self._unchanged_until_ms(rows) != PRESENT_MS
        if self._unacknowledged_domains and name in LIMITED_STATUSES:
            is_unacknowledged = self.columns.in_domains(self._unacknowledged_domains, rows)
            is_last_known |= is_unacknowledged & self.columns.column("has_limits", rows)
        return np.where((values == good) & is_last_known, values.dtype.type(unknown), values)

    def _urgency(self, rows: Rows) -> Column:
        """Ranks each node by its most severe problem, as listed in docs/reference/queries.md."""
        mode, health = self.column("mode", rows), self.column("health", rows)
        problems_by_severity = (
            mode != int(Mode.LIVE),
            self.column("drift_state", rows) == drift_pb2.DRIFT_STATE_DRIFTING,
            (health == node_pb2.RUNTIME_HEALTH_DEGRADED)
            | self.in_stages((LifecycleStage.DEGRADED, LifecycleStage.QUARANTINED), rows),
            is_one_of(mode, (Mode.AUTONOMOUS, Mode.DISCONNECTED)),
            health == node_pb2.RUNTIME_HEALTH_FAILED,
        )
        urgencies = np.zeros(len(mode), np.uint8)
        for rank, applies in enumerate(problems_by_severity, 1):
            urgencies[applies] = rank
        urgencies[self.in_stages((LifecycleStage.RETIRED,), rows)] = 0
        return urgencies

    def _integrity(self, rows: Rows) -> Column:
        """Returns each node's integrity state, reporting EXPIRED for attestations that are past their expiry."""
        recorded_values = self.columns.column("integrity", rows)
        expiry_ms = self.columns.column("attested_until_ms", rows)
        has_expired = (recorded_values == Integrity.VERIFIED) & (expiry_ms <= self.now_ms)
        integrity: npt.NDArray[Any] = np.where(
            has_expired, recorded_values.dtype.type(Integrity.EXPIRED), recorded_values
        )
        return integrity

    def _unchanged_until_ms(self, rows: Rows) -> Column:
        """Returns the time up to which each node's last report is accurate. The time is in the future for connected
        nodes.
        """
        until_ms = self.columns.column("unchanged_until_ms", rows)
        if not self._unreachable_domains:
            return until_ms
        unreachable_since_ms = self._get_unreachable_since_ms(rows)
        known_ms = np.maximum(unreachable_since_ms, self.columns.column("report_ms", rows))
        capped_ms: Column = np.where((until_ms == PRESENT_MS) & (unreachable_since_ms != NEVER), known_ms, until_ms)
        return capped_ms

    def _behind_ms(self, rows: Rows) -> Column:
        """Derives `sync_debt.behind` from the recorded link state. The value is `NEVER` if it cannot be determined."""
        mode, seen_ms = self.columns.column("mode", rows), self.column("last_seen_ms", rows)
        is_linked = is_one_of(mode, (Mode.LIVE, Mode.DELAYED))
        is_offline = ~is_linked & ~is_one_of(mode, (Mode.RETURNING, Mode.REPLAYING))
        offline_ms = self.now_ms - np.clip(seen_ms, 0, self.now_ms)
        behind_ms: Column = np.where(is_offline & (seen_ms != NEVER), offline_ms, NEVER)
        unreachable_ms = self._get_unreachable_since_ms(rows)[is_linked]
        behind_ms[is_linked] = np.where(
            unreachable_ms == NEVER, 0, self.now_ms - np.clip(unreachable_ms, 0, self.now_ms)
        )
        behind_ms[self.column("has_backlog", rows)] = NEVER
        return behind_ms

    def _find_stale_ms(self, rows: Rows) -> Column:
        """Returns the age of each node's reported state, or `NEVER` if the node has not reported."""
        report_ms = self._unchanged_until_ms(rows)
        stale_ms: npt.NDArray[Any] = np.clip(report_ms, 0, self.now_ms)
        # Subtract in place. Avoiding temporary arrays is eight times faster for a million rows.
        np.subtract(self.now_ms, stale_ms, out=stale_ms)
        stale_ms[report_ms == NEVER] = NEVER
        return stale_ms
