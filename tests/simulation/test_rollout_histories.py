"""Rollout regression scenarios. Each test's docstring describes the bug or design flaw that it detects."""

from collections.abc import Callable
from typing import Any
from unittest.mock import patch

import pytest

from controller.features.rollouts.counts import NODE_STATES, count_nodes
from controller.features.rollouts.rollout import read_rollout_record
from controller.fleet.assignment.record import find_step_in_progress, read_assignment
from controller.fleet.revisions.history import PolicyHistory, read_policy_history
from controller.fleet.rollouts.domain_rollouts import DomainRollout
from controller.fleet.rollouts.jobs import MAX_TTL_MS
from federation.events.aspects import NODE_ASSIGNMENT
from federation.events.identifiers import Key
from federation.state.batch_applier import BatchApplier
from souverix.v1 import authority_pb2, domain_pb2, rollout_pb2
from tests.simulation.faults import Faults
from tests.simulation.fleet import TICK_MS, Fleet
from tests.simulation.rollouts.at_rest import AtRest
from tests.simulation.rollouts.harness import MAX_TICKS, Rollouts
from tests.simulation.rollouts.model import (
    APPLICATION,
    CANARY,
    CRASHES,
    FALLS_BACK,
    IRREVERSIBLE_REASON,
    MINUTE_MS,
    PILOT,
    REMOVED,
    ROOT,
    VERSION,
    Policy,
)
from tests.simulation.rollouts.nodes import Node
from tests.simulation.rollouts.postponements import Postponements
from tests.simulation.rollouts.users import CANARY_WAVE, PILOT_WAVE, Changes, strategy
from tests.simulation.world import World

#: The first two zones are their own master-of-record. The root is that of the third.
A, B, C = "d1", "d2", "d3"

SIP, TRIAL, DEFAULTS, RENAMED = (Policy(ROOT, name) for name in ("sip", "trial", "defaults", "voice"))
SITE = Policy(C, "site")


class RolloutScenario(Rollouts):
    """A root and three zones with one node each, of which `a` is the canary. Drift correction is on."""

    def __init__(self) -> None:
        super().__init__(fleet := Fleet(World(0), parents=[0, 0, 0, 0]))
        for child in fleet.children:
            child.first_master = fleet.root.name if child.domain == C else child.name
            child.first_strategy, child.skew_ms = domain_pb2.CONFLICT_STRATEGY_LAST_WRITE_WINS, 0
            child.autonomy.can_operate_isolated = True
        fleet.start()
        Faults(fleet).heal()
        self.settle()
        self.users.correct_drift()
        self.a, self.b, self.c = self.users.add_node(A, CANARY), self.users.add_node(B), self.users.add_node(C)
        self.settle()

    def roll_out(self, policy: Policy, changes: Changes, **settings: Any) -> None:
        """Edits a policy, and waits until the fleet is at rest."""
        self.users.edit(policy, changes, **settings)
        self.settle()

    def borrow_canaries(self, *policies: Policy) -> None:
        """Gives policies an empty first wave without a filter, which borrows the first available node."""
        for policy in policies:
            self.users.strategies[policy.name] = strategy(rollout_pb2.RolloutWave(percent=1))
            if policy in self.edits:
                self.roll_out(policy, {}, staged=True)

    def control(self, policy: Policy, action: str) -> None:
        """Runs a `rollout` command, and waits until the fleet is at rest."""
        self.users.control(policy, action)
        self.settle()

    def run_until(self, condition: Callable[[], object]) -> None:
        """Runs the fleet until the moment at which a condition becomes true."""
        world = self.fleet.world
        for _ in range(MAX_TICKS):
            self.fleet.tick()
            for _ in range(TICK_MS):
                world.run_until(world.now_ms + 1)
                if condition():
                    return
        pytest.fail("the condition never became true")

    def reconnect(self) -> None:
        """Ends all partitions, and checks the fleet at rest."""
        self.heal()
        AtRest(self).check()

    def history(self, policy: Policy) -> PolicyHistory:
        """Returns a policy's history at the root."""
        return read_policy_history(self.replica().state, *policy)

    def running(self, key: str = VERSION, component: str = "sip") -> list[int | None]:
        """Returns one value of each node."""
        return [node.components[component].values.get(key) for node in self.nodes.values()]


