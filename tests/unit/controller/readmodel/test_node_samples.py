"""Tests that checking a write against sampled nodes gives the same answer as reading every node."""

from collections.abc import Iterable
from typing import Any
from unittest.mock import patch

import pytest
from hypothesis import given
from hypothesis import strategies as st

from controller.errors.exceptions import NodeIndexBehind
from controller.fleet.desired.effective import get_policies_on_path, select_node_policies
from controller.fleet.revisions.history import histories_on_path
from controller.fleet.supply.release_index import VersionClaim
from controller.fleet.twin.domain import nodes_in
from controller.readmodel import node_samples
from controller.readmodel.node_samples import sample_policy_nodes
from controller.rpc.admission import content_use
from federation.events.aspects import EXISTENCE, NODE_ASSIGNMENT, PLACEMENT
from federation.events.identifiers import Aspect
from federation.state.state import FederationState
from federation.writes.proposal import Proposal
from souverix.v1 import policy_pb2
from tests.support.builders.components import app
from tests.support.examples import examples
from tests.support.fakes.memory_controller import ROOT, MemoryController
from tests.unit.controller.readmodel.column_checks import Follower
from tests.unit.controller.readmodel.fleets import DOMAINS, VERSIONS, RandomFleet, controller_with_domains
from tools.lab.policies import write_policy


class AssignedFleet(RandomFleet):
    """Writes assignments instead of link states."""

    def _link(self) -> tuple[Aspect, Any]:
        record = NODE_ASSIGNMENT.message()
        for history in histories_on_path(self.state, "edge-a1"):
            if history.revisions:
                old, new = self.rng.choices(history.revisions, k=2)
                record.pins[history.name] = new.id
                record.steps.add(source=history.name, revision=new.id, previous_revision=old.id)
        return NODE_ASSIGNMENT, record


def put_policy(controller: MemoryController, **fields: Any) -> None:
    spec = policy_pb2.PolicySpec(**fields)
    controller.submit(lambda p: write_policy(p, ROOT, "fleet", spec, principal="user:a"))


def find_governed(state: FederationState, nodes: Iterable[tuple[str, str]]) -> set[str]:
    return {
        policy.name
        for domain, subject in nodes
        for policy in select_node_policies(state, domain, subject, get_policies_on_path(state, domain))
    }


def check_samples(follower: Follower, domain: str) -> None:
    state, live = follower.state, follower.live
    all_nodes = [(domain, node.subject) for node in nodes_in(state, domain)]
    governed = find_governed(state, all_nodes)
    for policy in get_policies_on_path(state, domain):
        sampled = find_governed(state, sample_policy_nodes(policy, {domain}, state, live))
        assert (policy.name in sampled) == (policy.name in governed)
    for version in (*VERSIONS[1:], "7", "8", "9"):
        release = VersionClaim(domain, "app", version, "")
        with patch.object(content_use, "sample_nodes", lambda *_, **__: all_nodes):
            expected = content_use.find_release_use(state, live, release)
        assert bool(content_use.find_release_use(state, live, release)) == bool(expected)


@examples(percent=15)
@given(seed=st.integers(0, 100_000))
def test_samples_match_reading_every_node_even_if_the_index_is_behind(seed: int) -> None:
    fleet = AssignedFleet(seed, nodes=6, domains=DOMAINS[2:])
    for version in "789":
        put_policy(fleet.controller, components=app(version), strategy={})
    follower = Follower(fleet.controller)
    for _ in range(12):
        for _ in range(5):
            fleet.step()
        follower.follow()
        if fleet.rng.random() < 0.6:
            follower.settle()
        if fleet.rng.random() < 0.3:
            follower.live.columns.mark_stale(follower.live.columns.column("present"))
        check_samples(follower, "edge-a1")


def test_sample_is_bounded_while_nodes_await_a_full_read(monkeypatch: pytest.MonkeyPatch) -> None:
    def write_nodes(proposal: Proposal) -> None:
        for number in range(20):
            node, placement = f"nodes/n{number}", PLACEMENT.message(domain="edge-a1", epoch=1)
            proposal.write("edge-a1", node, EXISTENCE, EXISTENCE.message(exists=True), principal="a")
            proposal.write("edge-a1", node, PLACEMENT, placement, principal="a")

    def count_sampled(domain: str) -> int:
        (policy,) = get_policies_on_path(follower.state, domain)
        return len([*sample_policy_nodes(policy, {domain}, follower.state, follower.live)])

    monkeypatch.setattr(node_samples, "MAX_UNINDEXED_NODES", 10)
    controller = controller_with_domains()
    put_policy(controller)
    follower = Follower(controller)
    for _ in ("initial load", "backlog"):
        controller.submit(write_nodes)
        follower.follow()
        with pytest.raises(NodeIndexBehind):
            count_sampled("edge-a1")
        assert count_sampled("edge-a2") == 0
        follower.settle()

    follower.live.columns.mark_stale(follower.live.columns.column("present"))
    assert count_sampled("edge-a1") == 1
