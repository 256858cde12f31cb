"""Only the controller that manages a node's rollouts reassigns the node after a retag."""

import pytest

from souverix.v1 import domain_pb2
from tests.fleet.divergence import stop_stamping
from tests.fleet.fleet import Controller
from tests.fleet.sites import Daemon, Sites


def start_trial(sites: Sites) -> tuple[Controller, Daemon]:
    """Returns a zone, and its node n1. The node runs the policy for the tag `trial`, whose rollout is paused."""
    zone = sites.fleet.add_controller("zone")
    sites.ctl("create policy global/base --version sip=1.0 --yes")
    node = sites.add_node("n1", zone)
    sites.ctl("set node n1 --tag trial")
    sites.ctl("create policy zone/trial --node-tag trial --version sip=2.0 --soak-time 1s --yes")
    sites.wait_until(lambda: sites.get_state("zone/trial") == "COMPLETED")
    sites.ctl("rollout pause zone/trial --reason holidays")
    sites.wait(2)
    return zone, node


def test_a_retag_that_loses_a_conflict_leaves_the_node_in_its_policy(
    sites: Sites, monkeypatch: pytest.MonkeyPatch
) -> None:
    stop_stamping(monkeypatch)
    zone, node = start_trial(sites)
    sites.fleet.partition(zone)
    sites.wait(1)

    sites.ctl("set node n1 --tag none")
    sites.wait(1)
    at_root = sites.fleet.root.node("n1")
    assert at_root.effective_desired_state.desired_state.components["sip"].target_version == "1.0"
    assert "domains/zone/policies/trial" in at_root.assigned_revisions
    assert "tags have changed" in at_root.drift.delays[0].message

    zone.ctl("label node n1 shelf=2")
    sites.fleet.heal(zone)
    sites.wait(90)

    assert list(sites.fleet.root.node("n1").spec.tags) == ["trial"]
    assert node.versions == ["2.0"]


def test_a_new_manager_reassigns_a_node_that_its_predecessor_missed(
    sites: Sites, monkeypatch: pytest.MonkeyPatch
) -> None:
    zone, node = start_trial(sites)
    with monkeypatch.context() as patch:
        patch.setattr("controller.fleet.dispatch.tracking.reassign_if_retagged", lambda _: False)
        sites.ctl("set node n1 --tag none")
        sites.wait(10)
    assert "domains/zone/policies/trial" in zone.node("n1").assigned_revisions

    sites.fleet.root.api.TransferAuthority(
        domain_pb2.TransferAuthorityRequest(domain="zone", to_controller=sites.fleet.root.id, reason="repairs")
    )

    sites.wait_until(lambda: node.version == "1.0", timeout_s=60)
    assert "domains/zone/policies/trial" not in zone.node("n1").assigned_revisions
