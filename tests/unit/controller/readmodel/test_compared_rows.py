"""Tests that equivalent nodes share one drift comparison, also under an enforced supply policy."""

from unittest.mock import patch

from hypothesis import given
from hypothesis import strategies as st

from controller.fleet.twin.node import find_node
from controller.readmodel import live_columns
from federation.events.aspects import EXISTENCE, PLACEMENT
from federation.writes.proposal import Proposal
from souverix.v1 import policy_pb2
from tests.support.builders.components import app
from tests.support.examples import examples
from tests.support.fakes.memory_controller import ROOT
from tests.unit.controller.readmodel.column_checks import Follower, check_totals, column_contents, summarize_uncached
from tests.unit.controller.readmodel.fleets import DOMAINS, controller_with_domains
from tests.unit.controller.readmodel.supply_fleets import SupplyFleet, enforce_supply_policy
from tools.lab.policies import write_policy


@examples(percent=15)
@given(seed=st.integers(0, 100_000))
def test_shared_comparisons_match_comparing_each_node(seed: int) -> None:
    fleet = SupplyFleet(seed, nodes=8)
    follower = Follower(fleet.controller)
    for _ in range(25):
        for _ in range(3):
            fleet.step()
        follower.follow()
        follower.settle()
        assert column_contents(follower.live.columns) == summarize_uncached(fleet.controller)
    check_totals(follower.live.columns)


def test_policy_edit_reads_one_of_the_equivalent_nodes_of_all_domains() -> None:
    def add_nodes(proposal: Proposal) -> None:
        for number, domain in enumerate(DOMAINS * 25):
            node, placement = f"nodes/n{number}", PLACEMENT.message(domain=domain, epoch=1)
            proposal.write(domain, node, EXISTENCE, EXISTENCE.message(exists=True), principal="a")
            proposal.write(domain, node, PLACEMENT, placement, principal="a")

    controller = controller_with_domains()
    controller.submit(add_nodes)
    enforce_supply_policy(controller)
    follower = Follower(controller)
    follower.settle()
    spec = policy_pb2.PolicySpec(components=app("2.0"), strategy={})
    controller.submit(lambda p: write_policy(p, ROOT, "base", spec, principal="user:a"))
    follower.follow()

    with patch.object(live_columns, "find_node", wraps=find_node) as read:
        follower.settle()

    assert read.call_count == 1
    assert column_contents(follower.live.columns) == summarize_uncached(controller)