def restarts(node: Node, key: str = VERSION) -> list[int | None]:
    """Returns one value of each of a node's restarts."""
    return [values.get(key) for _, values in node.restarts]


@pytest.fixture
def story() -> RolloutScenario:
    scenario = RolloutScenario()
    scenario.roll_out(SIP, {"sip.version": 1, "sip.password": 2})
    assert scenario.running() == [1, 1, 1]
    return scenario


def test_bad_version_exposed_by_deleting_a_trial_policy_stops_at_the_canary(story: RolloutScenario) -> None:
    """A revision that changes no node is stable at once."""
    story.roll_out(TRIAL, {"sip.version": 1}, priority=1)
    story.users.delete(TRIAL)
    story.roll_out(SIP, {"sip.version": CRASHES})
    assert story.running() == [CRASHES, 1, 1]
    assert any(history.stable is not history.latest for history in map(story.history, (SIP, TRIAL)))


def test_shadowed_revision_waits_for_its_wave(story: RolloutScenario) -> None:
    """A step that changes nothing never needs a wave."""
    story.users.override(story.b, {"sip.version": 3})
    story.roll_out(SIP, {"sip.version": CRASHES})
    story.users.override(story.b, {"sip.version": None})
    story.settle()
    assert story.running() == [CRASHES, 1, 1]


def test_an_unavailable_canary_wave_gains_only_one_node(story: RolloutScenario) -> None:
    """The canary percentage widens until it includes an available node."""
    story.users.strategies[TRIAL.name] = strategy(rollout_pb2.RolloutWave(percent=1), budget=3)
    story.partition(A)
    story.partition(B)
    story.roll_out(TRIAL, {"sip.version": CRASHES})
    story.reconnect()
    assert story.running() == [1, 1, CRASHES]
    assert [count_nodes([wave], *NODE_STATES) for wave in AtRest(story).statuses[TRIAL.name].waves] == [1, 2]


def test_two_policies_with_a_bad_value_each_can_both_be_fixed(story: RolloutScenario) -> None:
    """A failed step restores the previous pin."""
    story.borrow_canaries(SIP, TRIAL)
    story.roll_out(SIP, {"sip.password": FALLS_BACK}, staged=False)
    story.roll_out(TRIAL, {"sip.port": FALLS_BACK}, staged=False)
    story.users.edit(SIP, {"sip.password": 3}, staged=True)
    story.roll_out(TRIAL, {"sip.port": 4}, staged=True)
    assert (story.running("password"), story.running("port")) == ([3, 3, 3], [4, 4, 4])
    AtRest(story).check_finished()


def test_a_broken_node_with_the_only_slot_is_repaired_before_its_wave(story: RolloutScenario) -> None:
    """A node that is down waits for its wave."""
    story.borrow_canaries(SIP)
    story.a.set_online(False)
    story.roll_out(SIP, {"sip.version": CRASHES})
    assert sorted(story.running()[1:], key=str) == [1, CRASHES]
    story.a.set_online(True)
    story.settle()
    story.roll_out(SIP, {"sip.version": 2})
    assert story.running() == [2, 2, 2]


def test_a_concurrent_edit_that_repeats_earlier_content_becomes_stable(story: RolloutScenario) -> None:
    """The revision ID is a hash of parent and content."""
    story.roll_out(SITE, {"db.version": 1})
    story.partition(C)
    story.roll_out(SITE, {"db.version": 2}, staged=False)
    story.roll_out(SITE, {"db.version": 3})
    story.roll_out(SITE, {"db.version": 2}, staged=False, at=C)
    story.reconnect()
    history = story.history(SITE)
    assert len({revision.id for revision in history.revisions}) == 4
    assert history.stable is history.current
    assert story.running(component="db") == [0, 0, 2]


