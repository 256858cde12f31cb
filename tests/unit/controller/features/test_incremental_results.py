"""Compares the results that timers and commit callbacks maintain incrementally with the full computation."""

import math
from collections.abc import Iterator
from functools import partial
from unittest.mock import Mock

from hypothesis import example, given
from hypothesis import strategies as st

from controller.features.attention.sources import SourceEvaluator
from controller.features.lifecycle.maintenance import MaintenanceExpiry
from controller.features.rollouts import prefetch
from controller.features.rollouts.engine import Engine
from controller.features.rollouts.gauges import RolloutGauges
from controller.features.rotation.reconciler import RotationReconciler
from controller.features.rotation.status import report_key
from controller.fleet.attention.rules import AttentionLimits
from controller.fleet.rollouts.domain_rollouts import DomainRollout, domain_rollouts_in
from controller.fleet.trust import trust_key, trust_on_path
from controller.fleet.twin.hops import Hop, get_link_key
from controller.readmodel.changes import Changes
from controller.readmodel.live_columns import LiveColumns
from federation.events.aspects import LIFECYCLE
from federation.events.identifiers import Key, Origin
from federation.state.applied import AppliedCommit
from federation.state.recovery import RecoveryStatus, rollback_record_key
from federation.sync.lag import compute_sync_debt
from federation.sync.link_scope import LinkScope
from federation.sync.settings import PeerRole
from federation.writes.proposal import Proposal
from federation.writes.transfers import authority_key, plan_transfer
from souverix.internal.v1.records_pb2 import (
    CertificateAuthority,
    DomainRolloutRecord,
    LogRolledBack,
    PeerLink,
    TrustReport,
)
from souverix.v1.authority_pb2 import AuthorityRecord
from souverix.v1.lifecycle_pb2 import LifecycleState
from souverix.v1.policy_pb2 import PolicySpec
from souverix.v1.rollout_pb2 import ROLLOUT_STATE_RUNNING
from tests.support.fakes.memory_controller import ROOT, START_MS, MemoryController, child_controller, root_controller
from tools.lab.policies import write_policy

ZONES = ("a", "b")
ACTIONS = ("declare", "policy", "start", "complete", "disconnect", "transfer", "take over", "zone write", "forge")
Steps = list[tuple[str, str]]
STEPS = st.lists(st.tuples(st.sampled_from(ACTIONS), st.sampled_from(ZONES)), max_size=10)
NOW_MS = START_MS + 86_400_000


def generate_steps(*actions: str) -> st.SearchStrategy[Steps]:
    """Returns a strategy that mixes `actions` with changes to the domain tree."""
    choices = st.sampled_from([*actions, "declare", "transfer", "take over"])
    return st.lists(st.tuples(choices, st.sampled_from(ZONES)), max_size=10)


def draft(proposal: Proposal, action: str, zone: str) -> None:
    """Drafts one of the root's actions. Policies belong to the zone if the root has taken it over."""
    state, write = proposal.state, partial(proposal.write, principal="user:test")
    owner = zone if state.authority.is_master_of_record(state.controller, zone) else ROOT
    if action == "policy":
        spec = PolicySpec(version=str(state.next_offset), strategy={"max_unavailable": 1})
        write_policy(proposal, owner, "p", spec, principal="user:test")
    elif action in ("start", "complete"):
        phase = "ROLLOUT_STATE_RUNNING" if action == "start" else "ROLLOUT_STATE_COMPLETED"
        write(*DomainRollout(owner, owner, "policies/p").key_in(owner), DomainRolloutRecord(state=phase))
    elif action == "wait":
        domain_rollout = DomainRollout(owner, ROOT, "policies/p")
        write(*domain_rollout.key_in(owner), DomainRolloutRecord(waves=[{"ready": 1}]))
    elif action == "lifecycle":
        write(owner, f"nodes/{owner}-1", LIFECYCLE, LifecycleState(expire_time={"seconds": state.next_offset}))
    elif action in ("rotate", "rotate root"):
        domain = zone if action == "rotate" else ROOT
        ca_record = CertificateAuthority(domain=domain, rotation={"id": str(state.next_offset)})
        write(*trust_key(domain), ca_record)
    elif action == "report":
        write(*report_key(zone), TrustReport(rotations=[{"id": str(state.next_offset)}]))
    elif action == "restore":
        write(*rollback_record_key(ROOT, state.controller), LogRolledBack(incarnation="1"))
    elif action == "disconnect":
        hop = Hop(state.controller, f"{zone}-control", zone)
        write(*get_link_key(hop), PeerLink(state="PEER_LINK_STATE_DOWN"))
    else:
        target = state.controller if owner == ROOT else f"{zone}-control"
        is_forced = action == "take over" or bool(state.authority.records[zone].next_master)
        record = plan_transfer(state, state.controller, zone, target, force=is_forced, reason="test")
        write(*authority_key(zone), record)


