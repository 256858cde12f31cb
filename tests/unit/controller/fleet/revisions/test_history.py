"""Revisions keep one order at all controllers, and their decisions merge without losing a decision."""

from typing import Any

import pytest

from controller.fleet.revisions import decisions
from controller.fleet.revisions.decisions import RolloutId
from controller.fleet.revisions.edits import EARLIER_REVISIONS, MAX_REVISIONS
from controller.fleet.revisions.history import read_policy_history, read_revision
from federation.errors import NotFound, WrongState
from federation.writes.lost_changes import write_deletion_conflicts
from federation.writes.proposal import Proposal
from souverix.v1 import domain_pb2, policy_pb2
from tests.support.builders.components import app, declared_app
from tests.unit.controller.fleet.revisions.policy_editor import OWNER, PolicyEditor
from tools.lab.policies import write_policy

LAST_WRITE_WINS = domain_pb2.CONFLICT_STRATEGY_LAST_WRITE_WINS
MASTER_WINS = domain_pb2.CONFLICT_STRATEGY_MASTER_WINS


@pytest.mark.parametrize(
    "fields",
    [{"tags": ["x"]}, {"priority": 1}, {"enforced": True}, {"strategy": None}, {"strategy": {"needs_approval": True}}],
)
def test_changing_the_snapshot_creates_a_revision(owner: PolicyEditor, fields: dict[str, Any]) -> None:
    first = owner.write("1")
    assert [owner.write("1", **fields), first] == owner.order


def test_other_fields_apply_immediately_and_do_not_restart_an_aborted_rollout(owner: PolicyEditor) -> None:
    stable, aborted = owner.release("1"), owner.write("2")
    owner.control("ABORT")
    assert owner.write("2", strategy={"max_unavailable": 7}, constraints={"min_battery_pct": 9}) == aborted
    history = owner.history
    assert owner.ids("current", "target") == [aborted, stable]
    assert history.strategy.max_unavailable == 7
    spec = history.get_effective_spec(history.revisions[1])
    assert (declared_app(spec).target_version, spec.constraints.min_battery_pct) == ("1", 9)


def test_deletion_is_staged_and_recreation_continues_the_history(owner: PolicyEditor) -> None:
    stable, deletion = owner.release("1"), owner.write(None)
    assert owner.history.spec is None
    assert owner.ids("target", "stable") == [deletion, stable]
    assert owner.write("1").startswith("3-")


@pytest.mark.parametrize("strategy", [LAST_WRITE_WINS, MASTER_WINS])
def test_the_latest_revision_follows_the_conflict_winner(
    owner: PolicyEditor, root: PolicyEditor, strategy: Any
) -> None:
    owner.controller.set_strategy(OWNER, strategy)
    base = owner.release("1")
    owner.sync(root)
    of_owner = [owner.write("2"), owner.write("3")][::-1]
    of_root = [root.write("2")]
    owner.sync(root)
    won, lost = (of_root, of_owner) if strategy == LAST_WRITE_WINS else (of_owner, of_root)
    assert owner.order == root.order == [*won, *lost, base]
    assert [owner.write("4"), *won, *lost, base] == owner.order
    assert [revision.id for revision in owner.history.revisions if revision.is_loser] == lost


def test_a_losing_removal_of_the_strategy_reaches_no_further_node(owner: PolicyEditor, root: PolicyEditor) -> None:
    owner.controller.set_strategy(OWNER, MASTER_WINS)
    base = owner.release("1")
    owner.sync(root)
    winner = owner.write("2")
    root.write("3", strategy=None)
    owner.sync(root)
    assert owner.ids("current", "stable", "baseline") == [winner, base, ""]


def test_nodes_keep_a_losing_edit_that_they_already_run(owner: PolicyEditor, root: PolicyEditor) -> None:
    owner.controller.set_strategy(OWNER, LAST_WRITE_WINS)
    owner.release("1")
    owner.sync(root)
    loser, winner = owner.write("2", strategy=None), root.write("3")
    owner.sync(root)
    assert owner.ids("current", "baseline") == [winner, loser]


def test_an_edit_that_wins_against_a_deletion_is_the_latest_revision(owner: PolicyEditor, root: PolicyEditor) -> None:
    owner.controller.set_strategy(OWNER, LAST_WRITE_WINS)
    base = owner.release("1")
    owner.sync(root)
    deletion, edit = owner.write(None), root.write("2")
    owner.sync(root)
    assert owner.order == [deletion, edit, base]
    owner.controller.now_ms += 2000
    owner.controller.submit(write_deletion_conflicts)
    assert owner.order == [edit, deletion, base]


def test_a_winning_edit_of_the_strategy_keeps_its_revision_first(owner: PolicyEditor, root: PolicyEditor) -> None:
    owner.controller.set_strategy(OWNER, LAST_WRITE_WINS)
    base = owner.release("1")
    owner.sync(root)
    loser = owner.write("2")
    root.write("1", strategy={"max_unavailable": 3})
    owner.sync(root)
    assert owner.order == [base, loser]


def test_a_resume_does_not_lift_a_concurrent_pause(owner: PolicyEditor, root: PolicyEditor) -> None:
    revision = owner.write("1")
    owner.sync(root)
    root.control("PAUSE")
    owner.control("PAUSE")
    owner.control("RESUME")
    owner.sync(root)
    assert owner.is_paused(revision)
    owner.control("RESUME")
    assert not owner.is_paused(revision)


