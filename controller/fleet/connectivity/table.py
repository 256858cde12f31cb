"""A columnar table of each node's link measurements and current mode. Heartbeats only update this table.

Each node has one row. A sweep checks all rows for timeouts (see `due.py`), and the table tracks whether another sweep
is needed. Callers pass times in monotonic seconds. NaN means "never" or "not measured".
"""

import math
from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import dataclass, fields
from typing import Any, NamedTuple

import numpy as np
import numpy.typing as npt

from controller.fleet.connectivity.due import (
    estimate_connect_s,
    find_due_evidence,
    format_measurement,
    has_timer_due_by,
)
from controller.fleet.connectivity.schedule import grace_s
from controller.fleet.connectivity.spectrum import TRANSITIONS, LinkEvidence, Mode, Thresholds
from controller.fleet.connectivity.timing import LinkTiming


@dataclass(frozen=True, slots=True)
class ModeChange:
    """A change of a node's connectivity mode."""

    node: str
    previous_mode: Mode
    mode: Mode
    reason: str
    evidence: str
    at_s: float
    last_seen_s: float | None
    rtt_s: float | None
    interval_s: float | None
    backlog: int
    #: When the next scheduled connection is due. May be in the past.
    expected_s: float | None = None


#: Cap on the backlog that a node can report. Far above any real backlog, but fleet-wide sums still fit in 64 bits.
MAX_BACKLOG = 2**31

#: Cap on the round-trip time that a node can report. A link that slow would time out.
MAX_RTT_S = 3600.0


class LinkMeasurements(NamedTuple):
    """The current link measurements of one node."""

    mode: Mode
    linked: bool
    last_seen_s: float | None
    rtt_s: float | None
    #: The interval between scheduled connections, or None if the node is permanently connected.
    interval_s: float | None
    #: When the next scheduled connection is due.
    expected_s: float | None
    #: When the node's backlog was last empty.
    in_sync_s: float | None
    backlog: int
    #: Total and received report counts of the current replay. Both are 0 if no replay is in progress.
    replay_total: int
    replay_done: int
    #: Reports per second since the replay started, or None if no report has arrived yet.
    replay_per_s: float | None


@dataclass(frozen=True, slots=True)
class Disconnect:
    """Why a node disconnected, as recorded in its history."""

    reason: str
    evidence: str


#: Weight of the newest value in the smoothed round-trip time (SRTT in RFC 6298).
RTT_WEIGHT = 0.125

#: Initial number of rows. The table doubles its size when it is full.
INITIAL_ROWS = 64

#: Number of rows to sweep before yielding to other tasks. A batch takes about two milliseconds.
SWEEP_BATCH_ROWS = 65_536

#: Modes in which a node is not expected to be connected.
ABSENT_MODES = (Mode.UNKNOWN, Mode.EDGE_CACHED, Mode.DISCONNECTED)

_NAN = math.nan

_COLUMNS: dict[str, tuple[Any, float]] = {
    "last_seen": (np.float64, _NAN),
    "rtt": (np.float64, _NAN),
    "interval": (np.float64, _NAN),
    "expected_at": (np.float64, _NAN),
    "overdue_at": (np.float64, _NAN),
    "linked_at": (np.float64, _NAN),
    "disconnected_at": (np.float64, _NAN),
    "rtt_crossed_at": (np.float64, _NAN),
    "in_sync_at": (np.float64, _NAN),
    "backlog": (np.int64, 0),
    "replay_total": (np.int64, 0),
    "replay_done": (np.int64, 0),
    "replay_at": (np.float64, _NAN),
    "mode": (np.uint8, Mode.UNKNOWN),
    "profile": (np.uint16, 0),
    "domain": (np.int32, 0),
}

_CONNECTION_LOST = Disconnect("connection_lost", "")


