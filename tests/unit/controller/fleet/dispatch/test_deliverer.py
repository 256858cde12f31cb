"""Tests when the deliverer records, sends and defers commands."""

import uuid
from dataclasses import replace
from typing import Any
from unittest.mock import Mock

import pytest

from controller.fleet.commands.delivery import CommandAnswer, Delivery, DeliveryState, DeliveryTarget, Semantics
from controller.fleet.commands.messages import CommandForNodes
from controller.fleet.dispatch.deliverer import (
    DISCONNECTED_TIMEOUT_MS,
    MAX_SCRIPT_TIMEOUT_MS,
    PERMISSION_RECHECK_MS,
    RESEND_AFTER_RELINK_MS,
    RESULT_GRACE_MS,
    AcknowledgeAnswer,
    Answered,
    CancelCause,
    CancelSeen,
    ChangeAllowed,
    CommandSeen,
    Deliverer,
    DelivererInput,
    Effect,
    Interrupted,
    LinkClosed,
    LinkOpened,
    OutcomeRecovered,
    RecordDelivery,
    RecordedDelivery,
    RequestPermit,
    ScriptStarted,
    SendCancel,
    SendCommand,
)
from controller.fleet.gate.case import Wait
from federation.events.clock import ms_to_hlc
from souverix.command_lanes import LANE_LIMITS, Lane
from souverix.v1 import command_pb2, drift_pb2
from tests.support.waits import FROZEN, wait_unless

S = DeliveryState
NOW_MS = 1_700_000_000_000
EXPIRE_MS = NOW_MS + 60_000
TOKEN = 11
TARGET = DeliveryTarget("zone", "c1", "n1")
ONCE = Semantics.AT_MOST_ONCE

SCRIPT = command_pb2.Action(run_script=command_pb2.RunScript(script="clean"))
DIAGNOSTIC = command_pb2.Action(run_script=command_pb2.RunScript(script="show", read_only=True))
RESTART = command_pb2.Action(restart=command_pb2.Restart(component="app"))
REPAIR = command_pb2.Action(apply_desired_state=command_pb2.ApplyDesiredState())


class TickingDeliverer(Deliverer):
    """Ticks the deliverer after each input, as the dispatcher does."""

    def step(self, event: DelivererInput, now_ms: int) -> list[Effect]:
        return super().step(event, now_ms) + self.tick(now_ms)


def link_opened(node: str, domain: str, agent: str = "agent") -> LinkOpened:
    return LinkOpened(node, domain, uuid.uuid4().bytes, agent)


def deliverer(rewound_ms: int | None = None) -> Deliverer:
    return TickingDeliverer(TOKEN, rewound_ms, lambda: 0.0)


def command(
    semantics: Semantics = Semantics.AT_LEAST_ONCE, command_id: str = "c1", nodes: tuple[str, ...] = ("n1",)
) -> CommandForNodes:
    action = command_pb2.Action(ping=command_pb2.Ping())
    return CommandForNodes("zone", command_id, action, semantics, nodes, EXPIRE_MS, ms_to_hlc(NOW_MS - 10))


def numbered(number: int, action: command_pb2.Action = SCRIPT, **fields: Any) -> CommandSeen:
    """Returns the command `cNUMBER` with a lifetime of one day. A lower number is older."""
    given = replace(command(command_id=f"c{number}"), action=action, hlc=ms_to_hlc(NOW_MS) + number)
    return command_seen(replace(replace(given, expire_ms=NOW_MS + 86_400_000), **fields))


def cancels(effects: list[Effect]) -> list[tuple[CancelCause, bool]]:
    return [(e.cause, e.may_have_started) for e in effects if isinstance(e, SendCancel)]


def sent_ids(effects: list[Effect]) -> list[str]:
    return [command_id for _, command_id, _ in sent_commands(effects)]


def command_seen(given: CommandForNodes, *, cancel: bool = False, **recorded: RecordedDelivery) -> CommandSeen:
    return CommandSeen(given, recorded, cancel)


def states(effects: list[Effect]) -> list[tuple[str, DeliveryState, str]]:
    return [
        (e.delivery.target.node, e.delivery.state, e.delivery.reason) for e in effects if isinstance(e, RecordDelivery)
    ]


def sent_commands(effects: list[Effect]) -> list[tuple[str, str, int]]:
    return [(e.target.node, e.target.command_id, e.attempt) for e in effects if isinstance(e, SendCommand)]


