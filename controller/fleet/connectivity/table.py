"""Stores the measurements and the present mode of each node's link, in columns. A heartbeat changes only this table.

Each node has one row. A sweep checks all nodes at once for evidence that arises from the passing of time (`due.py`).
Times are monotonic seconds, given as arguments. NaN means "never" or "not measured".
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, fields
from typing import Any, NamedTuple

import numpy as np
import numpy.typing as npt

from controller.fleet.connectivity.due import connect_s, evidence_due, format_measurement
from controller.fleet.connectivity.schedule import grace_s
from controller.fleet.connectivity.spectrum import TRANSITIONS, Evidence, Mode, Thresholds
from controller.fleet.connectivity.timing import Timing


@dataclass(frozen=True, slots=True)
class Change:
    """A change of a node's connectivity mode."""

    node: str
    before: Mode
    mode: Mode
    reason: str
    evidence: str
    at_s: float
    last_seen_s: float | None
    rtt_s: float | None
    interval_s: float | None
    backlog: int
    #: When the next visit is due, or was.
    expected_s: float | None = None


#: Most waiting reports that a node can claim. It is far above any real backlog, and sums over a fleet fit in 64 bits.
MAX_BACKLOG = 2**31

#: Longest round-trip time that a node can claim. No link outlasts it.
MAX_RTT_S = 3600.0


class Measured(NamedTuple):
    """The present measurements of one node."""

    mode: Mode
    linked: bool
    last_seen_s: float | None
    rtt_s: float | None
    #: Time between the node's visits; None if it stays connected.
    interval_s: float | None
    #: When the next visit is expected.
    expected_s: float | None
    #: The last time at which no reports waited at the node.
    in_sync_s: float | None
    backlog: int
    #: Number of reports in the running replay, and how many of them have arrived here. Both are 0 if no replay is
    #: running.
    replay_total: int
    replay_done: int
    #: Rate since the replay began; None if no report has arrived yet.
    replay_per_s: float | None


@dataclass(frozen=True, slots=True)
class Disconnect:
    """The reason why a node has no link, for its history."""

    reason: str
    evidence: str


#: Weight of the newest value in the smoothed round-trip time (SRTT in RFC 6298).
RTT_WEIGHT = 0.125

#: Initial number of rows. The table doubles its size when it is full.
FIRST_ROWS = 64

#: Most rows checked without a pause, when other tasks must get time in between. This takes about two milliseconds.
SWEEP_BATCH_ROWS = 65_536

#: Modes in which a node is not expected to hold a link.
ABSENT_MODES = (Mode.UNKNOWN, Mode.EDGE_CACHED, Mode.DISCONNECTED)

_NAN = math.nan