def run_steps(root: MemoryController, steps: Steps) -> Iterator[AppliedCommit]:
    """Adds two zones to the root and runs `steps`. Yields each of the root's commits."""
    zones = {}
    for number, (action, name) in enumerate([*(("join", zone) for zone in ZONES), *steps]):
        if action == "join":
            zones[name] = child_controller(root, f"{name}-control", name)
        elif action == "declare":
            root.declare(f"site-{number}", ROOT)
        elif action in ("zone write", "forge"):
            zone = zones[name]
            if action == "forge":
                # A zone may not write its own authority record.
                record = zone.state.authority.records[name]
                zone.submit(partial(forge_authority, record=record))
            else:
                zone.write_policy(name, str(number))
            root.receive_from(zone)
        else:
            root.submit(partial(draft, action=action, zone=name))
        assert root.last_applied is not None
        yield root.last_applied


def forge_authority(proposal: Proposal, record: AuthorityRecord) -> None:
    proposal.write(*authority_key(record.domain), record, principal="user:test")


@given(STEPS)
@example([("forge", "a")])
def test_state_indexes(steps: Steps) -> None:
    root = root_controller()
    state = root.state
    list(run_steps(root, steps))

    streams = state.streams
    assert state.quarantined == {stream for stream in streams if streams[stream].quarantine_reason}
    assert bool(state.quarantined) == ("forge" in dict(steps))
    assert state.blocked == {stream for stream in streams if streams[stream].waiting}
    for writer in (root.name, "a-control"):
        written = [stream for stream in streams if stream.origin.controller == writer]
        assert list(state.stream_directory.list_written_by(writer)) == written
    policies = {key[:2] for key, _ in state.table.items() if key.subject.startswith("policies/")}
    assert sorted(state.iter_subjects_in_all_domains("policies")) == sorted(policies)


@given(STEPS, st.integers(0, 10))
def test_sync_debt(steps: Steps, acked_offset: int) -> None:
    root = root_controller()
    state, acked = root.state, {}
    scope = LinkScope(state, ROOT, root.name, PeerRole.CHILD, "a-control", "a")
    for applied in run_steps(root, steps):
        if applied.offset == acked_offset:
            acked = {stream: state.received(stream) for stream in state.streams}
        sent_streams = filter(scope.is_sent, state.streams)
        expected = sum(state.received(stream) - acked.get(stream, 0) for stream in sent_streams)
        assert compute_sync_debt(scope, acked, scope.is_sent, 0.0, NOW_MS).events == expected


@given(STEPS)
@example([("transfer", "a")])
def test_attention_conditions(steps: Steps) -> None:
    root = root_controller()
    evaluator = SourceEvaluator(root.state, Mock(), AttentionLimits(), ROOT, count_nodes=lambda _: 0)
    results = dict(map(evaluator.evaluate, evaluator.iter_domain_sources()))
    for applied in run_steps(root, steps):
        evaluator.start_slice(NOW_MS)
        results.update(map(evaluator.evaluate, evaluator.affected_sources(applied)))
        sources = [*evaluator.iter_domain_sources(), *evaluator.iter_resource_sources()]
        for source, expected in map(evaluator.evaluate, sources):
            assert (results[source].conditions if source in results else ()) == expected.conditions