def dispatched_delivery() -> RecordedDelivery:
    delivery = Delivery(TARGET, S.DISPATCHED, "", 1, NOW_MS - 5, NOW_MS - 5, None, TOKEN - 1, agent_instance_id="agent")
    return RecordedDelivery(delivery, True)


def command_answered(state: DeliveryState, recorded: Delivery | None = None, command_id: str = "c1") -> Answered:
    return Answered(DeliveryTarget("zone", command_id, "n1"), CommandAnswer(state), recorded)


def test_command_for_a_connected_node_is_recorded_before_it_is_sent() -> None:
    core = deliverer()
    assert core.step(link_opened("n1", "zone"), NOW_MS) == []
    effects = core.step(command_seen(command()), NOW_MS)
    assert [type(e) for e in effects] == [RecordDelivery, SendCommand]
    assert states(effects) == [("n1", S.DISPATCHED, "")]
    assert sent_commands(effects) == [("n1", "c1", 1)]


def test_mutating_command_waits_until_changes_are_allowed() -> None:
    allowed: set[str] = set()

    def may_change(command: CommandForNodes, node: str) -> bool:
        return node in allowed or command.override_domain is not None

    core = TickingDeliverer(TOKEN, None, lambda: 0.5, find_waits=wait_unless(may_change))
    core.step(link_opened("n1", "zone"), NOW_MS)
    assert sent_commands(core.step(command_seen(command(command_id="ping")), NOW_MS)) == [("n1", "ping", 1)]
    apply = command_pb2.Action(apply_desired_state=command_pb2.ApplyDesiredState())
    change = replace(command(), action=apply)
    urgent = replace(change, command_id="urgent", override_domain="global")
    assert sent_commands(core.step(command_seen(urgent), NOW_MS)) == [("n1", "urgent", 1)]
    assert states(core.step(command_seen(change), NOW_MS)) == [("n1", S.PENDING, "NODE_MUST_NOT_CHANGE")]
    later_ms = NOW_MS + PERMISSION_RECHECK_MS
    assert "c1" not in [command_id for _, command_id, _ in sent_commands(core.tick(later_ms))]
    again = TickingDeliverer(TOKEN, None, lambda: 0.5, find_waits=lambda *_: [FROZEN])
    again.step(link_opened("n1", "zone"), NOW_MS)
    again.step(command_seen(change), NOW_MS)
    assert states(again.tick(EXPIRE_MS)) == [("n1", S.EXPIRED, "NODE_MUST_NOT_CHANGE")]
    allowed.add("n1")
    assert ("n1", "c1", 1) in sent_commands(core.tick(later_ms + PERMISSION_RECHECK_MS))


def test_command_for_an_offline_node_is_reported_as_waiting() -> None:
    core = deliverer()
    effects = core.step(command_seen(command()), NOW_MS)
    assert states(effects) == [("n1", S.PENDING, "NODE_NOT_LINKED")]
    assert sent_commands(effects) == []
    assert sent_commands(core.step(link_opened("n1", "zone"), NOW_MS + 1)) == [("n1", "c1", 1)]


@pytest.mark.parametrize("agent", ["agent", "restarted"])
def test_the_agent_decides_the_outcome_of_an_at_most_once_command_that_it_does_not_hold(agent: str) -> None:
    core = deliverer()
    core.step(link_opened("n1", "zone"), NOW_MS)
    assert len(sent_commands(core.step(command_seen(command(ONCE)), NOW_MS))) == 1
    core.step(LinkClosed("n1"), NOW_MS)
    effects = core.step(link_opened("n1", "zone", agent), NOW_MS + 5_000)
    assert (len(effects), cancels(effects)) == (1, [(CancelCause.NOT_RESENT, agent != "agent")])


def test_the_agent_decides_the_outcome_of_a_lost_command_that_has_expired() -> None:
    core = deliverer()
    core.step(command_seen(command(), n1=dispatched_delivery()), NOW_MS)
    assert core.tick(EXPIRE_MS) == []
    assert cancels(core.step(link_opened("n1", "zone"), EXPIRE_MS)) == [(CancelCause.EXPIRED, False)]
    assert states(core.step(command_answered(S.EXPIRED), EXPIRE_MS)) == [("n1", S.EXPIRED, "")]


