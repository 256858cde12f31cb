"""How many updates of nodes the engine of rollouts decides per second, on one core.

A zone is updated from its first node to its last. For each node, the engine decides that it begins within the budget,
that it has the target, and that it stayed healthy. Each of these changes of its attempt is noted for the next count.
Reports are at hand, and nothing is written.
"""

from __future__ import annotations

import os
import time
from collections.abc import Iterable, Iterator, Mapping

import numpy as np

from controller.features.rollouts.accounts import Rollout
from controller.features.rollouts.nodes import RolloutNodes, Rows
from controller.features.rollouts.run import next_run
from controller.fleet.facts import set_time
from controller.fleet.rollout.attempts import TRANSITIONS, limits_of
from controller.fleet.rollout.attempts import State as AttemptState
from controller.fleet.rollout.demands import Declaration
from controller.fleet.rollout.evidence import observe
from controller.fleet.rollout.history import outline_of
from controller.fleet.rollout.wanted import Report
from controller.pki.signing import Ed25519Signer
from controller.readmodel.changes import Changes
from controller.readmodel.columns import NodeColumns
from controller.readmodel.live_columns import LiveColumns
from controller.readmodel.snapshot import Snapshot
from controller.replica.genesis import make_genesis
from federation.events.aspects import GENESIS
from federation.events.clock import HybridClock
from federation.events.codec import ASPECTS
from federation.events.identifiers import Identity
from federation.state.state import State
from federation.writes.proposal import Proposal
from souverix.internal.v1 import facts_pb2
from souverix.trust.keys import Ed25519Verifier
from souverix.v1 import connectivity_pb2, node_pb2, rollout_pb2
from tools.benchmarks.fleet import NODES_A_ZONE, NodeFacts, fleet

#: Rollouts in one run: about a second.
ROLLOUTS = 20

_ZONE, _CONTROLLER, _SUBJECT = "zone-0000", "zone-control", "rollouts/release"

Reports = Mapping[str, Report]


def updates_per_s(spec: rollout_pb2.RolloutSpec, runs: int) -> list[float]:
    """Returns for each run how many updates are decided in a second of CPU time."""
    columns, reports = _zone(spec.target.target_version)
    rates = []
    for _ in range(runs):
        began_s = time.process_time()
        updated = sum(_update_all(columns, reports, spec) for _ in range(ROLLOUTS))
        rates.append(updated / (time.process_time() - began_s))
    return rates


def _zone(version: str) -> tuple[NodeColumns, Reports]:
    """Returns the nodes of a zone, and what they report once they have a version."""
    root, signer = Ed25519Signer.generate(), Ed25519Signer.generate()
    state = State(_CONTROLLER, Ed25519Verifier(), root.public_key)
    identity, wall_ms = Identity(_CONTROLLER, _ZONE, 1), time.time_ns() // 1_000_000
    proposal = Proposal(state, identity, HybridClock(), signer, wall_ms)
    genesis = make_genesis(root, signer, _CONTROLLER, _ZONE)
    proposal.write(_ZONE, f"domains/{_ZONE}", GENESIS, genesis, principal="user:operator")
    nodes = list(live_fleet(NODES_A_ZONE))
    write_nodes(proposal, nodes)
    built = proposal.build(os.urandom(16), "r1", 1)
    state.apply(built.commit.offset, built.commit, built.prepared)
    live = LiveColumns(state, Changes())
    live.begin()
    while live.work(NODES_A_ZONE):
        pass
    reports = {each.node: Report(each.bodies["actual_state"], "") for each in nodes}
    for report in reports.values():
        report.actual.reported_version = version
        if report.actual.runtime.health == node_pb2.RUNTIME_HEALTH_FAILED:
            report.actual.runtime.health = node_pb2.RUNTIME_HEALTH_DEGRADED  # Or it would be stuck.
    return live.columns, reports


def _update_all(columns: NodeColumns, reports: Reports, spec: rollout_pb2.RolloutSpec) -> int:
    """Decides a whole rollout, for nodes without attempts. Returns the number of updated nodes."""
    columns.put_fields(np.arange(len(columns)), [{"attempts": b""}] * len(columns))
    declaration = Declaration(_ZONE, _SUBJECT, spec, facts_pb2.RolloutOrder())
    nodes, limits, name = RolloutNodes(declaration), limits_of(spec), declaration.name
    rollout = Rollout(declaration, top=None, above=None, below=())
    wanted = [facts_pb2.WantedComponent(version=spec.target.target_version)]
    run, now_ms = facts_pb2.RolloutRun(), time.time_ns() // 1_000_000
    while run.state in (rollout_pb2.ROLLOUT_STATE_UNSPECIFIED, rollout_pb2.ROLLOUT_STATE_RUNNING):
        own = nodes.count(Snapshot(columns, now_ms, {}), _ZONE, ())
        run, slots, *_ = next_run(run, _CONTROLLER, rollout, own)
        records = {}
        for node, wave in own.startable[:slots]:
            record = records[node] = facts_pb2.NodeAttempts(count=1)
            attempt = record.attempts.add(
                rollout=name,
                target=run.target,
                wave=wave,
                is_wave_by_id=True,
                state=facts_pb2.ROLLOUT_ATTEMPT_STATE_UPDATING,
                known_health=reports[node].actual.runtime.health,
                wanted=wanted,
            )
            attempt.before.SetInParent()
            set_time(attempt.begin_time, now_ms)
            set_time(attempt.update_time, now_ms)
        rows = np.array([columns.ids.row_of(node) for node in records], np.int64)
        _note(columns, rows, records.values())
        # First it has the target, then it has stayed healthy.
        for _ in range(2):
            now_ms += limits.soak_ms
            for node, record in records.items():
                attempt = record.attempts[0]
                seen = observe(attempt, reports[node], limits, now_ms, live_since_ms=0)
                assert seen is not None
                transition = TRANSITIONS[AttemptState(attempt.state), seen]
                attempt.state = transition.to.value  # type: ignore[assignment]
            _note(columns, rows, records.values())
    return sum(wave.succeeded for wave in run.waves)


def _note(columns: NodeColumns, rows: Rows, records: Iterable[facts_pb2.NodeAttempts]) -> None:
    """Puts the attempts of some nodes into the column from which the engine counts."""
    if len(rows):
        columns.put_fields(rows, [{"attempts": outline_of(each)} for each in records])


def live_fleet(count: int) -> Iterator[NodeFacts]:
    """Yields the nodes of `fleet`, but live, and with a maintenance window that is always open."""
    for each in fleet(count, int(time.time())):
        link = connectivity_pb2.LinkState(mode=connectivity_pb2.CONNECTIVITY_MODE_LIVE)
        link.since.GetCurrentTime()
        each.bodies["link_state"] = link
        always = node_pb2.Constraints(maintenance_window="00:00-24:00 UTC")
        each.bodies["desired_state"].constraints.CopyFrom(always)
        yield each


def write_nodes(proposal: Proposal, nodes: Iterable[NodeFacts]) -> None:
    """Writes all facts of some nodes."""
    for node, zone, bodies in nodes:
        for aspect, body in bodies.items():
            proposal.write(zone, f"nodes/{node}", ASPECTS[aspect], body, principal="user:operator")