def test_removing_the_strategy_does_not_unstage_a_concurrent_edit(story: RolloutScenario) -> None:
    """Removing the strategy applies immediately."""
    story.users.add_node(C, CANARY)
    story.roll_out(SITE, {"db.version": 1})
    story.partition(C)
    story.roll_out(SITE, {}, staged=False)
    story.roll_out(SITE, {"db.version": CRASHES}, at=C)
    story.reconnect()
    assert story.running(component="db") == [0, 0, 1, CRASHES]


def test_removing_the_strategy_does_not_unstage_a_concurrent_deletion(story: RolloutScenario) -> None:
    """A deleted policy takes its strategy from the edit that lost against the deletion."""
    story.users.add_node(C, CANARY)
    story.roll_out(SITE, {"sip.version": 2})
    story.partition(C)
    story.roll_out(SITE, {}, staged=False, at=C)
    story.users.delete(SITE)
    story.settle()
    story.reconnect()
    assert story.history(SITE).strategy == story.users.strategies[SITE.name]
    assert story.running() == [1, 1, 1, 1]


def test_an_abort_that_races_with_the_promotion_is_only_a_pause(story: RolloutScenario) -> None:
    """An abort is always final."""
    story.users.strategies[TRIAL.name] = strategy(budget=3, on_failure="abort")
    story.roll_out(TRIAL, {"sip.port": 1})
    story.users.retag(story.b, "old")
    story.roll_out(DEFAULTS, {"sip.port": FALLS_BACK}, tag="old", staged=False)
    story.users.edit(TRIAL, {"sip.version": 2, "sip.port": None})
    story.run_until(lambda: story.b.update)
    story.partition(B)
    story.settle()
    in_zone = read_policy_history(story.replica(B).state, *TRIAL, B)
    assert in_zone.target is not in_zone.current
    story.reconnect()
    assert story.running() == [2, 1, 2]
    assert AtRest(story).statuses[TRIAL.name].state == rollout_pb2.ROLLOUT_STATE_PAUSED


def test_an_unrelated_pause_does_not_block_a_deletion(story: RolloutScenario) -> None:
    """A node waits for other policies before it leaves a deleted one."""
    story.roll_out(TRIAL, {"sip.version": 2})
    story.users.edit(SIP, {"sip.password": 3})
    story.control(SIP, "pause")
    story.users.delete(TRIAL)
    story.settle()
    assert story.running() == [1, 1, 1]


def test_an_unstaged_rename_that_awaits_approval_keeps_the_password(story: RolloutScenario) -> None:
    """A node waits for other policies before it leaves a deleted one, and `apply` prunes at once."""
    story.roll_out(DEFAULTS, {"sip.version": 1, "sip.password": 1})
    story.roll_out(SIP, {}, staged=False)
    story.users.require_approval(ROOT)
    story.users.rename(SIP, RENAMED)
    story.settle()
    story.users.prune()
    story.control(SIP, "approve")
    assert story.running("password") == [2, 2, 2]


def test_renamed_policy_is_pruned_only_after_all_nodes_have_the_new_policy(story: RolloutScenario) -> None:
    """`apply` prunes as soon as the new policy is stable."""
    story.roll_out(DEFAULTS, {"sip.version": 1, "sip.password": 1})
    story.b.set_online(False)
    story.users.rename(SIP, RENAMED)
    story.roll_out(RENAMED, {"sip.version": 2})
    story.users.prune()
    story.settle()
    assert story.history(RENAMED).stable is story.history(RENAMED).latest
    assert story.history(SIP).spec is not None

    story.b.set_online(True)
    story.settle()
    story.users.prune()
    AtRest(story).check_finished()
    assert restarts(story.b, "password") == [2, 2]


def test_node_that_joins_during_a_pause_and_a_rename_gets_the_stable_revision(story: RolloutScenario) -> None:
    """New nodes wait for paused or unfinished policies."""
    story.control(SIP, "pause")
    story.partition(A)
    story.users.rename(SIP, RENAMED)
    story.control(RENAMED, "pause")
    node = story.users.add_node(B)
    story.settle()
    assert node.restarts == [("sip", {"version": 1, "password": 2})]