@pytest.mark.parametrize(
    ("semantics", "timeout_ms", "overdue_after_ms"),
    [
        (Semantics.AT_LEAST_ONCE, 200_000, 200_000),
        (Semantics.AT_LEAST_ONCE, 1_000, EXPIRE_MS - NOW_MS),
        (Semantics.AT_LEAST_ONCE, None, MAX_SCRIPT_TIMEOUT_MS),
        (Semantics.AT_LEAST_ONCE, 10**15, MAX_SCRIPT_TIMEOUT_MS),
        (ONCE, 1_000, 1_000),
    ],
)
def test_a_script_without_a_result_is_indeterminate_after_its_timeout_and_blocks_nothing(
    semantics: Semantics, timeout_ms: int | None, overdue_after_ms: int
) -> None:
    core, overdue_ms = deliverer(), NOW_MS + overdue_after_ms + RESULT_GRACE_MS
    core.step(link_opened("n1", "zone"), NOW_MS)
    core.step(numbered(1, semantics=semantics, expire_ms=EXPIRE_MS), NOW_MS)
    core.step(numbered(2), NOW_MS)
    if timeout_ms is not None:
        assert states(core.step(ScriptStarted(TARGET, timeout_ms), NOW_MS)) == [("n1", S.DISPATCHED, "RUNNING")]
        assert core.step(ScriptStarted(TARGET, timeout_ms), NOW_MS + 1) == []
    assert core.tick(overdue_ms - 1) == []
    effects = core.tick(overdue_ms)
    assert (states(effects)[0], sent_ids(effects)) == (("n1", S.INDETERMINATE, "NO_ANSWER"), ["c2"])


def test_a_restart_times_out_only_while_its_node_is_disconnected() -> None:
    core, closed_ms = deliverer(), NOW_MS + 10 * DISCONNECTED_TIMEOUT_MS
    core.step(link_opened("n1", "zone"), NOW_MS)
    core.step(numbered(1, RESTART, expire_ms=EXPIRE_MS), NOW_MS)
    assert core.tick(closed_ms - 1_000) + core.step(LinkClosed("n1"), closed_ms) == []
    overdue_ms = closed_ms + DISCONNECTED_TIMEOUT_MS + RESULT_GRACE_MS
    assert core.tick(overdue_ms - 1) == []
    assert states(core.tick(overdue_ms)) == [("n1", S.INDETERMINATE, "NO_ANSWER")]


def test_changes_are_sent_one_at_a_time_by_age_and_not_by_arrival() -> None:
    core = deliverer()
    for number in (3, 1, 2):
        core.step(numbered(number), NOW_MS)
    assert sent_ids(core.step(link_opened("n1", "zone"), NOW_MS)) == ["c1"]
    assert sent_ids(core.step(command_answered(S.FAILED), NOW_MS)) == ["c2"]
    assert sent_ids(core.step(command_answered(S.SUCCEEDED, command_id="c2"), NOW_MS)) == ["c3"]


@pytest.mark.parametrize(("group", "overtaking"), [("", []), ("pair", ["c2"])])
def test_a_job_overtakes_a_command_only_if_the_group_denies_its_permit(group: str, overtaking: list[str]) -> None:
    permitted, group_wait = {"c2"}, Wait(drift_pb2.WAIT_REASON_GROUP, "", group=Mock())
    core = TickingDeliverer(
        TOKEN,
        None,
        lambda: 0.5,
        awaits_permit=lambda command, node: command.command_id not in permitted,
        find_waits=lambda command, node: [group_wait] if group and command.command_id not in permitted else [],
    )
    core.step(numbered(1), NOW_MS)
    core.step(numbered(2, job="jobs/j"), NOW_MS)
    effects = core.step(link_opened("n1", "zone"), NOW_MS)
    assert (RequestPermit(TARGET) in effects, sent_ids(effects)) == (not group, overtaking)
    permitted.add("c1")
    assert sent_ids(core.step(ChangeAllowed(TARGET), NOW_MS)) == ([] if overtaking else ["c1"])


def test_a_lost_command_is_not_resent_if_its_job_may_not_continue() -> None:
    core = TickingDeliverer(TOKEN, None, lambda: 0.5, find_waits=lambda *_: [FROZEN])
    core.step(command_seen(replace(command(), action=SCRIPT, job="jobs/j"), n1=dispatched_delivery()), NOW_MS)
    effects = core.step(link_opened("n1", "zone"), NOW_MS + 5_000)
    assert (len(effects), cancels(effects)) == (1, [(CancelCause.NOT_RESENT, False)])


