"""Rollout metrics."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator

from controller.features.rollouts.counts import NODE_STATES, count_nodes
from controller.features.rollouts.rollout import read_run_record
from controller.fleet.rollouts.runs import DomainRun, iter_owner_runs, parse_run_subject
from controller.fleet.state_view import exists
from controller.replica.replica import Replica
from controller.telemetry import catalogue
from controller.telemetry.catalogue import GaugeValue
from federation.events.aspects import ROLLOUT_RUN
from federation.state.applied import AppliedCommit
from souverix.v1 import rollout_pb2

_UNFINISHED_STATES = (
    rollout_pb2.ROLLOUT_STATE_WAITING,
    rollout_pb2.ROLLOUT_STATE_RUNNING,
    rollout_pb2.ROLLOUT_STATE_PAUSED,
    rollout_pb2.ROLLOUT_STATE_TAIL,
)


class RolloutGauges:
    """Reports the progress of unfinished rollouts. A finished rollout is read again only if its record changes."""

    def __init__(self, replica: Replica) -> None:
        self._replica, self._state = replica, replica.state
        #: The owner domain's run of each rollout that may be unfinished.
        self._runs: set[DomainRun] = set()

    async def run(self) -> None:
        """Tracks the unfinished rollouts until cancelled."""
        await self._replica.wait_until_replayed()
        with self._replica.changes.listen(self.on_commit):
            for run in iter_owner_runs(self._state):
                if read_run_record(self._state, run, run.domain).state in _UNFINISHED_STATES:
                    self._runs.add(run)
                await asyncio.sleep(0)
            await asyncio.Event().wait()

    def on_commit(self, applied: AppliedCommit) -> None:
        """Tracks the rollouts whose record a commit changed."""
        for key in applied.select_keys(ROLLOUT_RUN):
            if (run := parse_run_subject(key.domain, key.subject)) and run.is_owner:
                self._runs.add(run)

    def gauges(self) -> Iterator[GaugeValue]:
        """Yields the node counts, by state, of each unfinished rollout owned by one of this controller's domains."""
        state = self._state
        for run in sorted(self._runs):
            record = read_run_record(state, run, run.domain)
            if record.state not in _UNFINISHED_STATES:
                self._runs.remove(run)
            elif state.authority.is_master_of_record(state.controller, run.domain) and (
                not run.is_job or exists(state, run.domain, run.subject)
            ):
                label = f"{run.domain}/{run.subject if run.is_job else run.id}"
                for field in NODE_STATES:
                    yield catalogue.ROLLOUT_NODES, count_nodes(record.waves, field), label, field