_COLUMNS: dict[str, tuple[Any, float]] = {
    "last_seen": (np.float64, _NAN),
    "rtt": (np.float64, _NAN),
    "interval": (np.float64, _NAN),
    "expected_at": (np.float64, _NAN),
    "overdue_at": (np.float64, _NAN),
    "linked_at": (np.float64, _NAN),
    "left_at": (np.float64, _NAN),
    "turned_at": (np.float64, _NAN),
    "level_at": (np.float64, _NAN),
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
    """All nodes of one controller. `domains` holds the thresholds of domains that differ from `default`."""

    def __init__(
        self, default: Thresholds | None = None, domains: Mapping[str, Thresholds] | None = None
    ) -> None:
        domains = domains or {}
        self.default = default or Thresholds()
        self._configured = [self.default, *domains.values()]
        self._set_profiles(self._configured)
        self._rtt_weight = RTT_WEIGHT
        self._profile_of = {domain: number for number, domain in enumerate(domains, 1)}
        self._rows: dict[str, int] = {}
        self._nodes: list[str] = []
        self._disconnects: list[Disconnect] = []
        self._free: list[int] = []
        self._columns: dict[str, npt.NDArray[Any]] = {}
        #: Changes whenever a row may be reused for another node. Row numbers looked up before are then invalid.
        self.layout = 0
        self.clear()

    def __len__(self) -> int:
        return len(self._rows)

    def __contains__(self, node: object) -> bool:
        return node in self._rows

    def clear(self) -> None:
        """Removes all nodes."""
        self.layout += 1
        self._rows.clear()
        self._nodes.clear()
        self._disconnects.clear()
        self._free.clear()
        self._domains: dict[str, int] = {"": 0}
        self._columns = {n: np.full(FIRST_ROWS, v, k) for n, (k, v) in _COLUMNS.items()}

    def follow(self, timing: Timing) -> None:
        """Adapts the thresholds to a timing. The round-trip time is smoothed over the same time at any interval."""
        self._set_profiles([timing.adapted(profile) for profile in self._configured])
        self._rtt_weight = 1 - (1 - RTT_WEIGHT) ** (timing.interval_s / timing.min_interval_s)

    def _set_profiles(self, profiles: list[Thresholds]) -> None:
        self._profiles = profiles
        self._limits = {
            field.name: np.array([getattr(p, field.name) for p in profiles], np.float64)
            for field in fields(Thresholds)
        }

    def expected(self) -> int:
        """Returns how many nodes have a link, or may come back at any moment."""
        absent = np.isin(self._columns["mode"], ABSENT_MODES)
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
        """Adds a node with its recorded state. The node counts as lost if it has no link by `return_by_s`.

        A node whose visit was due by then gets a whole interval: an earlier leader may have failed to record the visit.
        """
        row = self._row(node, domain)
        columns = self._columns
        absent_from_s = return_by_s - self._profiles[columns["profile"][row]].autonomous_after_s
        if interval_s is not None:
            columns["interval"][row] = interval_s
            earliest_s = return_by_s + interval_s * (expected_s <= return_by_s)
            self._expect(row, expected_s if math.isfinite(expected_s) else return_by_s, earliest_s)
        columns["mode"][row] = mode
        columns["last_seen"][row] = _NAN if last_seen_s is None else last_seen_s
        columns["left_at"][row] = absent_from_s
        self._disconnects[row] = disconnect

    def forget(self, node: str) -> None:
        """Removes a node."""
        row = self._rows.pop(node, None)
        if row is not None:
            self.layout += 1
            self._reset(row)
            self._nodes[row] = ""
            self._free.append(row)

    # Events of links.

    def linked(
        self,
        node: str,
        domain: str,
        backlog: int,
        now_s: float,
        rtt_s: float = 0.0,
        interval_s: float = 0.0,
    ) -> Change | None:
        """Notes that a link opened. `backlog` is the number of reports at the node that are not durable here yet.

        `rtt_s` is the least that a round trip of the handshake took. `interval_s` is 0 if the node stays connected.
        """
        row = self._row(node, domain)
        columns = self._columns
        limits = self._profiles[columns["profile"][row]]
        columns["interval"][row] = interval_s or _NAN
        if not interval_s or columns["mode"][row] != Mode.EDGE_CACHED:
            columns["expected_at"][row] = _NAN
        columns["linked_at"][row] = now_s
        columns["left_at"][row] = _NAN
        columns["last_seen"][row] = now_s
        columns["turned_at"][row] = _NAN
        self._note_backlog(row, backlog, now_s)
        with_backlog = backlog >= limits.replay_backlog
        columns["replay_total"][row] = backlog if with_backlog else 0
        columns["replay_done"][row] = 0
        columns["replay_at"][row] = now_s
        text = f"{'1 report waits' if backlog == 1 else f'{backlog} reports wait'} at the node"
        linked, replayed = Evidence.LINKED, Evidence.BACKLOG_REPLAYED
        if rtt_s > limits.delayed_rtt_s:
            linked, replayed = Evidence.LINKED_FAR, Evidence.BACKLOG_REPLAYED_FAR
            columns["rtt"][row], text = rtt_s, f"{text}; round trip {rtt_s:.3f} s"
        if interval_s:
            return self._transition(row, Evidence.VISITS, f"every {interval_s:g} s; {text}", now_s)
        evidence = Evidence.LINKED_WITH_BACKLOG if with_backlog else linked
        change = self._transition(row, evidence, f"a link opened; {text}", now_s)
        if change is None and not with_backlog:
            # The node is back within the grace period. The reports of its running replay arrived over the previous
            # link.
            change = self._transition(row, replayed, "nothing waits any more", now_s)
        return change

    def heard(self, node: str, rtt_s: float | None, backlog: int, now_s: float) -> None:
        """Notes a heartbeat of a node."""
        row = self._rows.get(node)
        if row is None:
            return
        columns = self._columns
        columns["last_seen"][row] = now_s
        if rtt_s is not None:
            previous_rtt = columns["rtt"][row]
            columns["rtt"][row] = (
                rtt_s
                if math.isnan(previous_rtt)
                else previous_rtt + self._rtt_weight * (rtt_s - previous_rtt)
            )
        self._note_backlog(row, backlog, now_s)

    def rows_of(self, nodes: Iterable[str]) -> npt.NDArray[np.int64]:
        """Returns the row of each node, or -1 if the node is not known. The rows are valid until `layout` changes."""
        return np.array([self._rows.get(node, -1) for node in nodes], np.int64)

    def heard_all(
        self,
        rows: npt.NDArray[np.int64],
        rtts_s: npt.NDArray[np.float64],
        backlog: npt.NDArray[np.int64],
        now_s: float,
    ) -> None:
        """Notes heartbeats of many nodes: round-trip times (NaN: not measured) and numbers of waiting reports."""
        columns = self._columns
        columns["last_seen"][rows] = now_s
        measured = ~np.isnan(rtts_s)
        if measured.any():
            new_rtts, measured_rows = rtts_s[measured], rows[measured]
            previous_rtts = columns["rtt"][measured_rows]
            smoothed = previous_rtts + self._rtt_weight * (new_rtts - previous_rtts)
            columns["rtt"][measured_rows] = np.where(np.isnan(previous_rtts), new_rtts, smoothed)
        columns["backlog"][rows] = backlog
        columns["level_at"][rows[backlog == 0]] = now_s

    def durable(self, node: str, reports: int, now_s: float) -> None:
        """Notes that `reports` more reports of the node are durable."""
        row = self._rows.get(node)
        if row is None:
            return
        self._columns["last_seen"][row] = now_s
        self._note_backlog(row, max(0, int(self._columns["backlog"][row]) - reports), now_s)

    def replay_started(self, node: str, now_s: float) -> None:
        """Notes that the node may start its replay now. The replay rate is measured from this time."""
        row = self._rows.get(node)
        if row is not None and not self._columns["replay_done"][row]:
            self._columns["replay_at"][row] = now_s

    def arrived(self, node: str, reports: int, now_s: float) -> Change | None:
        """Notes that reports of the node's backlog have arrived. `reports` is their total number so far."""
        row = self._rows.get(node)
        if row is None:
            return None
        columns = self._columns
        columns["last_seen"][row] = now_s
        total = int(columns["replay_total"][row])
        if not total or not reports:
            return None
        done = min(total, reports)
        columns["replay_done"][row] = done
        evidence = f"{done} of {total} reports have arrived"
        return self._transition(row, Evidence.BACKLOG_ARRIVES, evidence, now_s)

    def reconciled(self, node: str, now_s: float, rtt_s: float = 0.0) -> Change | None:
        """Notes that all reports which waited at the node are in effect. `rtt_s` is that of `linked`."""
        row = self._rows.get(node)
        if row is None:
            return None
        columns = self._columns
        total = int(columns["replay_total"][row])
        columns["replay_total"][row] = columns["replay_done"][row] = 0
        took_s = max(0.0, now_s - columns["replay_at"][row])
        text = f"all {total} reports are in effect, {took_s:.1f} s after the replay began"
        is_far = rtt_s > self._profiles[columns["profile"][row]].delayed_rtt_s
        evidence = Evidence.BACKLOG_REPLAYED_FAR if is_far else Evidence.BACKLOG_REPLAYED
        return self._transition(row, evidence, text, now_s)

    def unlinked(
        self,
        node: str,
        disconnect: Disconnect,
        now_s: float,
        *,
        stopped: bool,
        return_s: float | None = None,
    ) -> Change | None:
        """Notes that the link ended. `stopped` is True if the agent announced that it stops.

        `return_s` is when it will be back after a complete visit. After an incomplete one, it is expected at once.
        """
        row = self._rows.get(node)
        if row is None:
            return None
        columns = self._columns
        columns["linked_at"][row] = _NAN
        columns["left_at"][row] = now_s
        columns["turned_at"][row] = _NAN
        columns["replay_total"][row] = columns["replay_done"][row] = 0
        self._disconnects[row] = disconnect
        if stopped:
            columns["interval"][row] = columns["expected_at"][row] = _NAN
            return self._transition(row, Evidence.STOPPED, disconnect.evidence, now_s)
        if columns["mode"][row] != Mode.EDGE_CACHED:
            return None
        earliest_s = now_s + self._profiles[columns["profile"][row]].autonomous_after_s
        self._expect(row, now_s if return_s is None else return_s, earliest_s)
        return self._transition(row, Evidence.VISIT_OVER, disconnect.evidence, now_s)

    # All nodes.

    def sweep(self, now_s: float) -> Iterator[list[Change]]:
        """Yields the changes of mode that are due because time has passed, in parts of some rows. The table may change
        between the parts.
        """
        first = 0
        while first < len(self._nodes):
            yield self._sweep_rows(first, min(first + SWEEP_BATCH_ROWS, len(self._nodes)), now_s)
            first += SWEEP_BATCH_ROWS

    def _sweep_rows(self, first: int, end: int, now_s: float) -> list[Change]:
        columns = {name: column[first:end] for name, column in self._columns.items()}
        limits = self._limits
        if len(self._profiles) > 1:
            limits = {name: values[columns["profile"]] for name, values in limits.items()}
        changes = []
        for evidence, rows in evidence_due(columns, limits, now_s):
            for offset in np.flatnonzero(rows).tolist():
                row = first + offset
                profile = self._profiles[columns["profile"][offset]]
                disconnect = self._disconnects[row].evidence
                text = format_measurement(evidence, columns, offset, profile, disconnect, now_s)
                change = self._transition(row, evidence, text, now_s)
                if change is not None:
                    changes.append(change)
        return changes

    def measured(self, node: str, now_s: float) -> Measured | None:
        """Returns the measurements of one node, or None if nothing was ever heard of it here."""
        row = self._rows.get(node)
        if row is None:
            return None
        columns = self._columns
        linked = not math.isnan(columns["linked_at"].item(row))
        done = columns["replay_done"].item(row)
        elapsed_s = now_s - columns["replay_at"].item(row)
        return Measured(
            Mode(columns["mode"].item(row)),
            linked,
            _number(columns["last_seen"].item(row)),
            _number(columns["rtt"].item(row)),
            _number(columns["interval"].item(row)),
            None if linked else _number(columns["expected_at"].item(row)),
            _number(columns["level_at"].item(row)),
            columns["backlog"].item(row),
            columns["replay_total"].item(row),
            done,
            done / elapsed_s if done and elapsed_s > 0 else None,
        )

    def waiting(self) -> dict[str, int]:
        """Returns the number of waiting reports at the nodes of each domain, as the nodes last reported it."""
        backlog = self._columns["backlog"]
        rows = np.flatnonzero(backlog)
        sums = np.bincount(self._columns["domain"][rows], backlog[rows], len(self._domains))
        # Codes are assigned in order, so the position of a name is its code.
        names = list(self._domains)
        return {names[code]: int(sums[code]) for code in np.flatnonzero(sums).tolist()}

    def backlogs(self, min_reports: int) -> list[tuple[str, int, float | None]]:
        """Returns linked nodes with `min_reports` or more waiting reports: node, reports, when none last waited."""
        columns = self._columns
        mask = (columns["backlog"] >= min_reports) & ~np.isnan(columns["linked_at"])
        return [
            (self._nodes[row], int(columns["backlog"][row]), _number(columns["level_at"][row]))
            for row in np.flatnonzero(mask).tolist()
        ]

    # Rows.

    def _transition(self, row: int, evidence: Evidence, detail: str, now_s: float) -> Change | None:
        columns = self._columns
        before = Mode(columns["mode"][row])
        transition = TRANSITIONS.get((before, evidence))
        if transition is None:
            return None
        columns["mode"][row] = transition.to
        columns["turned_at"][row] = _NAN
        if evidence is Evidence.VISIT_LASTS:
            columns["expected_at"][row] = _NAN
        reason = transition.reason
        if evidence in (Evidence.LOST, Evidence.STOPPED, Evidence.VISIT_OVER):
            reason = self._disconnects[row].reason
        return Change(
            self._nodes[row],
            before,
            transition.to,
            reason,
            detail,
            now_s,
            _number(columns["last_seen"][row]),
            _number(columns["rtt"][row]),
            _number(columns["interval"][row]),
            int(columns["backlog"][row]),
            _number(columns["expected_at"][row]),
        )

    def _note_backlog(self, row: int, backlog: int, now_s: float) -> None:
        self._columns["backlog"][row] = backlog
        if not backlog:
            self._columns["level_at"][row] = now_s

    def _expect(self, row: int, expected_s: float, earliest_s: float) -> None:
        """Sets when the next visit is due. Its grace period does not begin before `earliest_s`."""
        columns = self._columns
        late_s = grace_s(columns["interval"][row]) + connect_s(columns["rtt"][row])
        columns["expected_at"][row] = expected_s
        columns["overdue_at"][row] = max(expected_s, earliest_s) + late_s

    def _row(self, node: str, domain: str) -> int:
        row = self._rows.get(node)
        if row is None:
            row = self._free.pop() if self._free else self._new_row()
            self._rows[node] = row
            self._nodes[row] = node
        self._columns["profile"][row] = self._profile_of.get(domain, 0)
        self._columns["domain"][row] = self._domains.setdefault(domain, len(self._domains))
        return row

    def _new_row(self) -> int:
        row = len(self._nodes)
        if row == len(self._columns["mode"]):
            for name, (kind, empty) in _COLUMNS.items():
                added = np.full(row, empty, kind)
                self._columns[name] = np.concatenate([self._columns[name], added])
        self._nodes.append("")
        self._disconnects.append(_CONNECTION_LOST)
        return row

    def _reset(self, row: int) -> None:
        for name, (_, empty) in _COLUMNS.items():
            self._columns[name][row] = empty
        self._disconnects[row] = _CONNECTION_LOST


def _number(value: float) -> float | None:
    return None if math.isnan(value) else float(value)