def test_only_the_oldest_command_requests_a_permit() -> None:
    core = TickingDeliverer(TOKEN, None, lambda: 0.5, awaits_permit=lambda command, node: True)
    for number in range(1, 4):
        core.step(numbered(number), NOW_MS)
    effects = core.step(link_opened("n1", "zone"), NOW_MS)
    assert [effect for effect in effects if isinstance(effect, RequestPermit)] == [RequestPermit(TARGET)]
    assert states(effects) == [
        ("n1", S.PENDING, reason) for reason in ("NODE_MUST_NOT_CHANGE", *["WAITS_FOR_EARLIER_COMMANDS"] * 2)
    ]


def test_a_long_queue_costs_a_constant_number_of_checks_and_records_per_command() -> None:
    count, find_rejection = 30, Mock(return_value="")
    core = TickingDeliverer(TOKEN, None, lambda: 0.5, find_rejection)
    effects = core.step(link_opened("n1", "zone"), NOW_MS)
    for number in range(count):
        effects += core.step(numbered(number), NOW_MS)
    for number in range(count):
        effects += core.step(command_answered(S.SUCCEEDED, command_id=f"c{number}"), NOW_MS)
    assert len(sent_ids(effects)) == count
    assert max(find_rejection.call_count, len(states(effects))) <= 3 * count


def test_a_repair_waits_for_its_turn_and_then_blocks_nothing() -> None:
    core = deliverer()
    for seen in (numbered(1), numbered(2, REPAIR), numbered(3)):
        core.step(seen, NOW_MS)
    assert sent_ids(core.step(link_opened("n1", "zone"), NOW_MS)) == ["c1"]
    assert sent_ids(core.step(command_answered(S.SUCCEEDED), NOW_MS)) == ["c2", "c3"]


def test_read_only_scripts_overtake_changes_and_do_not_starve_pings() -> None:
    core, limit = deliverer(), LANE_LIMITS[Lane.READ_ONLY_SCRIPT]
    for seen in (numbered(1), numbered(2), *(numbered(10 + n, DIAGNOSTIC) for n in range(limit + 1))):
        core.step(seen, NOW_MS)
    assert sent_ids(core.step(link_opened("n1", "zone"), NOW_MS)) == ["c1", *(f"c{10 + n}" for n in range(limit))]
    assert sent_ids(core.step(numbered(99, command().action), NOW_MS)) == ["c99"]


def test_the_node_learns_once_that_a_change_waits_for_the_restart_of_a_job() -> None:
    core = deliverer()
    core.step(link_opened("n1", "zone"), NOW_MS)
    core.step(numbered(1, RESTART, job="jobs/j"), NOW_MS)
    assert cancels(core.step(numbered(2, DIAGNOSTIC), NOW_MS)) == []
    assert cancels(core.step(numbered(3), NOW_MS)) == [(CancelCause.OTHERS_WAITING, False)]
    assert cancels(core.step(numbered(4), NOW_MS)) == []
    assert cancels(core.step(CancelSeen("zone", "c1"), NOW_MS)) == [(CancelCause.REQUESTED, False)]


def test_a_retracted_command_frees_its_lane_and_can_be_issued_again() -> None:
    core = deliverer()
    core.step(link_opened("n1", "zone"), NOW_MS)
    effects = core.step(numbered(1), NOW_MS) + core.step(numbered(2), NOW_MS)

    remaining = core.retract({("zone", "c1")}, effects)

    assert (sent_ids(remaining), states(remaining)) == ([], [("n1", S.PENDING, "WAITS_FOR_EARLIER_COMMANDS")])
    assert sent_ids(core.tick(NOW_MS)) == ["c2"]
    assert sent_commands(core.step(numbered(1, DIAGNOSTIC), NOW_MS)) == [("n1", "c1", 1)]


def test_an_older_command_is_still_sent_if_its_turn_came_with_a_retracted_one() -> None:
    is_open = False
    core = TickingDeliverer(TOKEN, None, lambda: 0.5, find_waits=wait_unless(lambda *_: is_open))
    core.step(link_opened("n1", "zone"), NOW_MS)
    core.step(numbered(1), NOW_MS)
    is_open = True

    remaining = core.retract({("zone", "c2")}, core.step(numbered(2), NOW_MS))

    assert (sent_ids(remaining), states(remaining)) == (["c1"], [("n1", S.DISPATCHED, "")])
    assert core.open_count() == 1


def test_a_retracted_change_is_not_announced_to_the_restart_of_a_job() -> None:
    core = deliverer()
    core.step(link_opened("n1", "zone"), NOW_MS)
    core.step(numbered(1, RESTART, job="jobs/j"), NOW_MS)
    assert core.retract({("zone", "c2")}, core.step(numbered(2), NOW_MS)) + core.tick(NOW_MS) == []
    assert cancels(core.step(numbered(3), NOW_MS)) == [(CancelCause.OTHERS_WAITING, False)]


