"""Sorts the nodes of one domain into the waves of a rollout, by what has become of them."""

from __future__ import annotations

import zlib
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Final

import numpy as np
import numpy.typing as npt

from controller.features.commands.targets import may_be_updated
from controller.features.rollouts.run import OwnNodes
from controller.fleet.connectivity.spectrum import Mode
from controller.fleet.lifecycle.stages import COMMAND_ONLY_STAGES
from controller.fleet.rollout.attempts import (
    HOLDING_SLOT,
    IN_PROGRESS,
    MAY_FAIL,
    UNAVAILABLE,
    State,
)
from controller.fleet.rollout.orders import target_of
from controller.fleet.twin.change_rules import Level, check_levels
from controller.readmodel.filter import Filter, all_of, compile_filter
from controller.readmodel.snapshot import ALL_ROWS, Snapshot
from souverix.internal.v1 import facts_pb2
from souverix.v1 import rollout_pb2

#: The field of `RolloutWaveCounts` for each state of an attempt.
_COUNTED_AS: Final[Mapping[int, str]] = {
    State.UPDATING: "updating",
    State.SOAKING: "soaking",
    State.SUCCEEDED: "succeeded",
    State.FAILED: "failed",
    State.SILENT: "silent",
    State.STUCK: "stuck",
}

#: Nodes whose updates are decided together. With fewer, each costs more time.
MAX_BEGUN: Final = 128

#: Modes in which a node gets an update: at once, or at its next visit.
_REACHABLE: Final = (Mode.LIVE, Mode.DELAYED, Mode.EDGE_CACHED)


