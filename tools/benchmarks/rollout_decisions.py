"""How many updates of nodes the engine of rollouts decides per second, on one core.

A zone is updated from its first node to its last. For each node, the engine decides that it begins within the budget,
that it has the target, and that it stayed healthy. Reports are at hand, and nothing is written.
"""

from __future__ import annotations

import os
import time
from collections.abc import Iterable, Iterator, Mapping

from controller.features.rollouts.accounts import Rollout
from controller.features.rollouts.nodes import RolloutNodes
from controller.features.rollouts.run import next_run
from controller.fleet.facts import set_time
from controller.fleet.rollout.attempts import TRANSITIONS, limits_of, observe
from controller.fleet.rollout.attempts import State as AttemptState
from controller.fleet.rollout.orders import declared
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

_ZONE, _CONTROLLER, _NAME = "zone-0000", "zone-control", "domains/zone-0000/rollouts/release"

Reports = Mapping[str, node_pb2.ActualState]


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
    reports = {each.node: each.bodies["actual_state"] for each in nodes}
    for report in reports.values():
        report.reported_version = version
    return live.columns, reports


def _update_all(columns: NodeColumns, reports: Reports, spec: rollout_pb2.RolloutSpec) -> int:
    """Decides a whole rollout. Returns the number of updated nodes."""
    order, limits = facts_pb2.RolloutOrder(), limits_of(spec)
    nodes = RolloutNodes(_ZONE, _NAME, spec, declared(spec, order))
    rollout = Rollout(spec, order, None, None, (), 0)
    run, now_ms = facts_pb2.RolloutRun(), time.time_ns() // 1_000_000
    while run.state in (rollout_pb2.ROLLOUT_STATE_UNSPECIFIED, rollout_pb2.ROLLOUT_STATE_RUNNING):
        own = nodes.count(Snapshot(columns, now_ms, {}), ())
        run, may_begin, _ = next_run(run, _CONTROLLER, rollout, own)
        attempts = {
            node: facts_pb2.RolloutAttempt(
                rollout=_NAME,
                target=run.target,
                wave=wave,
                state=facts_pb2.ROLLOUT_ATTEMPT_STATE_UPDATING,
                known_health=reports[node].runtime.health,
                wanted=spec.target,
            )
            for node, wave in own.startable[:may_begin]
        }
        for node, attempt in attempts.items():
            set_time(attempt.begin_time, now_ms)
            set_time(attempt.update_time, now_ms)
            nodes.note(node, attempt)
        # First it has the target, then it has stayed healthy.
        for _ in range(2):
            now_ms += limits.soak_ms
            for node, attempt in attempts.items():
                seen = observe(attempt, reports[node], limits, now_ms, live_since_ms=0)
                assert seen is not None
                transition = TRANSITIONS[AttemptState(attempt.state), seen]
                attempt.state = transition.to.value  # type: ignore[assignment]
                nodes.note(node, attempt)
    return sum(wave.succeeded for wave in run.waves)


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