def test_an_interrupted_command_is_resent_only_when_it_may_start() -> None:
    is_open, rejection = True, ""
    core = TickingDeliverer(TOKEN, None, lambda: 0.5, lambda *_: rejection, find_waits=wait_unless(lambda *_: is_open))
    core.step(link_opened("n1", "zone"), NOW_MS)
    core.step(numbered(1), NOW_MS)
    is_open = False
    assert states(core.step(Interrupted(TARGET), NOW_MS)) == [("n1", S.DISPATCHED, "NODE_MUST_NOT_CHANGE")]
    is_open = True
    assert sent_commands(core.tick(NOW_MS + PERMISSION_RECHECK_MS)) == [("n1", "c1", 2)]
    rejection = "NODE_ISOLATED"
    assert cancels(core.step(Interrupted(TARGET), EXPIRE_MS)) == [(CancelCause.NOT_RESENT, False)]


def test_an_interrupted_command_that_is_no_longer_open_is_cancelled() -> None:
    core = deliverer()
    core.step(link_opened("n1", "zone"), NOW_MS)
    assert cancels(core.step(Interrupted(TARGET), NOW_MS)) == [(CancelCause.NOT_RESENT, True)]


def test_nothing_is_resent_on_a_live_link() -> None:
    core, link, expire_ms = deliverer(), link_opened("n1", "zone"), NOW_MS + 86_400_000
    core.step(link, NOW_MS)
    core.step(command_seen(replace(command(), expire_ms=expire_ms)), NOW_MS)
    assert core.next_due_ms() == expire_ms
    assert core.step(link, expire_ms - 1) == []


def test_at_least_once_is_sent_again_over_a_new_link_before_later_changes() -> None:
    core = deliverer()
    core.step(link_opened("n1", "zone"), NOW_MS)
    core.step(numbered(1), NOW_MS)
    core.step(LinkClosed("n1"), NOW_MS + 10)
    assert sent_commands(core.step(link_opened("n1", "zone"), NOW_MS + 20)) == []
    assert sent_commands(core.step(numbered(2), NOW_MS + 30)) == []
    assert sent_commands(core.tick(NOW_MS + RESEND_AFTER_RELINK_MS)) == [("n1", "c1", 2)]


def test_command_known_to_the_node_is_sent_only_if_never_dispatched() -> None:
    core = deliverer()
    core.step(command_seen(command(), n1=dispatched_delivery()), NOW_MS)
    core.step(command_seen(command(command_id="c2")), NOW_MS)
    link = replace(link_opened("n1", "zone"), held_commands=frozenset({"c1", "c2", "unknown"}))
    assert sent_commands(core.step(link, NOW_MS) + core.tick(EXPIRE_MS - 1)) == [("n1", "c2", 1)]


def test_a_command_that_is_still_running_after_a_failover_keeps_its_state_and_its_lane() -> None:
    core, late_ms = deliverer(), NOW_MS + 2 * DISCONNECTED_TIMEOUT_MS
    running = replace(numbered(1, RESTART, semantics=ONCE), recorded={"n1": dispatched_delivery()})
    assert core.step(running, late_ms) == []
    core.step(numbered(2), late_ms)
    effects = core.step(replace(link_opened("n1", "zone"), held_commands=frozenset({"c1"})), late_ms + 5_000)
    assert (len(effects), states(effects)) == (1, [("n1", S.PENDING, "WAITS_FOR_EARLIER_COMMANDS")])


def test_own_at_most_once_dispatch_survives_a_state_reload() -> None:
    core, link = deliverer(), link_opened("n1", "zone")
    core.step(link, NOW_MS)
    assert core.step(command_seen(command(ONCE), n1=replace(dispatched_delivery(), link_id=link.link_id)), NOW_MS) == []
    assert core.open_count() == 1


def test_an_at_least_once_dispatch_of_an_earlier_leader_is_sent_again() -> None:
    core = deliverer()
    more = Semantics.AT_LEAST_ONCE
    assert core.step(command_seen(command(more), n1=dispatched_delivery()), NOW_MS) == []
    core.step(link_opened("n1", "zone"), NOW_MS)
    effects = core.tick(NOW_MS + RESEND_AFTER_RELINK_MS)
    assert sent_commands(effects) == [("n1", "c1", 2)]
    assert [e.delivery.fencing_token for e in effects if isinstance(e, RecordDelivery)] == [TOKEN]


