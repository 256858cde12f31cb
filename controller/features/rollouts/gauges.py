"""Rollout metrics."""

import asyncio
from collections.abc import Iterator

from controller.features.rollouts.counts import NODE_STATES, count_nodes
from controller.features.rollouts.rollout import read_rollout_record
from controller.fleet.rollouts.domain_rollouts import DomainRollout, iter_owner_rollouts, parse_record_subject
from controller.fleet.state_view import exists
from controller.replica.replica import Replica
from controller.telemetry import catalogue
from controller.telemetry.catalogue import GaugeValue
from federation.events.aspects import DOMAIN_ROLLOUT
from federation.state.applied import AppliedCommit, listens_to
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
        #: The owner domain's rollout of each rollout that may be unfinished.
        self._domain_rollouts: set[DomainRollout] = set()

    async def run(self) -> None:
        """Tracks the unfinished rollouts until cancelled."""
        await self._replica.wait_until_replayed()
        with self._replica.changes.listen(self.on_commit):
            for domain_rollout in iter_owner_rollouts(self._state):
                if read_rollout_record(self._state, domain_rollout, domain_rollout.domain).state in _UNFINISHED_STATES:
                    self._domain_rollouts.add(domain_rollout)
                await asyncio.sleep(0)
            await asyncio.Event().wait()

    @listens_to(DOMAIN_ROLLOUT)
    def on_commit(self, applied: AppliedCommit) -> None:
        """Tracks the rollouts whose record a commit changed."""
        for key in applied.select_keys(DOMAIN_ROLLOUT):
            if (domain_rollout := parse_record_subject(key.domain, key.subject)) and domain_rollout.is_owner:
                self._domain_rollouts.add(domain_rollout)

    def gauges(self) -> Iterator[GaugeValue]:
        """Yields the node counts, by state, of each unfinished rollout owned by one of this controller's domains."""
        state = self._state
        for domain_rollout in sorted(self._domain_rollouts):
            record = read_rollout_record(state, domain_rollout, domain_rollout.domain)
            if record.state not in _UNFINISHED_STATES:
                self._domain_rollouts.remove(domain_rollout)
            elif state.authority.is_master_of_record(state.controller, domain_rollout.domain) and (
                not domain_rollout.is_job or exists(state, domain_rollout.domain, domain_rollout.subject)
            ):
                label = (
                    f"{domain_rollout.domain}/{domain_rollout.subject if domain_rollout.is_job else domain_rollout.id}"
                )
                for field in NODE_STATES:
                    yield catalogue.ROLLOUT_NODES, count_nodes(record.waves, field), label, field