def test_a_resumed_failure_does_not_pause_again(owner: PolicyEditor, zone: PolicyEditor) -> None:
    revision = owner.write("1")
    owner.sync(zone)
    zone.fail(revision, abort=False)
    assert zone.is_paused(revision)
    owner.sync(zone)
    assert owner.mark(decisions.draft_adoption, revision, OWNER)
    assert owner.is_paused(revision)
    owner.control("RESUME")
    owner.sync(zone)
    assert not owner.mark(decisions.draft_adoption, revision, OWNER)
    assert not zone.fail(revision, abort=False)
    assert not zone.is_paused(revision)
    assert zone.fail(revision, abort=False, cause="another failure")


def test_a_zone_cannot_forge_or_flood_the_stops_of_the_owner(owner: PolicyEditor, zone: PolicyEditor) -> None:
    revision = owner.write("1")
    owner.sync(zone)
    key = RolloutId(OWNER, "p", revision).key_in("zone")
    forged = [{"id": n, "domain": OWNER, "principal": "user:admin", "reason": "x" * 5000} for n in range(3)]
    zone.controller.submit(lambda p: p.write(*key, key.aspect.message(stops=forged), principal="c"))
    owner.sync(zone)
    owner.mark(decisions.draft_adoption, revision, OWNER)
    [stop] = owner.history.revisions[0].decisions.stops
    assert (stop.domain, stop.principal) == ("zone", "controller:zone-control")
    assert len(stop.reason) == decisions.MAX_REASON_LENGTH


def test_a_resume_never_lifts_an_abort(owner: PolicyEditor, zone: PolicyEditor) -> None:
    stable, bad = owner.release("1"), owner.write("2")
    owner.sync(zone)
    zone.fail(bad, abort=True)
    owner.sync(zone)
    owner.control("RESUME")  # The owner has not adopted the abort yet.
    assert owner.ids("target") == [stable]
    with pytest.raises(WrongState, match="rollout retry region/p"):
        owner.control("RESUME")
    assert [owner.control("RETRY")] == owner.ids("target")
    assert owner.history.revisions[0].is_retry


def test_an_abort_that_races_with_the_promotion_is_a_pause(owner: PolicyEditor, zone: PolicyEditor) -> None:
    revision = owner.write("1")
    owner.sync(zone)
    zone.fail(revision, abort=True)
    owner.promote(revision)
    owner.sync(zone)
    assert (zone.ids("target"), zone.is_paused(revision)) == ([revision], True)
    owner.control("RESUME")
    owner.sync(zone)
    assert not zone.is_paused(revision)


@pytest.mark.parametrize(("action", "problem"), [("ABORT", "was aborted"), ("PROMOTE", "already skips its waves")])
def test_an_aborted_or_promoted_revision_cannot_be_promoted(owner: PolicyEditor, action: str, problem: str) -> None:
    owner.release("1")
    owner.write("2")
    owner.control(action)
    with pytest.raises(WrongState, match=problem):
        owner.control("PROMOTE")


def test_undo_skips_aborted_revisions_and_keeps_the_strategy(owner: PolicyEditor) -> None:
    good = owner.release("1")
    owner.write("2")
    owner.control("ABORT")
    owner.write("3", tags=["x"], strategy={"max_unavailable": 3})
    owner.control("UNDO", skip_waves=True)
    assert owner.history.spec == policy_pb2.PolicySpec(components=app("1"), strategy={"max_unavailable": 3})
    undo = owner.history.revisions[0]
    assert (undo.record.cause, undo.skips_waves, undo.is_stable) == (f"undo to {good}, skipping waves", True, False)


def test_an_action_without_effect_is_an_error(owner: PolicyEditor) -> None:
    with pytest.raises(NotFound):
        owner.control("PAUSE")
    owner.write("1", strategy=None)
    for action in ("ABORT", "RESUME", "RETRY"):
        with pytest.raises(WrongState, match="has no strategy"):
            owner.control(action)
    with pytest.raises(WrongState, match="no earlier revision"):
        owner.control("UNDO")
    with pytest.raises(NotFound, match="rollout history"):
        owner.control("UNDO", revision="9-12345678")


def test_pruning_keeps_the_baseline_and_recent_revisions(owner: PolicyEditor) -> None:
    baseline = owner.write("0", strategy=None)
    released = [owner.release(f"2.{minor}") for minor in range(15)]
    latest = owner.write("3")
    assert owner.order == [latest, *released[::-1][: 1 + EARLIER_REVISIONS], baseline]
    assert read_revision(owner.controller.state, owner.history, released[0]) is not None


def test_a_history_that_never_becomes_stable_is_bounded(owner: PolicyEditor) -> None:
    stable = owner.release("1")
    for minor in range(MAX_REVISIONS + 5):
        owner.write(f"2.{minor}")
    assert owner.order[MAX_REVISIONS + 1 :] == [stable]


def test_a_history_is_cached_until_a_committed_change(owner: PolicyEditor) -> None:
    owner.write("1")
    cached = owner.history

    def draft_and_revert(proposal: Proposal) -> None:
        mark = proposal.mark()
        write_policy(proposal, OWNER, "p", None, principal="user:a")
        assert read_policy_history(proposal, OWNER, "p").spec is None
        proposal.revert(mark)
        write_policy(proposal, OWNER, "other", policy_pb2.PolicySpec(), principal="user:a")

    owner.controller.submit(draft_and_revert)
    assert owner.history is cached