@pytest.mark.parametrize("recorded", [{}, {"n1": RecordedDelivery(Delivery(TARGET), False)}])
def test_older_at_most_once_command_may_have_been_sent_before_a_log_rollback(
    recorded: dict[str, RecordedDelivery],
) -> None:
    core = deliverer(rewound_ms=NOW_MS)
    core.step(link_opened("n1", "zone"), NOW_MS)
    effects = core.step(CommandSeen(command(ONCE), recorded), NOW_MS)
    assert states(effects) == [("n1", S.DISPATCHED, "LOG_REWOUND")]
    assert (sent_commands(effects), cancels(effects)) == ([], [(CancelCause.NOT_RESENT, True)])


def test_older_command_never_expires_after_a_log_rollback() -> None:
    core = deliverer(rewound_ms=NOW_MS)
    core.step(command_seen(command()), NOW_MS)
    assert states(core.tick(EXPIRE_MS + RESULT_GRACE_MS)) == [("n1", S.INDETERMINATE, "NO_ANSWER")]


def test_a_recovered_outcome_ends_a_delivery_unless_it_was_sent_again() -> None:
    outcome = OutcomeRecovered(Delivery(TARGET, S.CANCELLED))
    offline, online = deliverer(rewound_ms=NOW_MS), deliverer(rewound_ms=NOW_MS)
    online.step(link_opened("n1", "zone"), NOW_MS)
    for core in (offline, online):
        core.step(command_seen(command()), NOW_MS)
        core.tick(NOW_MS + RESEND_AFTER_RELINK_MS)
    assert offline.step(outcome, NOW_MS + 5_000) == [RecordDelivery(outcome.delivery)]
    assert online.step(outcome, NOW_MS + 5_000) == []


def test_command_queued_by_this_incarnation_is_sent_after_log_rollback() -> None:
    core = deliverer(rewound_ms=NOW_MS)
    core.step(link_opened("n1", "zone"), NOW_MS)
    waiting = RecordedDelivery(Delivery(DeliveryTarget("zone", "c1", "n1"), update_ms=NOW_MS), True)
    assert len(sent_commands(core.step(command_seen(command(Semantics.AT_MOST_ONCE), n1=waiting), NOW_MS))) == 1


def test_at_least_once_and_newer_commands_are_sent_after_log_rollback() -> None:
    core = deliverer(rewound_ms=NOW_MS)
    core.step(command_seen(command()), NOW_MS)
    core.step(command_seen(replace(command(ONCE, "c2"), hlc=ms_to_hlc(NOW_MS))), NOW_MS)
    effects = core.step(link_opened("n1", "zone"), NOW_MS + RESEND_AFTER_RELINK_MS)
    sends = [(e.target.command_id, e.may_have_started) for e in effects if isinstance(e, SendCommand)]
    assert sends == [("c1", True), ("c2", False)]


def test_queued_command_expires() -> None:
    core = deliverer()
    core.step(command_seen(command()), NOW_MS)
    assert core.next_due_ms() == EXPIRE_MS
    assert states(core.tick(EXPIRE_MS)) == [("n1", S.EXPIRED, "NOT_SENT")]
    assert core.step(link_opened("n1", "zone"), EXPIRE_MS) == []


def test_an_expired_command_is_not_sent_even_when_the_tick_comes_late() -> None:
    core = deliverer()
    core.step(command_seen(command()), NOW_MS)
    effects = core.step(link_opened("n1", "zone"), EXPIRE_MS)
    assert (sent_commands(effects), states(effects)) == ([], [("n1", S.EXPIRED, "NOT_SENT")])
    assert states(deliverer().step(command_seen(command()), EXPIRE_MS)) == [("n1", S.EXPIRED, "NOT_SENT")]


def test_cancel_is_guaranteed_before_dispatch_and_best_effort_after() -> None:
    core = deliverer()
    core.step(link_opened("n1", "zone"), NOW_MS)
    core.step(command_seen(command(nodes=("n1", "n2"))), NOW_MS)
    effects = core.step(CancelSeen("zone", "c1"), NOW_MS)
    assert states(effects) == [("n2", S.CANCELLED, "CANCELLED_BEFORE_DISPATCH")]
    assert cancels(effects) == [(CancelCause.REQUESTED, False)]
    assert sent_commands(core.tick(EXPIRE_MS - 1)) == []
    assert states(core.step(command_answered(S.SUCCEEDED), NOW_MS)) == [("n1", S.SUCCEEDED, "")]


