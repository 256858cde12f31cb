"""Tests that commits raise and resolve attention items for policies."""

from typing import Any

import pytest

from controller.features.attention.checks.policies import PolicyTracker
from controller.features.attention.state_check import CheckContext
from controller.fleet.attention.rules import AttentionLimits
from controller.fleet.revisions.decisions import draft_promotion
from controller.fleet.revisions.history import read_policy_history
from tests.support.fakes.memory_controller import ROOT, MemoryController
from tests.unit.controller.fleet.twin.drift_steps import ZONE, put_policy, stop_rollout, tree_with_node


@pytest.fixture
def tree() -> MemoryController:
    return tree_with_node()


def start_tracker(tree: MemoryController, own_domain: str = ROOT) -> tuple[PolicyTracker, CheckContext]:
    """Evaluates every policy once, as the attention feed does when it starts."""
    tracker = PolicyTracker(tree.state)
    context = CheckContext(tree.state, AttentionLimits(), own_domain, tree.now_ms, lambda _: 0)
    for source in tracker.all_sources(context):
        tracker.evaluate(context, source)
    return tracker, context


def items(tree: MemoryController, own_domain: str = ROOT) -> dict[str, str]:
    """Checks the policies that the last commit touched, and returns the next step by kind."""
    assert tree.last_applied is not None
    tracker, context = start_tracker(tree, own_domain)
    results = (tracker.evaluate(context, source) for source in tracker.affected_sources(tree.last_applied))
    return {condition.kind.name: condition.next_step for result in results for condition in result.conditions}


def edit(tree: MemoryController, domain: str = ROOT, policy: str = "base", **spec: Any) -> list[str]:
    tree.now_ms += 1000
    put_policy(tree, domain, policy, **spec)
    return sorted(items(tree))


def password(value: str) -> dict[str, str]:
    return {"password": f"souverix-secret:{value}"}


@pytest.mark.parametrize("domain", [ROOT, ZONE])
def test_an_aborted_policy_is_degraded_until_the_next_edit(tree: MemoryController, domain: str) -> None:
    assert edit(tree, target_version="2.0", strategy={}) == []
    stop_rollout(tree, abort=True, domain=domain)
    assert items(tree, domain) == {"policy-degraded": "souverixctl rollout status global/base"}
    edit(tree, target_version="2.1", strategy={})
    assert items(tree, domain) == {}


def test_a_revert_or_an_abort_can_restore_a_replaced_secret(tree: MemoryController) -> None:
    assert edit(tree, config=password("a")) == []
    assert edit(tree, config={}) == []
    assert edit(tree, config=password("a")) == []
    assert edit(tree, config=password("b")) == []
    assert edit(tree, config=password("a")) == ["secret-restored"]
    assert edit(tree, config=password("a"), target_version="2") == ["secret-restored"]
    assert edit(tree, config=password("c")) == []
    assert edit(tree, config=password("d"), strategy={}) == []
    stop_rollout(tree, abort=True)
    assert "secret-restored" in items(tree)


def test_a_zone_patch_is_obsolete_when_the_stable_version_catches_up(tree: MemoryController) -> None:
    edit(tree, target_version="1.0", tags=["sip"])
    assert edit(tree, ZONE, "fix", target_version="1.2") == []
    assert edit(tree, target_version="1.1", tags=["sip"]) == []
    assert edit(tree, policy="trial", target_version="1.3", tags=["trial"]) == []
    assert edit(tree, target_version="1.2", tags=["sip"], strategy={}) == []
    edit(tree, target_version="1.2", tags=["sip"])
    assert items(tree) == {"zone-patch-obsolete": f"souverixctl delete policy {ZONE}/fix"}


def test_a_zone_patch_ahead_of_a_rollout_is_obsolete_after_it(tree: MemoryController) -> None:
    edit(tree, target_version="1.2", strategy={})
    assert edit(tree, ZONE, "fix", target_version="1.2") == []
    rollout = read_policy_history(tree.state, ROOT, "base").revisions[0].rollout
    draft = draft_promotion(tree.state, rollout, tree.now_ms + 1000)
    assert draft is not None
    tree.submit(lambda proposal: proposal.write(*draft[0], draft[1], principal="user:test"))
    assert list(items(tree)) == ["zone-patch-obsolete"]


def test_deletion_is_not_proposed_for_a_downgrade_or_a_policy_with_other_values(tree: MemoryController) -> None:
    edit(tree, ZONE, "tuned", target_version="1.0", config={"port": 1})
    assert edit(tree, target_version="2.0") == []
    assert edit(tree, ZONE, "tuned", target_version="1.0") == []


def test_an_edit_rechecks_only_the_policy_and_zone_patches(tree: MemoryController) -> None:
    edit(tree, policy="other", target_version="1.0")
    edit(tree, ZONE, "tuned", config={"port": 1})
    edit(tree, ZONE, "fix", target_version="1.2")
    tracker, _ = start_tracker(tree)
    edit(tree, target_version="1.1")
    assert tree.last_applied is not None
    assert set(tracker.affected_sources(tree.last_applied)) == {f"{ROOT}/base", f"{ZONE}/fix"}