class RolloutNodes:
    """The nodes of one domain, as one rollout sees them. Raises `InvalidWrite` for a filter that cannot be read."""

    def __init__(self, domain: str, name: str, spec: rollout_pb2.RolloutSpec, target: str) -> None:
        #: From `declared`.
        self.target = target
        self._digest = target_of(spec)
        self._domain = domain
        self._name = name
        self.spec = spec
        self._node_filter = _filter_of(spec.node_filter)
        self._condition = _filter_of(spec.condition)
        self._waves = [_filter_of(wave.node_filter) for wave in spec.waves]
        #: The attempts of this rollout, whatever their target: wave, state, and whether it is the present target.
        self._attempts: dict[str, tuple[int, int, bool]] = {}
        #: Number of attempts with each such tuple. A large domain is counted twice a second, so counting must not read
        #: its nodes.
        self._counts: Counter[tuple[int, int, bool]] = Counter()
        #: Nodes that do not begin again: they got this target or a later one, or refuse it.
        self._settled: set[str] = set()
        #: Nodes that an earlier target of this rollout left unhealthy or silent.
        self._holding_slot: set[str] = set()
        #: Nodes whose last update is the one that this rollout undoes, or was made by it.
        self._undone: set[str] = set()
        #: Nodes that another rollout is updating.
        self._busy: set[str] = set()
        #: The last rows of `_percentiles`, and their numbers.
        self._percentile_cache = np.empty(0, np.int64), np.empty(0, np.int64)

    def note(self, node_id: str, attempt: facts_pb2.RolloutAttempt) -> None:
        """Notes the last attempt of a node, which may belong to another rollout."""
        self.forget(node_id)
        state, is_own = int(attempt.state), attempt.rollout == self._name
        is_current = is_own and attempt.target == self.target
        if is_own:
            # There may be fewer waves now.
            wave = min(attempt.wave, len(self._waves))
            entry = self._attempts[node_id] = (wave, state, is_current)
            self._counts[entry] += 1
            if not is_current and state in HOLDING_SLOT:
                self._holding_slot.add(node_id)
        elif state in IN_PROGRESS:
            self._busy.add(node_id)
        if is_own or attempt.rollout == self.spec.undoes:
            self._undone.add(node_id)
        # The last declaration wins, or two rollouts would update the same nodes for ever.
        is_alike = bool(attempt.command_id) == self.spec.HasField("action")
        latest = attempt.target if is_alike else attempt.other_target
        has_slot = is_own and state in UNAVAILABLE
        if latest >= self.target or has_slot or self._digest in attempt.refused_targets:
            self._settled.add(node_id)

    def forget(self, node_id: str) -> None:
        """Notes that a node has left the domain. It takes no slot any more."""
        self._settled.discard(node_id)
        self._undone.discard(node_id)
        self._busy.discard(node_id)
        self._holding_slot.discard(node_id)
        entry = self._attempts.pop(node_id, None)
        if entry is not None:
            self._counts[entry] -= 1

    def count(
        self, snapshot: Snapshot, above: Sequence[Level], others: Iterable[str] = ()
    ) -> OwnNodes:
        """Returns how far the nodes are, and the first `MAX_BEGUN` that can begin now. `above` is from
        `levels_for`. Nodes that match a filter in `others` are left out.
        """
        rows, waves = self._assign_waves(snapshot, others)
        is_able = self._can_begin(snapshot, rows, above)
        is_open = ~self._rows_of(snapshot, self._settled)[rows]
        is_held = self._rows_of(snapshot, self._holding_slot)[rows]
        size = len(self.spec.waves) + 1
        ready, deferred, retried = (
            np.bincount(waves[mask], minlength=size)
            for mask in (is_open & is_able, (is_open | is_held) & ~is_able, is_held & is_able)
        )
        states: Counter[tuple[int, int]] = Counter()
        for (wave, state, is_current), number in self._counts.items():
            if is_current or state in IN_PROGRESS:
                states[wave, state if is_current else State.UPDATING] += number
        counts = []
        for wave in range(size):
            state_counts = {field: states[wave, state] for state, field in _COUNTED_AS.items()}
            state_counts["updating"] += int(retried[wave])
            counts.append(
                rollout_pb2.RolloutWaveCounts(
                    ready=int(ready[wave]),
                    deferred=int(deferred[wave]),
                    succeeded_domains=int(state_counts["succeeded"] > 0),
                    **state_counts,
                )
            )
        used = rollout_pb2.RolloutTokens(
            unavailable=sum(
                number for (_, state, _), number in self._counts.items() if state in UNAVAILABLE
            ),
            failures=sum(
                number
                for (_, state, is_current), number in self._counts.items()
                if state in (MAY_FAIL if is_current else UNAVAILABLE)
            ),
        )
        first = np.flatnonzero(is_open & is_able)
        first = first[np.argsort(waves[first], kind="stable")]
        able, takeovers = (
            [
                (snapshot.columns.ids.id_of(row), wave)
                for row, wave in zip(
                    rows[selection].tolist(), waves[selection].tolist(), strict=True
                )
            ]
            for selection in (first[:MAX_BEGUN], np.flatnonzero(is_held & is_able)[:MAX_BEGUN])
        )
        return OwnNodes(counts, used, able, takeovers)

    def update_s(self, snapshot: Snapshot) -> list[float]:
        """Returns for each wave how long the updates of its nodes take, one after the other."""
        rows, waves = self._assign_waves(snapshot)
        usual_s = snapshot.column("usual_update_s", rows)
        totals_s: list[float] = np.bincount(
            waves, weights=usual_s, minlength=len(self.spec.waves) + 1
        ).tolist()
        return totals_s

    def not_updated(
        self, snapshot: Snapshot, above: Sequence[Level]
    ) -> Iterator[tuple[str, int, str]]:
        """Yields the nodes without an update that has ended well: id, wave and a field of `RolloutWaveCounts`.

        `above` is as for `count`.
        """
        for node_id, (wave, state, is_current) in self._attempts.items():
            if is_current and state != State.SUCCEEDED:
                yield node_id, wave, _COUNTED_AS[state]
        rows, waves = self._assign_waves(snapshot)
        is_open = ~self._rows_of(snapshot, self._settled)[rows]
        is_ready = self._can_begin(snapshot, rows, above)
        for row, wave, ready in zip(
            rows[is_open].tolist(), waves[is_open].tolist(), is_ready[is_open].tolist(), strict=True
        ):
            yield snapshot.columns.ids.id_of(row), wave, "ready" if ready else "deferred"

    def _assign_waves(
        self, snapshot: Snapshot, others: Iterable[str] = ()
    ) -> tuple[npt.NDArray[np.int64], npt.NDArray[np.int64]]:
        """Returns the rows of the rollout's nodes, and the wave of each."""
        mask = snapshot.columns.in_domains({self._domain}) & self._node_filter(snapshot, ALL_ROWS)
        for text in others:
            mask &= ~_filter_of(text)(snapshot, ALL_ROWS)
        if self.spec.undoes:
            mask &= self._rows_of(snapshot, self._undone)
        rows = np.flatnonzero(mask)
        waves = np.full(len(rows), len(self._waves))
        for number in reversed(range(len(self._waves))):
            in_wave = self._waves[number](snapshot, rows)
            percent = self.spec.waves[number].percent
            if percent:
                in_wave &= self._percentiles(snapshot, rows) < percent
            waves[in_wave] = number
        return rows, waves

    def _rows_of(self, snapshot: Snapshot, nodes: set[str]) -> npt.NDArray[np.bool_]:
        """Returns a mask of all rows that is true for some nodes."""
        mask = np.zeros(len(snapshot.columns), np.bool_)
        mask[snapshot.columns.ids.rows_of(nodes)] = True
        return mask

    def _percentiles(
        self, snapshot: Snapshot, rows: npt.NDArray[np.int64]
    ) -> npt.NDArray[np.int64]:
        """Returns a number from 0 to 99 for each node. It stays the same for the whole rollout, at every controller."""
        if not np.array_equal(rows, self._percentile_cache[0]):
            ids, name = snapshot.columns.ids.column(rows).tolist(), zlib.crc32(self._name.encode())
            self._percentile_cache = (
                rows,
                np.array([zlib.crc32(node_id, name) % 100 for node_id in ids]),
            )
        return self._percentile_cache[1]

    def _can_begin(
        self, snapshot: Snapshot, rows: npt.NDArray[np.int64], above: Sequence[Level]
    ) -> npt.NDArray[np.bool_]:
        able: npt.NDArray[np.bool_] = np.isin(snapshot.column("mode", rows), _REACHABLE)
        able &= ~snapshot.in_stages(COMMAND_ONLY_STAGES, rows) & self._condition(snapshot, rows)
        able &= ~self._rows_of(snapshot, self._busy)[rows]
        if self.spec.override_constraints:
            able &= not check_levels(above, snapshot.now_ms).reasons
        else:
            able &= may_be_updated(snapshot, rows, above)
        return able


def check_filters(spec: rollout_pb2.RolloutSpec) -> None:
    """Raises `InvalidWrite` for a filter that cannot be read."""
    RolloutNodes("", "", spec, "")


def _filter_of(text: str) -> Filter:
    return compile_filter(text) if text else all_of(())