def test_new_link_resends_the_cancel_but_not_the_command() -> None:
    core = deliverer()
    core.step(link_opened("n1", "zone"), NOW_MS)
    core.step(command_seen(command()), NOW_MS)
    core.step(LinkClosed("n1"), NOW_MS)
    assert core.step(CancelSeen("zone", "c1"), NOW_MS) == []
    link = link_opened("n1", "zone")
    assert core.step(link, NOW_MS) == [SendCancel(TARGET, link.link_id, CancelCause.REQUESTED, False)]
    assert core.tick(EXPIRE_MS - 1) == []


def test_a_cancel_that_arrived_before_its_command_stops_it() -> None:
    core = deliverer()
    core.step(link_opened("n1", "zone"), NOW_MS)
    effects = core.step(command_seen(command(), cancel=True), NOW_MS)
    assert states(effects) == [("n1", S.CANCELLED, "CANCELLED_BEFORE_DISPATCH")]
    assert sent_commands(effects) == []


def test_result_is_acknowledged_after_it_is_recorded() -> None:
    core = deliverer()
    core.step(link_opened("n1", "zone"), NOW_MS)
    core.step(command_seen(command()), NOW_MS)
    effects = core.step(command_answered(S.FAILED), NOW_MS)
    assert [type(e) for e in effects] == [RecordDelivery, AcknowledgeAnswer]


def test_late_result_is_recorded_once_and_always_acknowledged() -> None:
    core = deliverer()
    overdue = Delivery(DeliveryTarget("zone", "c1", "n1"), S.INDETERMINATE, "NO_ANSWER", 1, 1, 2)
    effects = core.step(command_answered(S.SUCCEEDED, overdue), NOW_MS)
    assert states(effects) == [("n1", S.SUCCEEDED, "")]
    assert isinstance(effects[0], RecordDelivery)
    again = core.step(command_answered(S.SUCCEEDED, effects[0].delivery), NOW_MS)
    assert [type(e) for e in again] == [AcknowledgeAnswer]


def test_the_first_result_that_races_with_the_timeout_decides_the_outcome() -> None:
    core = deliverer()
    core.step(link_opened("n1", "zone"), NOW_MS)
    core.step(command_seen(command()), NOW_MS)
    core.mark_committed()
    stale = dispatched_delivery().delivery
    effects = core.tick(EXPIRE_MS + RESULT_GRACE_MS)
    effects += core.step(command_answered(S.SUCCEEDED, stale), EXPIRE_MS)
    effects += core.step(command_answered(S.FAILED, stale), EXPIRE_MS)
    assert states(effects) == [("n1", S.INDETERMINATE, "NO_ANSWER"), ("n1", S.SUCCEEDED, "")]


def test_result_for_an_unknown_command_is_acknowledged_once_the_log_has_recovered() -> None:
    answer = command_answered(S.SUCCEEDED)
    assert Deliverer(TOKEN, NOW_MS, lambda: 0.0, has_recovered=False).step(answer, NOW_MS) == []
    assert deliverer().step(answer, NOW_MS) == [AcknowledgeAnswer(TARGET)]


def test_result_with_an_invalid_state_is_ignored() -> None:
    core = deliverer()
    core.step(link_opened("n1", "zone"), NOW_MS)
    core.step(command_seen(command()), NOW_MS)
    assert core.step(command_answered(S.PENDING), NOW_MS) == []
    assert core.open_count() == 1


def test_commands_are_sent_in_order_within_the_per_node_window() -> None:
    core = deliverer()
    core.step(link_opened("n1", "zone"), NOW_MS)
    ids = [f"c{i}" for i in range(1, LANE_LIMITS[Lane.PING] + 3)]
    effects = [e for i in ids for e in core.step(command_seen(command(command_id=i)), NOW_MS)]
    assert [c for _, c, _ in sent_commands(effects)] == ids[: LANE_LIMITS[Lane.PING]]
    assert states(effects)[-1] == ("n1", S.PENDING, "WAITS_FOR_EARLIER_COMMANDS")
    assert [c for _, c, _ in sent_commands(core.step(command_answered(S.SUCCEEDED), NOW_MS))] == [ids[-2]]


def test_node_connected_in_another_domain_does_not_get_the_command() -> None:
    core = deliverer()
    core.step(link_opened("n1", "elsewhere"), NOW_MS)
    assert states(core.step(command_seen(command()), NOW_MS)) == [("n1", S.PENDING, "NODE_NOT_LINKED")]