def test_any_policy_can_lower_a_version(story: RolloutScenario) -> None:
    """Only the policy that supplied a version may lower it."""
    story.borrow_canaries(SIP, TRIAL, SITE)
    story.users.retag(story.b, "trial")
    story.roll_out(TRIAL, {"sip.version": 3}, tag="trial")
    story.roll_out(SITE, {"sip.version": 4})
    assert story.running() == [1, 3, 4]
    story.users.retag(story.b)
    story.settle()
    assert story.running() == [1, 1, 4]
    story.roll_out(SIP, {}, enforced=True)
    assert story.running() == [1, 1, 1]


def test_blocked_downgrade_does_not_block_another_component(story: RolloutScenario) -> None:
    """A guarded component holds back those that change with it."""
    story.users.publish_irreversible_releases()
    story.settle()
    story.roll_out(SIP, {"sip.version": IRREVERSIBLE_REASON})
    story.borrow_canaries(SIP)
    story.roll_out(SIP, {"sip.version": 1, "db.version": 2})
    story.users.override(story.b, {"db.version": 3})
    story.settle()
    assert (story.running(), story.running(component="db")) == ([IRREVERSIBLE_REASON] * 3, [2, 3, 2])


def test_a_canary_with_a_guarded_component_does_not_pass_the_revision(story: RolloutScenario) -> None:
    """Any successful step is evidence."""
    story.users.publish_irreversible_releases()
    story.users.override(story.a, {"sip.version": IRREVERSIBLE_REASON})
    story.settle()
    story.users.override(story.a, {"sip.version": None})
    story.roll_out(SIP, {"sip.version": 2, "db.version": 2})
    assert (story.running(), story.running(component="db")) == ([IRREVERSIBLE_REASON, 1, 1], [2, 0, 0])


def test_an_edit_during_a_rollout_restarts_an_updated_node_once(story: RolloutScenario) -> None:
    """There are no pins: a node runs current in its wave, and otherwise stable."""
    story.users.edit(SIP, {"sip.version": 2})
    story.run_until(lambda: story.running().count(2) == 2)
    story.roll_out(SIP, {"sip.version": 3})
    assert sorted(map(restarts, (story.b, story.c)), key=len) == [[1, 3], [1, 2, 3]]


def test_nodes_leave_an_aborted_revision_although_the_fix_is_paused(story: RolloutScenario) -> None:
    """There is no rule 2."""
    story.roll_out(SIP, {"sip.version": CRASHES})
    story.users.control(SIP, "abort")
    story.users.edit(SIP, {"sip.version": 2})
    story.control(SIP, "pause")
    assert restarts(story.a) == [1, CRASHES, 1]


def test_new_tag_does_not_assign_a_paused_revision(story: RolloutScenario) -> None:
    """A retagged node keeps its pins."""
    story.roll_out(DEFAULTS, {"sip.version": 3})
    story.users.retag(story.b, "trial")
    story.roll_out(SIP, {}, tag="trial")
    story.borrow_canaries(SIP)
    story.roll_out(SIP, {"sip.version": CRASHES})
    story.users.retag(story.a, "trial")
    story.settle()
    assert (restarts(story.a), restarts(story.b)) == ([1, 3], [1, CRASHES])


def test_a_moved_node_does_not_return_to_an_older_revision(story: RolloutScenario) -> None:
    """A move does not wait for the destination."""
    story.roll_out(DEFAULTS, {"sip.version": 1}, staged=False)
    advance, destination = BatchApplier.advance, story.replica(B).state.controller

    def delay_root_events(progress: BatchApplier, stream: Any, *arguments: Any) -> None:
        if (progress.controller, stream.domain) != (destination, ROOT):
            advance(progress, stream, *arguments)

    with patch.object(BatchApplier, "advance", delay_root_events):
        story.users.edit(SIP, {"sip.version": 2}, staged=False)
        story.run_until(lambda: restarts(story.a) == [1, 2])
        story.users.move(story.a, B)
        story.advance(10)
    assert (story.a.domain, story.running()) == (B, [2, 1, 2])
    story.roll_out(SIP, {"sip.version": 3})
    assert restarts(story.a) == [1, 2, 3]


