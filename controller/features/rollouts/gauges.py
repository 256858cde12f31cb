"""Rollout metrics."""

from __future__ import annotations

from collections.abc import Iterator

from controller.features.rollouts.counts import NODE_STATES, count_nodes
from controller.features.rollouts.rollout import read_run_record
from controller.fleet.rollouts.runs import runs_in
from controller.fleet.state_view import exists
from controller.telemetry import catalogue
from controller.telemetry.catalogue import GaugeValue
from federation.state.state import FederationState
from souverix.v1 import rollout_pb2

_UNFINISHED_STATES = (
    rollout_pb2.ROLLOUT_STATE_WAITING,
    rollout_pb2.ROLLOUT_STATE_RUNNING,
    rollout_pb2.ROLLOUT_STATE_PAUSED,
    rollout_pb2.ROLLOUT_STATE_TAIL,
)


def iter_rollout_gauges(state: FederationState) -> Iterator[GaugeValue]:
    """Yields the node counts, by state, of each unfinished rollout owned by one of this controller's domains."""
    tree = state.authority
    for domain in tree.records:
        for run in (
            runs_in(state, domain) if tree.is_master_of_record(state.controller, domain) else ()
        ):
            if not run.is_owner or (run.is_job and not exists(state, domain, run.subject)):
                continue
            if (record := read_run_record(state, run, domain)).state in _UNFINISHED_STATES:
                label = f"{domain}/{run.subject if run.is_job else run.id}"
                for field in NODE_STATES:
                    yield catalogue.ROLLOUT_NODES, count_nodes(record.waves, field), label, field