class ConnectivityTable:
    """Tracks the connectivity of a controller's nodes. `domains` overrides the `default` thresholds per domain."""

    def __init__(self, default: Thresholds | None = None, domains: Mapping[str, Thresholds] | None = None) -> None:
        domains = domains or {}
        self.default = default or Thresholds()
        self._configured_profiles = [self.default, *domains.values()]
        self._set_profiles(self._configured_profiles)
        self._rtt_weight = RTT_WEIGHT
        self._profile_by_domain = {domain: number for number, domain in enumerate(domains, 1)}
        self._rows: dict[str, int] = {}
        self._nodes: list[str] = []
        self._disconnects: list[Disconnect] = []
        self._free_rows: list[int] = []
        self._columns: dict[str, npt.NDArray[Any]] = {}
        #: Incremented whenever a row may be reused for another node, which invalidates cached row numbers.
        self.layout_version = 0
        #: Whether a link has changed since the last sweep started, or that sweep has found a timer within its horizon.
        self.needs_sweep = False
        #: Called when `needs_sweep` becomes true.
        self.on_sweep_needed: Callable[[], None] = lambda: None
        self.clear()

    def __len__(self) -> int:
        return len(self._rows)

    def __contains__(self, node: object) -> bool:
        return node in self._rows

    def clear(self) -> None:
        """Removes all nodes."""
        self.layout_version += 1
        self._rows.clear()
        self._nodes.clear()
        self._disconnects.clear()
        self._free_rows.clear()
        self._domains: dict[str, int] = {"": 0}
        self._columns = {name: np.full(INITIAL_ROWS, default, dtype) for name, (dtype, default) in _COLUMNS.items()}

    def apply_timing(self, timing: LinkTiming) -> None:
        """Adapts the thresholds to the heartbeat timing, and keeps the RTT smoothing period constant."""
        profiles = [timing.adapt_thresholds(profile) for profile in self._configured_profiles]
        if profiles != self._profiles:
            self._set_profiles(profiles)
        self._rtt_weight = 1 - (1 - RTT_WEIGHT) ** (timing.interval_s / timing.min_interval_s)

    def _set_profiles(self, profiles: list[Thresholds]) -> None:
        """Stores the per-domain thresholds, and converts them to arrays for vectorized checks."""
        self._profiles = profiles
        #: A round-trip time that stays below this value crosses no threshold.
        self._low_rtt_s = min(profile.delayed_rtt_s * profile.live_rtt_share for profile in profiles)
        self._limits = {
            field.name: np.array([getattr(profile, field.name) for profile in profiles], np.float64)
            for field in fields(Thresholds)
        }

    def count_expected_nodes(self) -> int:
        """Returns the number of nodes that are connected or may reconnect at any moment."""
        absent = np.logical_or.reduce([self._columns["mode"] == int(mode) for mode in ABSENT_MODES])
        return int(np.count_nonzero(~absent | ~np.isnan(self._columns["linked_at"])))

    def restore(
        self,
        node: str,
        domain: str,
        mode: Mode,
        last_seen_s: float | None,
        interval_s: float | None,
        return_by_s: float,
        disconnect: Disconnect,
        expected_s: float = -math.inf,
    ) -> None:
        """Adds a node in its recorded state, typically after a failover.

        If a scheduled connection is due by `return_by_s`, the node gets a full extra interval, because the previous
        leader may have failed to record that connection.

        Args:
            node: The node ID.
            domain: The node's domain, which selects the thresholds.
            mode: The recorded mode.
            last_seen_s: The time of last contact, if any.
            interval_s: The connection interval, or None if the node is permanently connected.
            return_by_s: The deadline for reconnecting, after which the link is considered lost.
            disconnect: The reason to record if the node misses the deadline.
            expected_s: When the next scheduled connection is due, if known.
        """
        row = self._get_or_add_row(node, domain)
        columns = self._columns
        absent_from_s = return_by_s - self._profiles[columns["profile"][row]].autonomous_after_s
        if interval_s is not None:
            columns["interval"][row] = interval_s
            earliest_s = return_by_s + interval_s * (expected_s <= return_by_s)
            self._set_next_connection(row, expected_s if math.isfinite(expected_s) else return_by_s, earliest_s)
        columns["mode"][row] = mode
        columns["last_seen"][row] = _NAN if last_seen_s is None else last_seen_s
        columns["disconnected_at"][row] = absent_from_s
        self._disconnects[row] = disconnect

    def forget(self, node: str) -> None:
        """Removes a node."""
        row = self._rows.pop(node, None)
        if row is not None:
            self.layout_version += 1
            self._reset(row)
            self._nodes[row] = ""
            self._free_rows.append(row)
            self._request_sweep()

    # Link events.

    def record_connect(
        self, node: str, domain: str, backlog: int, now_s: float, rtt_s: float = 0.0, interval_s: float = 0.0
    ) -> ModeChange | None:
        """Records that a node has connected, and returns the resulting mode change, if any.

        Args:
            node: The node ID.
            domain: The node's domain, which selects the thresholds.
            backlog: The number of reports that the node has buffered and the controller has not yet committed.
            now_s: The current monotonic time.
            rtt_s: The shortest round-trip time measured during the handshake.
            interval_s: The connection interval, or 0 if the node is permanently connected.
        """
        row = self._get_or_add_row(node, domain)
        columns = self._columns
        limits = self._profiles[columns["profile"][row]]
        columns["interval"][row] = interval_s or _NAN
        if not interval_s or columns["mode"][row] != Mode.EDGE_CACHED:
            columns["expected_at"][row] = _NAN
        columns["linked_at"][row] = now_s
        columns["disconnected_at"][row] = _NAN
        columns["last_seen"][row] = now_s
        columns["rtt_crossed_at"][row] = _NAN
        self._set_backlog(row, backlog, now_s)
        has_backlog = backlog >= limits.replay_backlog
        columns["replay_total"][row] = backlog if has_backlog else 0
        columns["replay_done"][row] = 0
        columns["replay_at"][row] = now_s
        detail = f"{'1 report' if backlog == 1 else f'{backlog} reports'} buffered on the node"
        link_evidence, replay_evidence = LinkEvidence.LINKED, LinkEvidence.BACKLOG_REPLAYED
        if rtt_s > limits.delayed_rtt_s:
            link_evidence, replay_evidence = (
                LinkEvidence.LINKED_HIGH_LATENCY,
                LinkEvidence.BACKLOG_REPLAYED_HIGH_LATENCY,
            )
            columns["rtt"][row], detail = rtt_s, f"{detail}; round-trip time {rtt_s:.3f} s"
        if interval_s:
            return self._transition(
                row, LinkEvidence.LINKED_ON_SCHEDULE, f"connects every {interval_s:g} s; {detail}", now_s
            )
        evidence = LinkEvidence.LINKED_WITH_BACKLOG if has_backlog else link_evidence
        change = self._transition(row, evidence, f"connected; {detail}", now_s)
        if change is None and not has_backlog:
            # The node reconnected within the grace period. If a replay was in progress, its reports arrived over the
            # previous link.
            change = self._transition(row, replay_evidence, "no backlog left to replay", now_s)
        return change

    def record_heartbeat(self, node: str, rtt_s: float | None, backlog: int, now_s: float) -> None:
        """Records a heartbeat. Unknown nodes are ignored.

        Args:
            node: The node ID.
            rtt_s: The latest round-trip time, or None if it was not measured.
            backlog: The number of reports buffered on the node.
            now_s: The monotonic time at which the heartbeat arrived.
        """
        row = self._rows.get(node)
        if row is None:
            return
        columns = self._columns
        columns["last_seen"][row] = now_s
        if rtt_s is not None:
            previous_rtt = columns["rtt"][row]
            columns["rtt"][row] = (
                rtt_s if math.isnan(previous_rtt) else previous_rtt + self._rtt_weight * (rtt_s - previous_rtt)
            )
            if not (previous_rtt < self._low_rtt_s and rtt_s < self._low_rtt_s):
                self._request_sweep()
        self._set_backlog(row, backlog, now_s)

    def find_rows(self, nodes: Iterable[str]) -> npt.NDArray[np.int64]:
        """Returns each node's row, or -1 for an unknown node. The rows are valid until `layout_version` changes."""
        return np.array([self._rows.get(node, -1) for node in nodes], np.int64)

    def record_heartbeats(
        self,
        rows: npt.NDArray[np.int64],
        rtts_s: npt.NDArray[np.float64],
        backlogs: npt.NDArray[np.int64],
        now_s: float,
    ) -> None:
        """Records a batch of heartbeats.

        Args:
            rows: The table rows of the nodes.
            rtts_s: Each node's round-trip time, or NaN if it was not measured.
            backlogs: The number of reports buffered on each node.
            now_s: The monotonic time at which the batch arrived.
        """
        columns = self._columns
        columns["last_seen"][rows] = now_s
        has_rtt = ~np.isnan(rtts_s)
        if has_rtt.any():
            new_rtts, measured_rows = rtts_s[has_rtt], rows[has_rtt]
            previous_rtts = columns["rtt"][measured_rows]
            smoothed_rtts = previous_rtts + self._rtt_weight * (new_rtts - previous_rtts)
            columns["rtt"][measured_rows] = np.where(np.isnan(previous_rtts), new_rtts, smoothed_rtts)
            if not (self.needs_sweep or (np.maximum(previous_rtts, new_rtts) < self._low_rtt_s).all()):
                self._request_sweep()
        columns["backlog"][rows] = backlogs
        columns["in_sync_at"][rows[backlogs == 0]] = now_s

    def record_committed_reports(self, node: str, report_count: int, now_s: float) -> None:
        """Subtracts newly committed reports from the node's backlog."""
        row = self._rows.get(node)
        if row is None:
            return
        self._columns["last_seen"][row] = now_s
        self._set_backlog(row, max(0, int(self._columns["backlog"][row]) - report_count), now_s)

    def record_replay_start(self, node: str, now_s: float) -> None:
        """Records the start of the node's replay, from which the replay rate is measured."""
        row = self._rows.get(node)
        if row is not None and not self._columns["replay_done"][row]:
            self._columns["replay_at"][row] = now_s

    def record_replay_progress(self, node: str, report_count: int, now_s: float) -> ModeChange | None:
        """Records replay progress. `report_count` is the total number of reports received so far."""
        row = self._rows.get(node)
        if row is None:
            return None
        columns = self._columns
        columns["last_seen"][row] = now_s
        total = int(columns["replay_total"][row])
        if not total or not report_count:
            return None
        replayed_count = min(total, report_count)
        columns["replay_done"][row] = replayed_count
        evidence = f"received {replayed_count} of {total} buffered reports"
        return self._transition(row, LinkEvidence.BACKLOG_ARRIVES, evidence, now_s)

    def record_replay_complete(self, node: str, now_s: float, rtt_s: float = 0.0) -> ModeChange | None:
        """Records that the node's backlog has been applied. `rtt_s` is the round-trip time of the handshake."""
        row = self._rows.get(node)
        if row is None:
            return None
        columns = self._columns
        total = int(columns["replay_total"][row])
        columns["replay_total"][row] = columns["replay_done"][row] = 0
        elapsed_s = max(0.0, now_s - columns["replay_at"][row])
        detail = f"replayed all {total} reports in {elapsed_s:.1f} s"
        is_high_latency = rtt_s > self._profiles[columns["profile"][row]].delayed_rtt_s
        evidence = LinkEvidence.BACKLOG_REPLAYED_HIGH_LATENCY if is_high_latency else LinkEvidence.BACKLOG_REPLAYED
        return self._transition(row, evidence, detail, now_s)

    def record_disconnect(
        self, node: str, disconnect: Disconnect, now_s: float, *, stopped: bool, return_s: float | None = None
    ) -> ModeChange | None:
        """Records that a node has disconnected, and returns the resulting mode change, if any.

        Args:
            node: The node ID.
            disconnect: Why the link closed.
            now_s: The current monotonic time.
            stopped: Whether the agent announced that it is shutting down.
            return_s: When the next connection is due, if a scheduled connection completed normally. If None, the node
                is expected to reconnect immediately.
        """
        row = self._rows.get(node)
        if row is None:
            return None
        columns = self._columns
        self._request_sweep()
        columns["linked_at"][row] = _NAN
        columns["disconnected_at"][row] = now_s
        columns["rtt_crossed_at"][row] = _NAN
        columns["replay_total"][row] = columns["replay_done"][row] = 0
        self._disconnects[row] = disconnect
        if stopped:
            columns["interval"][row] = columns["expected_at"][row] = _NAN
            return self._transition(row, LinkEvidence.STOPPED, disconnect.evidence, now_s)
        if columns["mode"][row] != Mode.EDGE_CACHED:
            return None
        earliest_s = now_s + self._profiles[columns["profile"][row]].autonomous_after_s
        self._set_next_connection(row, now_s if return_s is None else return_s, earliest_s)
        return self._transition(row, LinkEvidence.CONNECTION_FINISHED, disconnect.evidence, now_s)

    # Sweeps and queries.

    def sweep(self, now_s: float, horizon_s: float = 0.0) -> Iterator[list[ModeChange]]:
        """Applies time-based mode changes and yields them in batches. The table may be modified between batches.

        Unless `needs_sweep` is true afterwards, no further change is due for `horizon_s` seconds.
        """
        self.needs_sweep = False
        first_row = 0
        while first_row < len(self._nodes):
            yield self._sweep_rows(first_row, min(first_row + SWEEP_BATCH_ROWS, len(self._nodes)), now_s, horizon_s)
            first_row += SWEEP_BATCH_ROWS

    def _sweep_rows(self, first_row: int, end_row: int, now_s: float, horizon_s: float) -> list[ModeChange]:
        """Applies the time-based mode changes to the rows in the range [first, end)."""
        columns = {name: column[first_row:end_row] for name, column in self._columns.items()}
        limits = self._limits
        if len(self._profiles) > 1:
            limits = {name: values[columns["profile"]] for name, values in limits.items()}
        changes = []
        for evidence, rows in find_due_evidence(columns, limits, now_s):
            for offset in np.flatnonzero(rows).tolist():
                row = first_row + offset
                profile = self._profiles[columns["profile"][offset]]
                disconnect = self._disconnects[row].evidence
                text = format_measurement(evidence, columns, offset, profile, disconnect, now_s)
                change = self._transition(row, evidence, text, now_s)
                if change is not None:
                    changes.append(change)
        if not self.needs_sweep and has_timer_due_by(columns, limits, now_s + horizon_s):
            self._request_sweep()
        return changes

    def _request_sweep(self) -> None:
        if not self.needs_sweep:
            self.needs_sweep = True
            self.on_sweep_needed()

    def get_measurements(self, node: str, now_s: float) -> LinkMeasurements | None:
        """Returns a node's link measurements, or None if the node is not in the table."""
        row = self._rows.get(node)
        if row is None:
            return None
        columns = self._columns
        is_linked = not math.isnan(columns["linked_at"].item(row))
        replayed_count = columns["replay_done"].item(row)
        elapsed_s = now_s - columns["replay_at"].item(row)
        return LinkMeasurements(
            Mode(columns["mode"].item(row)),
            is_linked,
            _nan_to_none(columns["last_seen"].item(row)),
            _nan_to_none(columns["rtt"].item(row)),
            _nan_to_none(columns["interval"].item(row)),
            None if is_linked else _nan_to_none(columns["expected_at"].item(row)),
            _nan_to_none(columns["in_sync_at"].item(row)),
            columns["backlog"].item(row),
            columns["replay_total"].item(row),
            replayed_count,
            replayed_count / elapsed_s if replayed_count and elapsed_s > 0 else None,
        )

    def get_backlog_by_domain(self) -> dict[str, int]:
        """Returns the total number of buffered reports per domain, as last reported by the nodes."""
        backlog = self._columns["backlog"]
        rows = np.flatnonzero(backlog)
        sums = np.bincount(self._columns["domain"][rows], backlog[rows], len(self._domains))
        # Domain codes are assigned sequentially, so a domain's index in this list is its code.
        names = list(self._domains)
        return {names[code]: int(sums[code]) for code in np.flatnonzero(sums).tolist()}

    def backlogs(self, min_reports: int) -> list[tuple[str, int, float | None]]:
        """Returns (node, backlog, time last in sync) for connected nodes with at least `min_reports` buffered."""
        columns = self._columns
        mask = (columns["backlog"] >= min_reports) & ~np.isnan(columns["linked_at"])
        return [
            (self._nodes[row], int(columns["backlog"][row]), _nan_to_none(columns["in_sync_at"][row]))
            for row in np.flatnonzero(mask).tolist()
        ]

    # Rows.

    def _transition(self, row: int, evidence: LinkEvidence, detail: str, now_s: float) -> ModeChange | None:
        """Applies `evidence` to a node's state machine, and returns the resulting mode change, if any."""
        columns = self._columns
        previous_mode = Mode(columns["mode"][row])
        transition = TRANSITIONS.get((previous_mode, evidence))
        if transition is None:
            return None
        self._request_sweep()
        columns["mode"][row] = transition.to
        columns["rtt_crossed_at"][row] = _NAN
        if evidence is LinkEvidence.CONNECTION_PROLONGED:
            columns["expected_at"][row] = _NAN
        reason = transition.reason
        if evidence in (LinkEvidence.LOST, LinkEvidence.STOPPED, LinkEvidence.CONNECTION_FINISHED):
            reason = self._disconnects[row].reason
        return ModeChange(
            self._nodes[row],
            previous_mode,
            transition.to,
            reason,
            detail,
            now_s,
            _nan_to_none(columns["last_seen"][row]),
            _nan_to_none(columns["rtt"][row]),
            _nan_to_none(columns["interval"][row]),
            int(columns["backlog"][row]),
            _nan_to_none(columns["expected_at"][row]),
        )

    def _set_backlog(self, row: int, backlog: int, now_s: float) -> None:
        self._columns["backlog"][row] = backlog
        if not backlog:
            self._columns["in_sync_at"][row] = now_s

    def _set_next_connection(self, row: int, expected_s: float, earliest_s: float) -> None:
        """Sets when the next scheduled connection is due. The grace period starts no earlier than `earliest_s`."""
        columns = self._columns
        allowed_delay_s = grace_s(columns["interval"][row]) + estimate_connect_s(columns["rtt"][row])
        columns["expected_at"][row] = expected_s
        columns["overdue_at"][row] = max(expected_s, earliest_s) + allowed_delay_s

    def _get_or_add_row(self, node: str, domain: str) -> int:
        self._request_sweep()
        row = self._rows.get(node)
        if row is None:
            row = self._free_rows.pop() if self._free_rows else self._new_row()
            self._rows[node] = row
            self._nodes[row] = node
        self._columns["profile"][row] = self._profile_by_domain.get(domain, 0)
        self._columns["domain"][row] = self._domains.setdefault(domain, len(self._domains))
        return row

    def _new_row(self) -> int:
        row = len(self._nodes)
        if row == len(self._columns["mode"]):
            for name, (dtype, default) in _COLUMNS.items():
                new_rows = np.full(row, default, dtype)
                self._columns[name] = np.concatenate([self._columns[name], new_rows])
        self._nodes.append("")
        self._disconnects.append(_CONNECTION_LOST)
        return row

    def _reset(self, row: int) -> None:
        for name, (_, default) in _COLUMNS.items():
            self._columns[name][row] = default
        self._disconnects[row] = _CONNECTION_LOST


def _nan_to_none(value: float) -> float | None:
    return None if math.isnan(value) else float(value)