def test_updating_node_waits_for_its_wave_when_a_revert_affects_no_other_node(story: RolloutScenario) -> None:
    """A node's last report shows that a revert changes nothing, although the node is installing another version."""
    story.borrow_canaries(SIP)
    story.a.set_online(False)
    story.c.set_online(False)
    story.settle()
    with patch.object(story.b, "receive") as receive:
        story.users.edit(SIP, {"sip.version": 2})
        story.run_until(lambda: receive.called and receive.call_args.args[0].terms.attempt)
        story.users.edit(SIP, {"sip.version": 1})
        story.advance(8)
    AtRest(story).check()


def test_an_expired_job_stays_expired_when_the_clock_is_set_back(story: RolloutScenario) -> None:
    """The expiry promotes the job, so a retry starts it with all waves open."""
    for node in story.nodes.values():
        node.set_online(False)
    story.settle()
    story.users.create_job(ROOT, strategy(CANARY_WAVE, budget=3))
    story.settle()
    for skew_ms in (MAX_TTL_MS, 0):
        story.fleet.root.skew_ms = skew_ms
        story.settle()
    story.b.set_online(True)
    story.users.retry_job(job := story.users.jobs[0])
    assert AtRest(story).statuses[job].state == rollout_pb2.ROLLOUT_STATE_EXPIRED
    assert not story.b.commands.runs


def test_unresponsive_node_that_returns_healthy_waits_for_its_wave(story: RolloutScenario) -> None:
    """The engine starts a repair without checking that the node still needs one."""
    story.borrow_canaries(SIP)
    story.a.set_online(False)
    story.c.set_online(False)
    story.users.edit(SIP, {"sip.version": 2})
    story.run_until(lambda: story.b.update)
    story.b.set_online(False)
    story.settle()
    story.a.set_online(True)
    story.roll_out(SIP, {"sip.version": CRASHES})
    story.b.set_online(True)
    story.settle()
    assert story.running() == [CRASHES, 2, 1]


def test_rollout_over_its_reduced_budget_reports_why_it_is_waiting(story: RolloutScenario) -> None:
    """Zones ask for no slots while the budget is exceeded, so the root sees no shortage."""
    story.users.strategies[TRIAL.name] = strategy(budget=2, max_failures=3)
    story.roll_out(TRIAL, {"sip.version": CRASHES})
    story.users.set_budget(TRIAL, 1)
    assert "budget is exhausted by nodes that are down" in AtRest(story).statuses[TRIAL.name].reason


def test_a_zone_rolls_back_without_its_master_of_record(story: RolloutScenario) -> None:
    """Only a master-of-record follows steps and applies `onFailure`."""
    story.users.strategies[SIP.name] = strategy(on_failure="abort")
    story.a.set_online(False)
    story.b.set_online(False)
    story.settle()
    story.users.edit(SIP, {"sip.version": CRASHES}, staged=True)
    story.run_until(lambda: story.c.update)
    story.partition(C)
    story.settle()
    assert restarts(story.c) == [1, CRASHES, 1]
    story.reconnect()
    status = AtRest(story).statuses[SIP.name]
    assert (status.state, status.used) == (rollout_pb2.ROLLOUT_STATE_ABORTED, 0)
    assert restarts(story.c) == [1, CRASHES, 1]


@pytest.mark.parametrize(("version", "is_pinned"), [(1, True), (2, False)])
def test_zone_without_its_master_of_record_runs_only_steps_that_need_no_slot(
    story: RolloutScenario, version: int, is_pinned: bool
) -> None:
    """Only a master-of-record takes steps, and it spends slots on nodes that it cannot reach."""
    story.users.strategies[TRIAL.name] = strategy()
    story.partition(C)
    story.settle()
    story.roll_out(TRIAL, {"sip.version": version}, priority=1)
    story.exchange_bundles()
    story.settle()
    write = story.replica(C).state.winner(Key(C, story.c.subject, NODE_ASSIGNMENT))
    assert write is not None
    assert (TRIAL.name in write.body().pins, write.unconfirmed) == (is_pinned, is_pinned)
    assert story.running() == [version, version, 1]
    story.reconnect()
    AtRest(story).check_finished()


