"""Sorts the nodes of a rollout into its waves, by what has become of them. Each selected node is counted once.

A large domain is counted twice a second. So this reads no node, only the columns, and each distinct outline of attempts
(`controller/fleet/rollout/history.py`) once.
"""

from __future__ import annotations

import zlib
from collections.abc import Collection, Sequence
from itertools import repeat
from typing import Final, NamedTuple

import numpy as np
import numpy.typing as npt

from controller.features.commands.targets import may_be_updated
from controller.features.rollouts.accounts import NODE_STATES
from controller.fleet.connectivity.spectrum import Mode
from controller.fleet.layers.attempts import belongs_to
from controller.fleet.lifecycle.stages import COMMAND_ONLY_STAGES
from controller.fleet.rollout.attempts import IN_PROGRESS, UNAVAILABLE, State
from controller.fleet.rollout.demands import Declaration
from controller.fleet.rollout.history import in_progress, last_of, undone_by
from controller.fleet.rollout.laying import is_due
from controller.fleet.twin.change_rules import Level, check_levels
from controller.readmodel.column_types import NEVER
from controller.readmodel.filter import rollout_filter
from controller.readmodel.snapshot import ALL_ROWS, Snapshot, is_one_of
from souverix.internal.v1 import facts_pb2
from souverix.v1 import rollout_pb2

Rows = npt.NDArray[np.int64]
Mask = npt.NDArray[np.bool_]

#: Nodes whose updates are decided together. With fewer, each costs more time.
MAX_BEGUN: Final = 128

#: Modes in which a node gets an update: at once, or at its next visit.
_REACHABLE: Final = (Mode.LIVE, Mode.DELAYED, Mode.EDGE_CACHED)

_READY, _DEFERRED, _SUPERSEDED = map(NODE_STATES.index, ("ready", "deferred", "superseded"))

#: For each of `NODE_STATES`: whether such a node is still to get the target.
IS_DUE: Final = np.isin(NODE_STATES, ("ready", "deferred"))

#: The field of `RolloutWaveCounts` for each state of an attempt. Nothing is known of a node in any other state.
_COUNTED_AS: Final = {
    int(each): "failed" if each is State.DRIFTED else each.name.lower() for each in State
}

#: Stand for a wave that follows from the node's id, and for one that the filters decide now.
_BY_ID, _BY_FILTERS = -1, -2

#: Stands for a standing that is not worked out yet.
_UNREAD: Final = -1


class OwnNodes(NamedTuple):
    """The nodes of the own domain."""

    waves: Sequence[rollout_pb2.RolloutWaveCounts]
    #: Slots that they take.
    used: rollout_pb2.RolloutTokens
    #: For each wave, the ready nodes that need a slot.
    needing_slots: Sequence[int]
    #: The first of these, each with its wave, in order of the waves.
    startable: Sequence[tuple[str, int]] = ()
    #: Ready nodes that have a slot from an earlier attempt, each with its wave, and whether it is broken.
    takeovers: Sequence[tuple[str, int, bool]] = ()


class _Standing(NamedTuple):
    """What the attempts of a node mean for one rollout."""

    #: Index in `NODE_STATES`. `_READY`: it is still to get the target.
    counted_as: int = _READY
    wave: int = _BY_FILTERS
    #: 1: it has begun, and counts whatever the filter says now. -1: an undo has nothing to undo there.
    selection: int = 0
    takes_slot: bool = False
    #: It has a slot, and its attempt will not end by itself.
    is_broken: bool = False
    has_failed: bool = False
    #: Another rollout updates it.
    is_busy: bool = False
    #: Bit n: the n-th later rollout has failed there, or has skipped it.
    without_later: int = 0


class Selection(NamedTuple):
    """The selected nodes: their rows, and for each its wave, its index in `NODE_STATES`, and its standing."""

    rows: Rows
    waves: Rows
    states: Rows
    standing: _Standing