@given(STEPS)
@example([("policy", "a"), ("declare", "a"), ("take over", "b")])
def test_rollout_decisions(steps: Steps) -> None:
    root = root_controller()
    state, origin = root.state, Origin(root.name, "1")
    nodes = LiveColumns(state, Changes(), lambda: NOW_MS)
    engine = Engine(state, root.name, nodes)

    def decide(decider: Engine, domain_rollout: DomainRollout) -> object:
        decision = decider.decide(domain_rollout, origin, NOW_MS)
        return decision and decision.update

    updates = {}
    for applied in run_steps(root, steps):
        for domain_rollout in [*engine.on_commit(applied), *engine.pop_stale_rollouts()]:
            updates[domain_rollout] = decide(engine, domain_rollout)
        for domain in filter(engine.roles.manages_rollouts, state.authority.records):
            for domain_rollout in domain_rollouts_in(state, domain):
                assert updates.get(domain_rollout) == decide(Engine(state, root.name, nodes), domain_rollout)


@given(STEPS)
@example([("start", "a"), ("complete", "a"), ("start", "a")])
def test_rollout_gauges(steps: Steps) -> None:
    root = root_controller()
    state, gauges = root.state, RolloutGauges(Mock(state=root.state))
    for applied in run_steps(root, steps):
        gauges.on_commit(applied)
        assert {labels[0] for _, _, *labels in gauges.gauges()} == {
            f"{domain}/p"
            for domain in state.authority.records
            if state.authority.is_master_of_record(root.name, domain)
            and (record := DomainRollout(domain, domain, "policies/p").key_in(domain).read(state))
            and record.state == ROLLOUT_STATE_RUNNING
        }


def mock_replica(root: MemoryController) -> Mock:
    return Mock(state=root.state, config=Mock(controller=Mock(id=root.name, domain=ROOT)))


def hand_back_and_take_over(action: str) -> Steps:
    """Returns steps in which the root regains a zone where it ran `action` earlier."""
    return [("take over", "a"), (action, "a"), ("take over", "a"), ("take over", "a")]


@given(generate_steps("rotate", "rotate root", "report", "restore"))
@example([("rotate", "a"), ("rotate root", "a"), ("report", "b"), ("restore", "a")])
def test_rotation_queues_every_child_whose_inputs_changed(steps: Steps) -> None:
    root = root_controller()
    state, reconciler = root.state, RotationReconciler(mock_replica(root), None, Mock())

    def read_inputs(child: str) -> object:
        records = [trust.record for trust in trust_on_path(state, child)]
        return records, report_key(child).read(state), RecoveryStatus(state, root.identity).is_recovery_mode

    inputs = {}
    for applied in run_steps(root, steps):
        children = state.authority.list_children(ROOT)
        reconciler.on_commit(applied)
        for child in set(reconciler.queue.pop_due(math.inf)).intersection(children):
            inputs[child] = read_inputs(child)
        assert inputs == {child: read_inputs(child) for child in children}


@given(generate_steps("lifecycle"))
@example(hand_back_and_take_over("lifecycle"))
def test_maintenance_queues_every_expiring_node_under_its_authority(steps: Steps) -> None:
    root = root_controller()
    state, reconciler = root.state, MaintenanceExpiry(mock_replica(root))
    reconciler.enqueue_initial()
    tracked: dict[Key, object] = {}
    for applied in run_steps(root, steps):
        reconciler.on_commit(applied)
        tracked |= {key: key.read(state) for key in reconciler.queue.pop_due(math.inf)}
        # `reconcile` does not requeue the nodes of another master-of-record.
        tracked = {key: tracked[key] for key in tracked if reconciler.has_authority(key.domain)}
        assert tracked == {
            key: key.read(state)
            for key, _ in state.table.items()
            if key.aspect == LIFECYCLE and reconciler.has_authority(key.domain)
        }


@given(generate_steps("policy", "wait", "complete"))
@example(hand_back_and_take_over("wait"))
def test_prefetch_plans_every_rollout_with_waiting_nodes(steps: Steps) -> None:
    root = root_controller()
    state, links = root.state, Mock(desired_state_sender=Mock(withheld={}))
    prefetcher = prefetch.ReleasePrefetcher(mock_replica(root), links, Mock(downloads=0))
    for applied in run_steps(root, [("policy", "a"), *steps]):
        prefetcher.on_commit(applied)
        # The pass needs no event loop, because it only suspends between slices.
        list(prefetcher.run_pass().__await__())
        assert set(vars(prefetcher)["_plans"]) == {
            domain_rollout
            for domain in state.authority.records
            if state.authority.is_master_of_record(root.name, domain)
            for domain_rollout in domain_rollouts_in(state, domain)
            if (record := domain_rollout.key_in(domain).read(state)) and record.waves
        }