def test_a_command_seen_again_is_not_sent_again() -> None:
    core = deliverer()
    core.step(link_opened("n1", "zone"), NOW_MS)
    core.step(command_seen(command()), NOW_MS)
    assert core.step(command_seen(command()), NOW_MS) == []


def test_finished_delivery_is_not_reopened() -> None:
    core = deliverer()
    core.step(link_opened("n1", "zone"), NOW_MS)
    done = RecordedDelivery(Delivery(DeliveryTarget("zone", "c1", "n1"), S.SUCCEEDED), True)
    assert core.step(command_seen(command(), n1=done), NOW_MS) == []
    assert core.open_count() == 0


def test_cancel_racing_with_the_result_does_not_reopen_the_delivery() -> None:
    core = deliverer()
    core.step(link_opened("n1", "zone"), NOW_MS)
    core.step(command_seen(command()), NOW_MS)
    core.step(command_answered(S.SUCCEEDED), NOW_MS)
    stale = dispatched_delivery()
    assert core.step(command_seen(command(), cancel=True, n1=stale), NOW_MS) == []
    assert core.tick(EXPIRE_MS) == []


def test_timers_of_finished_deliveries_do_not_pile_up(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("controller.fleet.dispatch.deliverer.MAX_TIMERS_IDLE", 1_000)
    core = deliverer()
    core.step(link_opened("n1", "zone"), NOW_MS)
    for i in range(2_500):
        core.step(command_seen(command(command_id=f"c{i}")), NOW_MS + 10 * i)
        core.step(Answered(DeliveryTarget("zone", f"c{i}", "n1"), CommandAnswer(S.SUCCEEDED), None), NOW_MS + 10 * i)
    assert core.open_count() == 0
    due_ms = core.next_due_ms()
    assert due_ms is None or due_ms > NOW_MS + 15_000


def test_nothing_is_sent_to_a_node_that_accepts_no_commands() -> None:
    isolated = {"n1", "n2"}
    core = TickingDeliverer(TOKEN, None, lambda: 0.0, lambda command, node: "NODE_ISOLATED" * (node in isolated))
    core.step(link_opened("n1", "zone"), NOW_MS)
    effects = core.step(command_seen(command(nodes=("n1", "n2", "n3"))), NOW_MS)
    assert states(effects) == [
        ("n1", S.REJECTED, "NODE_ISOLATED"),
        ("n2", S.REJECTED, "NODE_ISOLATED"),
        ("n3", S.PENDING, "NODE_NOT_LINKED"),
    ]
    isolated.add("n3")
    effects = core.step(link_opened("n3", "zone"), NOW_MS)
    assert states(effects) == [("n3", S.REJECTED, "NODE_ISOLATED")]
    assert sent_commands(effects) == []
    assert core.open_count() == 0


def test_delivery_is_neither_ended_nor_resent_while_its_outcome_may_be_recovered() -> None:
    ignorant = TickingDeliverer(TOKEN, NOW_MS, lambda: 0.0, has_recovered=False)
    ignorant.step(link_opened("n1", "zone"), NOW_MS)
    assert ignorant.step(command_seen(command()), NOW_MS) == []
    fresh = replace(command(command_id="c2"), hlc=ms_to_hlc(NOW_MS))
    assert sent_commands(ignorant.step(command_seen(fresh), NOW_MS)) == [("n1", "c2", 1)]
    assert states(ignorant.tick(EXPIRE_MS)) == []
    assert states(deliverer().step(command_seen(command()), EXPIRE_MS)) == [("n1", S.EXPIRED, "NOT_SENT")]


def test_a_change_does_not_overtake_one_whose_outcome_may_be_recovered() -> None:
    ignorant = TickingDeliverer(TOKEN, NOW_MS, lambda: 0.0, has_recovered=False)
    ignorant.step(link_opened("n1", "zone"), NOW_MS)
    ignorant.step(numbered(1, hlc=0), NOW_MS)
    assert states(ignorant.step(numbered(2), NOW_MS)) == [("n1", S.PENDING, "WAITS_FOR_EARLIER_COMMANDS")]


def test_cancel_waits_until_the_command_outcome_is_known() -> None:
    ignorant = TickingDeliverer(TOKEN, None, lambda: 0.0, has_recovered=False)
    assert ignorant.step(command_seen(command(), cancel=True), NOW_MS) == []