class RolloutNodes:
    """The nodes as one round of one rollout sees them. Raises `InvalidWrite` for a filter that cannot be read.

    `later` are from `controller.fleet.rollout.overlap`: a node that one of them selects is left to it. Without
    `obeys_windows`, a node is ready although its maintenance window is closed.
    """

    def __init__(
        self, rollout: Declaration, later: Sequence[Declaration] = (), *, obeys_windows: bool = True
    ) -> None:
        self._obeys_windows = obeys_windows
        spec = rollout.spec
        self.rollout, self.later = rollout, list(later)
        self._node_filter, self._condition = (
            rollout_filter(spec.node_filter, rollout.owner),
            rollout_filter(spec.condition, rollout.owner),
        )
        self._waves = [rollout_filter(wave.node_filter, rollout.owner) for wave in spec.waves]
        #: The standing for each code of the column `attempts`, one row for each field.
        self._standings = np.empty((len(_Standing._fields), 0), np.int64)
        #: For each row, a number from 0 to 99; -1 until it is needed.
        self._percentiles = np.empty(0, np.int64)

    def count(self, snapshot: Snapshot, domain: str, above: Sequence[Level]) -> OwnNodes:
        """Returns how far the nodes of a domain are, and the first that can begin now. `above` is from `levels_for`."""
        rows, waves, states, standing = selection = self.select(snapshot, {domain}, above)
        in_domain = self._standing(snapshot, np.flatnonzero(snapshot.columns.in_domains({domain})))
        unavailable = int(np.sum(in_domain.takes_slot))
        used = rollout_pb2.RolloutTokens(
            unavailable=unavailable, failures=unavailable + int(np.sum(in_domain.has_failed))
        )
        is_ready, has_slot = states == _READY, np.asarray(standing.takes_slot, np.bool_)
        first = np.flatnonzero(is_ready & ~has_slot)
        needing = np.bincount(waves[first], minlength=len(self._waves) + 1).tolist()
        first = first[np.argsort(waves[first], kind="stable")][:MAX_BEGUN]
        held = np.flatnonzero(is_ready & has_slot)
        is_broken = np.asarray(standing.is_broken, np.bool_)
        held = held[np.lexsort((waves[held], ~is_broken[held]))][:MAX_BEGUN]
        id_of = snapshot.columns.ids.id_of
        return OwnNodes(
            self.counts(selection),
            used,
            needing,
            [(id_of(int(rows[n])), int(waves[n])) for n in first],
            [(id_of(int(rows[n])), int(waves[n]), bool(is_broken[n])) for n in held],
        )

    def counts(self, selection: Selection) -> list[rollout_pb2.RolloutWaveCounts]:
        """Returns the counts of one domain by wave."""
        width = len(NODE_STATES)
        cells = selection.waves * width + selection.states
        table = np.bincount(cells, minlength=(len(self._waves) + 1) * width).reshape(-1, width)
        counts = [
            rollout_pb2.RolloutWaveCounts(**dict(zip(NODE_STATES, row, strict=True)))
            for row in table.tolist()
        ]
        for each in counts:
            each.succeeded_domains = int(each.succeeded > 0)
        return counts

    def select(
        self, snapshot: Snapshot, domains: Collection[str], above: Sequence[Level] | None
    ) -> Selection:
        """Returns the rollout's nodes in some domains. Without `above`, none of them is ready."""
        rows = np.flatnonzero(snapshot.columns.in_domains(set(domains)))
        return self.select_among(snapshot, rows, above)

    def select_among(
        self, snapshot: Snapshot, rows: Rows, above: Sequence[Level] | None
    ) -> Selection:
        """Like `select`, among some rows."""
        standing = self._standing(snapshot, rows)
        selection = np.asarray(standing.selection)
        matches = (selection > 0) | (self._node_filter(snapshot, ALL_ROWS)[rows] & (selection == 0))
        # A node that keeps a slot from an earlier target is counted, also if it will not get this one.
        is_counted = matches | (np.asarray(standing.takes_slot) > 0)
        rows = rows[is_counted]
        standing = self._standing(snapshot, rows)
        states = np.where(matches[is_counted], standing.counted_as, _DEFERRED)
        due = np.flatnonzero(states == _READY)
        for number, other in enumerate(self.later):
            if len(due):
                spec = other.spec
                is_left = rollout_filter(spec.node_filter, other.owner)(snapshot, rows[due])
                is_left = is_left & (np.asarray(standing.without_later)[due] >> number & 1 == 0)
                if not spec.undoes:
                    is_left &= rollout_filter(spec.condition, other.owner)(snapshot, rows[due])
                states[due[is_left]] = _SUPERSEDED
                due = due[~is_left]
        if len(due):
            is_able = np.asarray(standing.is_busy)[due] == 0
            is_able &= above is not None and self._can_begin(snapshot, rows[due], above)
            states[due[~is_able]] = _DEFERRED
        return Selection(
            rows, self._waves_of(snapshot, rows, np.asarray(standing.wave)), states, standing
        )

    def _standing(self, snapshot: Snapshot, rows: Rows) -> _Standing:
        """Returns the standings of some rows: an array for each field."""
        outlines = snapshot.columns.values["attempts"].values
        if added := len(outlines) - self._standings.shape[1]:
            self._standings = np.pad(self._standings, ((0, 0), (0, added)), constant_values=_UNREAD)
        codes = snapshot.column("attempts", rows)
        # The column remembers all outlines that it ever had. Most of them no node has any more.
        for code in set(codes[self._standings[0].take(codes) == _UNREAD].tolist()):
            record = facts_pb2.NodeAttempts.FromString(outlines[code])
            self._standings[:, code] = self._standing_of(record)
        return _Standing._make(self._standings.take(codes, axis=1))

    def _standing_of(self, record: facts_pb2.NodeAttempts) -> _Standing:
        rollout, attempts = self.rollout, record.attempts
        last, undone = last_of(attempts, rollout), undone_by(attempts, rollout)
        own = {e.state for e in attempts if belongs_to(e, rollout.name, rollout.order.first_rank)}
        has_left_out = any(int(e.state) in (State.FAILED, State.SKIPPED) for e in attempts)
        failed_there = (last_of(attempts, other) for other in self.later if has_left_out)
        standing = _Standing(
            takes_slot=not own.isdisjoint(UNAVAILABLE),
            is_broken=not own.isdisjoint(UNAVAILABLE - IN_PROGRESS),
            is_busy=in_progress(attempts) not in (None, last, undone),
            without_later=sum(
                1 << number
                for number, each in enumerate(failed_there)
                if each is not None and int(each.state) in (State.FAILED, State.SKIPPED)
            ),
        )
        if last is not None and last.target == rollout.target:
            # There may be fewer waves now.
            wave = _BY_ID if last.is_wave_by_id else min(last.wave, len(self._waves))
            if not is_due(last, rollout):
                name = _COUNTED_AS.get(last.state, "silent")
                return standing._replace(
                    counted_as=NODE_STATES.index(name),
                    wave=wave,
                    selection=1,
                    has_failed=name == "failed",
                )
            if int(last.state) in (State.STUCK, State.DRIFTED):
                return standing._replace(wave=wave, selection=1)
        if rollout.spec.undoes and undone is None:
            return standing._replace(selection=-1)
        is_command = rollout.spec.HasField("action")
        forgotten = record.forgotten_command_rank if is_command else record.forgotten_target_rank
        if last is None and 0 < rollout.rank <= forgotten:
            return standing._replace(counted_as=_SUPERSEDED)
        return standing

    def _waves_of(self, snapshot: Snapshot, rows: Rows, recorded: Rows) -> Rows:
        """Returns the wave of each node. One that has begun stays in its wave, whatever the filters say now."""
        waves = np.full(len(rows), len(self._waves))
        for number in reversed(range(len(self._waves))):
            wave = self.rollout.spec.waves[number]
            in_wave = recorded < 0
            if wave.node_filter:
                in_wave = (recorded == _BY_FILTERS) & self._waves[number](snapshot, rows)
            if wave.percent:
                in_wave &= self._percentiles_of(snapshot, rows) < wave.percent
            waves[in_wave] = number
        return np.where(recorded < 0, waves, recorded)

    def _percentiles_of(self, snapshot: Snapshot, rows: Rows) -> Rows:
        """Returns a number from 0 to 99 for each node. It stays the same for the whole rollout, at every controller."""
        if added := len(snapshot.columns) - len(self._percentiles):
            self._percentiles = np.concatenate([self._percentiles, np.full(added, -1)])
        if len(new := rows[self._percentiles[rows] < 0]):
            ids, name = snapshot.columns.ids.column(new), zlib.crc32(self.rollout.name.encode())
            hashes = map(zlib.crc32, ids.tolist(), repeat(name))
            self._percentiles[new] = np.fromiter(hashes, np.int64, len(new)) % 100
        return self._percentiles[rows]

    def _can_begin(self, snapshot: Snapshot, rows: Rows, above: Sequence[Level]) -> Mask:
        able = is_one_of(snapshot.column("mode", rows), _REACHABLE)
        able &= ~snapshot.in_stages(COMMAND_ONLY_STAGES, rows) & self._condition(snapshot, rows)
        able &= ~snapshot.column("awaits_attempts", rows)
        if not self.rollout.spec.HasField("action"):
            # Without a report, a downgrade cannot be told, and there is no way back.
            able &= snapshot.column("report_ms", rows) != NEVER
        if self.rollout.spec.override_constraints:
            able &= not check_levels(above, snapshot.now_ms).reasons
        else:
            able &= may_be_updated(snapshot, rows, above, obeys_windows=self._obeys_windows)
        return able


def check_filters(spec: rollout_pb2.RolloutSpec) -> None:
    """Raises `InvalidWrite` for a filter that cannot be read."""
    RolloutNodes(Declaration("", "", spec, facts_pb2.RolloutOrder()))
