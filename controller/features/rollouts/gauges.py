"""The gauges of rollouts."""

from __future__ import annotations

from collections.abc import Iterator

from controller.features.rollouts.accounts import NODE_STATES
from controller.fleet.facts import exists
from controller.telemetry import catalogue
from controller.telemetry.catalogue import GaugeValue
from federation.events.aspects import ROLLOUT_RUN
from federation.state.state import State
from souverix.v1.rollout_pb2 import RolloutState

_ENDED = (RolloutState.ROLLOUT_STATE_COMPLETED, RolloutState.ROLLOUT_STATE_ABORTED)


def rollout_gauges(state: State) -> Iterator[GaugeValue]:
    """Yields the nodes by state of each running rollout that a domain of this controller declares."""
    for domain in state.authority.records:
        is_own = state.authority.is_decided_by(state.controller, domain)
        for subject in state.subjects_of(domain, "rollouts") if is_own else ():
            run = ROLLOUT_RUN.read(state, domain, subject)
            if run is None or run.state in _ENDED or not exists(state, domain, subject):
                continue
            name = f"{domain}/{subject.partition('/')[2]}"
            for field in NODE_STATES:
                count = sum(getattr(wave, field) for wave in run.waves)
                yield catalogue.ROLLOUT_NODES, count, name, field