def test_a_canary_does_not_soak_on_a_report_from_before_a_partition(story: RolloutScenario) -> None:
    """A master-of-record follows nodes that it cannot see."""
    story.users.strategies[SITE.name] = strategy()
    story.users.strategies[SITE.name].soak_time.FromSeconds(5)
    story.users.edit(SITE, {"sip.version": 2})
    root = story.replica().state
    story.run_until(
        lambda: count_nodes(read_rollout_record(root, DomainRollout(C, C, SITE.subject), C).waves, "soaking")
    )
    story.partition(C)
    story.settle()
    assert story.history(SITE).stable is None
    story.reconnect()
    AtRest(story).check_finished()


def test_a_requirement_in_a_zone_affects_neither_an_upstream_rollout_nor_its_rollback(story: RolloutScenario) -> None:
    story.users.require_approval(B)
    story.roll_out(SIP, {"sip.version": 2})
    story.roll_out(SIP, {"sip.version": CRASHES})
    story.control(SIP, "abort")
    assert story.running() == [2, 2, 2]
    record = read_rollout_record(story.replica().state, DomainRollout(ROOT, ROOT, SIP.subject), ROOT)
    assert (record.silent_domains, count_nodes(record.waves, "deferred")) == (0, 0)
    AtRest(story).check()


def test_repair_by_another_policy_redelivers_the_rolled_back_components(story: RolloutScenario) -> None:
    """Only the policy of a failed step delivers its other components again."""
    story.roll_out(SIP, {"sip.version": 2, "db.version": CRASHES})
    assert story.running() == [1, 1, 1]
    story.roll_out(TRIAL, {"db.version": 1}, priority=1)
    assert not story.a.is_down
    assert story.a.components["sip"].values[VERSION] == 2


def test_a_stranded_component_waits_for_its_paused_rollout(story: RolloutScenario) -> None:
    """The new step for the components that rolled back with a failed one ignores pauses."""
    story.roll_out(SIP, {"sip.version": FALLS_BACK, "db.version": 2})
    story.roll_out(TRIAL, {"sip.version": 3}, priority=1)
    AtRest(story).check()
    assert (story.running(), story.running(component="db")) == ([3, 3, 3], [0, 0, 0])

    story.control(SIP, "resume")

    assert story.running(component="db")[0] == 2


def test_a_new_site_does_not_count_a_promoted_update_that_lacked_a_guarded_component(story: RolloutScenario) -> None:
    """Only a step records that it is partial, although nothing is left to test when it starts after a promotion."""
    story.users.publish_irreversible_releases()
    offline = story.users.add_node(B)
    story.settle()
    offline.set_online(False)
    story.roll_out(SIP, {"sip.version": IRREVERSIBLE_REASON})
    story.roll_out(SIP, {"sip.version": 1, "db.version": 2})
    story.control(SIP, "promote")
    assert (story.running(), story.running(component="db")) == ([*[IRREVERSIBLE_REASON] * 3, 1], [2, 2, 2, 0])

    story.users.set_sync_mode(B, authority_pb2.SYNC_MODE_MANUAL)
    story.settle()

    record = read_rollout_record(story.replica(B).state, DomainRollout(B, ROOT, SIP.subject), B)
    assert (count_nodes(record.waves, "succeeded"), count_nodes(record.waves, "blocked")) == (0, 1)
    assert not record.is_stable


def add_pilot(scenario: RolloutScenario) -> Node:
    """Adds a second wave to `SIP`, and returns its only node, which is in the canary's zone."""
    scenario.users.strategies[SIP.name] = strategy(CANARY_WAVE, PILOT_WAVE, budget=3)
    scenario.users.edit(SIP, {}, staged=True)
    pilot = scenario.users.add_node(A, PILOT)
    AtRest(scenario).check()
    return pilot


def test_a_pilot_that_returns_to_a_closed_window_holds_the_promotion(story: RolloutScenario) -> None:
    """Only the latest open wave can be held by waiting nodes."""
    pilot = add_pilot(story)
    story.users.set_node_window(pilot, 20)
    for zone in (B, C):
        story.users.set_window(zone, 10)
    pilot.set_online(False)
    story.settle()
    story.roll_out(SIP, {"sip.version": 2})
    pilot.set_online(True)
    story.settle()

    story.fleet.world.idle_ms += 10 * MINUTE_MS
    status = AtRest(story).statuses[SIP.name]

    assert story.running() == [2, 2, 2, 1]
    assert status.stable_revision != status.target_revision
    assert f"wave 2: 1 node waiting, such as {pilot.name} until" in status.reason
    story.outlast_restrictions()
    AtRest(story).check_finished()


def test_a_pilot_that_awaits_its_rollback_holds_the_wave_of_the_next_revision(story: RolloutScenario) -> None:
    """A node that is due for a rollback is not waiting, although the next revision changes it."""
    pilot = add_pilot(story)
    story.users.edit(SIP, {"sip.version": 2})
    story.run_until(lambda: pilot.update)
    story.control(SIP, "pause")
    story.users.set_node_window(pilot, 10)
    story.settle()
    story.control(SIP, "abort")
    assert story.running() == [1, 1, 1, 2]

    story.roll_out(SIP, {"sip.version": 3})

    assert story.running() == [3, 1, 1, 2]
    story.outlast_restrictions()
    AtRest(story).check_finished()


def test_a_rollout_that_skips_its_waves_does_not_advise_skipping_them(story: RolloutScenario) -> None:
    """The advice for a waiting wave does not depend on the revision."""
    first_revision = AtRest(story).statuses[SIP.name].revision
    story.roll_out(SIP, {"sip.version": 2})
    story.users.freeze(ROOT, 10)
    story.settle()

    story.users.control(SIP, "undo", skip_waves=True, revision=first_revision)

    reason = AtRest(story).statuses[SIP.name].reason
    assert "is frozen" in reason
    assert "rollout promote" not in reason


def test_a_removal_waits_for_its_canary_and_is_undone_by_an_abort(story: RolloutScenario) -> None:
    """A removal has no version, so it needs no step."""
    story.roll_out(SIP, {f"{APPLICATION}.version": 1})
    story.users.freeze(B, 10)
    story.users.freeze(C, 10)
    AtRest(story).check()

    story.roll_out(SIP, {f"{APPLICATION}.version": REMOVED})
    assert story.running(component=APPLICATION) == [REMOVED, 1, 1]

    story.control(SIP, "abort")
    story.outlast_restrictions()
    assert story.running(component=APPLICATION) == [1, 1, 1]


def test_a_freeze_that_overtakes_a_step_does_not_fail_the_release(
    story: RolloutScenario, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A step times out although the controller itself withholds its spec."""
    monkeypatch.setattr("tests.simulation.event_loop.REACTION_MS", (100, 100))  # Longer than the freeze's commit.
    story.users.strategies[SIP.name] = strategy(CANARY_WAVE, on_failure="abort")
    story.users.edit(SIP, {"sip.version": 2}, staged=True)
    zone = story.replica(A).state
    story.run_until(lambda: find_step_in_progress(read_assignment(zone, A, story.a.subject)))

    story.users.freeze(A, 10)

    status = AtRest(story).statuses[SIP.name]
    assert story.running() == [1, 1, 1]
    assert (status.state, status.used) == (rollout_pb2.ROLLOUT_STATE_RUNNING, 0)
    story.outlast_restrictions()
    AtRest(story).check_finished()


@pytest.mark.parametrize(
    ("change", "restriction", "loses_link"),
    [
        ("step", "quarantine", False),
        ("step", "closing window", True),
        ("edit", "pause", False),
        ("override", "maintenance", False),
        ("job", "freeze", False),
        ("restart", "closing window", False),
        ("restart", "announced freeze", True),
    ],
)
def test_a_postponed_change_obeys_a_later_restriction(change: str, restriction: str, loses_link: bool) -> None:
    """Only a change that has yet to be sent asks the gate."""
    scenario = RolloutScenario()
    Postponements(scenario, C).run(change, restriction, loses_link=loses_link)
    AtRest(scenario).check()
