"""Tests when the deliverer records, sends and defers commands."""

from __future__ import annotations

import uuid
from dataclasses import replace

import pytest

from controller.fleet.commands.deliverer import (
    MAX_IN_FLIGHT_PER_NODE,
    PERMISSION_RECHECK_MS,
    RESEND_AFTER_RELINK_MS,
    AcknowledgeAnswer,
    Answered,
    CancelSeen,
    CommandSeen,
    Deliverer,
    DelivererInput,
    Effect,
    LinkClosed,
    LinkOpened,
    RecordDelivery,
    RecordedDelivery,
    SendCancel,
    SendCommand,
)
from controller.fleet.commands.delivery import CommandAnswer, Delivery, DeliveryState, DeliveryTarget, Semantics
from controller.fleet.commands.messages import CommandForNodes
from souverix.v1 import command_pb2

S = DeliveryState
NOW_MS = 1_700_000_000_000
EXPIRE_MS = NOW_MS + 60_000
TOKEN = 11


class TickingDeliverer(Deliverer):
    """Ticks the deliverer after each input, as the dispatcher does."""

    def step(self, event: DelivererInput, now_ms: int) -> list[Effect]:
        return super().step(event, now_ms) + self.tick(now_ms)


def link_opened(node: str, domain: str) -> LinkOpened:
    return LinkOpened(node, domain, uuid.uuid4().bytes)


def deliverer(rewound_ms: int | None = None) -> Deliverer:
    return TickingDeliverer(TOKEN, rewound_ms, lambda: 0.0)


def command(
    semantics: Semantics = Semantics.AT_LEAST_ONCE, command_id: str = "c1", nodes: tuple[str, ...] = ("n1",)
) -> CommandForNodes:
    action = command_pb2.Action(ping=command_pb2.Ping())
    return CommandForNodes("zone", command_id, action, semantics, nodes, EXPIRE_MS, NOW_MS - 10)


def command_seen(given: CommandForNodes, *, cancel: bool = False, **recorded: RecordedDelivery) -> CommandSeen:
    return CommandSeen(given, recorded, cancel)


def states(effects: list[Effect]) -> list[tuple[str, DeliveryState, str]]:
    return [
        (e.delivery.target.node, e.delivery.state, e.delivery.reason) for e in effects if isinstance(e, RecordDelivery)
    ]


def sent_commands(effects: list[Effect]) -> list[tuple[str, str, int]]:
    return [(e.target.node, e.target.command_id, e.attempt) for e in effects if isinstance(e, SendCommand)]


def dispatched_delivery(*, mine: bool, semantics: Semantics) -> RecordedDelivery:
    delivery = Delivery(
        DeliveryTarget("zone", "c1", "n1"), S.DISPATCHED, "", 1, NOW_MS - 5, NOW_MS - 5, None, False, TOKEN
    )
    return RecordedDelivery(delivery, mine, True)


def command_answered(state: DeliveryState, recorded: Delivery | None = None) -> Answered:
    return Answered(DeliveryTarget("zone", "c1", "n1"), CommandAnswer(state), recorded)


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

    core = TickingDeliverer(TOKEN, None, lambda: 0.5, may_change=may_change)
    core.step(link_opened("n1", "zone"), NOW_MS)
    assert sent_commands(core.step(command_seen(command(command_id="ping")), NOW_MS)) == [("n1", "ping", 1)]
    apply = command_pb2.Action(apply_desired_state=command_pb2.ApplyDesiredState())
    change = replace(command(), action=apply)
    urgent = replace(change, command_id="urgent", override_domain="global")
    assert sent_commands(core.step(command_seen(urgent), NOW_MS)) == [("n1", "urgent", 1)]
    assert states(core.step(command_seen(change), NOW_MS)) == [("n1", S.PENDING, "NODE_MUST_NOT_CHANGE")]
    later_ms = NOW_MS + PERMISSION_RECHECK_MS
    assert "c1" not in [command_id for _, command_id, _ in sent_commands(core.tick(later_ms))]
    again = TickingDeliverer(TOKEN, None, lambda: 0.5, may_change=lambda command, node: False)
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


def test_at_most_once_command_is_never_resent_after_link_failures() -> None:
    core = deliverer()
    core.step(link_opened("n1", "zone"), NOW_MS)
    assert len(sent_commands(core.step(command_seen(command(Semantics.AT_MOST_ONCE)), NOW_MS))) == 1
    effects: list[Effect] = []
    for at_ms in range(NOW_MS, EXPIRE_MS, 5_000):
        effects += core.step(LinkClosed("n1"), at_ms)
        effects += core.step(link_opened("n1", "zone"), at_ms)
        effects += core.tick(at_ms)
    assert effects == []
    assert states(core.tick(EXPIRE_MS)) == [("n1", S.EXPIRED, "NO_ANSWER")]


def test_nothing_is_resent_on_a_live_link() -> None:
    core, link, expire_ms = deliverer(), link_opened("n1", "zone"), NOW_MS + 86_400_000
    core.step(link, NOW_MS)
    core.step(command_seen(replace(command(), expire_ms=expire_ms)), NOW_MS)
    assert core.next_due_ms() == expire_ms
    assert core.step(link, expire_ms - 1) == []


def test_at_least_once_is_sent_again_over_a_new_link() -> None:
    core = deliverer()
    core.step(link_opened("n1", "zone"), NOW_MS)
    core.step(command_seen(command()), NOW_MS)
    core.step(LinkClosed("n1"), NOW_MS + 10)
    assert sent_commands(core.step(link_opened("n1", "zone"), NOW_MS + 20)) == []
    assert sent_commands(core.step(command_seen(command(command_id="c2")), NOW_MS + 30)) == []
    assert sent_commands(core.tick(NOW_MS + RESEND_AFTER_RELINK_MS)) == [("n1", "c1", 2), ("n1", "c2", 1)]


def test_command_known_to_the_node_is_sent_only_if_never_dispatched() -> None:
    core, more = deliverer(), Semantics.AT_LEAST_ONCE
    core.step(command_seen(command(), n1=dispatched_delivery(mine=False, semantics=more)), NOW_MS)
    core.step(command_seen(command(command_id="c2")), NOW_MS)
    link = replace(link_opened("n1", "zone"), held_commands=frozenset({"c1", "c2", "unknown"}))
    assert sent_commands(core.step(link, NOW_MS) + core.tick(EXPIRE_MS - 1)) == [("n1", "c2", 1)]


def test_an_unconfirmed_at_most_once_dispatch_of_an_earlier_leader_is_indeterminate() -> None:
    core = deliverer()
    once = Semantics.AT_MOST_ONCE
    effects = core.step(command_seen(command(once), n1=dispatched_delivery(mine=False, semantics=once)), NOW_MS)
    assert states(effects) == [("n1", S.INDETERMINATE, "LEADER_CHANGED")]
    assert core.step(link_opened("n1", "zone"), NOW_MS) == []


def test_own_at_most_once_dispatch_survives_a_state_reload() -> None:
    core = deliverer()
    once = Semantics.AT_MOST_ONCE
    core.step(link_opened("n1", "zone"), NOW_MS)
    assert core.step(command_seen(command(once), n1=dispatched_delivery(mine=True, semantics=once)), NOW_MS) == []
    assert core.open_count() == 1


def test_an_at_least_once_dispatch_of_an_earlier_leader_is_sent_again() -> None:
    core = deliverer()
    more = Semantics.AT_LEAST_ONCE
    assert core.step(command_seen(command(more), n1=dispatched_delivery(mine=False, semantics=more)), NOW_MS) == []
    core.step(link_opened("n1", "zone"), NOW_MS)
    effects = core.tick(NOW_MS + RESEND_AFTER_RELINK_MS)
    assert sent_commands(effects) == [("n1", "c1", 2)]
    assert [e.delivery.fencing_token for e in effects if isinstance(e, RecordDelivery)] == [TOKEN]


def test_older_at_most_once_command_is_indeterminate_and_unsent_after_log_rollback() -> None:
    core = deliverer(rewound_ms=NOW_MS)
    core.step(link_opened("n1", "zone"), NOW_MS)
    effects = core.step(command_seen(command(Semantics.AT_MOST_ONCE)), NOW_MS)
    assert states(effects) == [("n1", S.INDETERMINATE, "LOG_REWOUND")]
    assert sent_commands(effects) == []


def test_command_queued_by_this_incarnation_is_sent_after_log_rollback() -> None:
    core = deliverer(rewound_ms=NOW_MS)
    core.step(link_opened("n1", "zone"), NOW_MS)
    waiting = RecordedDelivery(Delivery(DeliveryTarget("zone", "c1", "n1"), update_ms=NOW_MS), False, True)
    assert len(sent_commands(core.step(command_seen(command(Semantics.AT_MOST_ONCE), n1=waiting), NOW_MS))) == 1


def test_at_least_once_and_newer_commands_are_sent_after_log_rollback() -> None:
    core = deliverer(rewound_ms=NOW_MS)
    core.step(link_opened("n1", "zone"), NOW_MS)
    assert len(sent_commands(core.step(command_seen(command()), NOW_MS))) == 1
    newer = replace(command(Semantics.AT_MOST_ONCE, "c2"), timestamp_ms=NOW_MS)
    assert len(sent_commands(core.step(command_seen(newer), NOW_MS))) == 1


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
    assert SendCancel(DeliveryTarget("zone", "c1", "n1")) in effects
    assert sent_commands(core.tick(EXPIRE_MS - 1)) == []
    assert states(core.step(command_answered(S.SUCCEEDED), NOW_MS)) == [("n1", S.SUCCEEDED, "")]


def test_new_link_resends_the_cancel_but_not_the_command() -> None:
    core = deliverer()
    core.step(link_opened("n1", "zone"), NOW_MS)
    core.step(command_seen(command()), NOW_MS)
    core.step(LinkClosed("n1"), NOW_MS)
    assert core.step(CancelSeen("zone", "c1"), NOW_MS) == []
    assert core.step(link_opened("n1", "zone"), NOW_MS) == [SendCancel(DeliveryTarget("zone", "c1", "n1"))]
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
    expired = Delivery(DeliveryTarget("zone", "c1", "n1"), S.EXPIRED, "NO_ANSWER", 1, 1, 2)
    effects = core.step(command_answered(S.SUCCEEDED, expired), NOW_MS)
    assert states(effects) == [("n1", S.EXPIRED, "NO_ANSWER_THEN_SUCCEEDED")]
    assert isinstance(effects[0], RecordDelivery)
    again = core.step(command_answered(S.SUCCEEDED, effects[0].delivery), NOW_MS)
    assert [type(e) for e in again] == [AcknowledgeAnswer]


def test_result_racing_with_expiry_does_not_change_the_outcome() -> None:
    core = deliverer()
    core.step(link_opened("n1", "zone"), NOW_MS)
    core.step(command_seen(command()), NOW_MS)
    core.mark_committed()
    stale = dispatched_delivery(mine=True, semantics=Semantics.AT_LEAST_ONCE).delivery
    effects = core.tick(EXPIRE_MS)
    effects += core.step(command_answered(S.SUCCEEDED, stale), EXPIRE_MS)
    effects += core.step(command_answered(S.FAILED, stale), EXPIRE_MS)
    assert states(effects) == [("n1", S.EXPIRED, "NO_ANSWER"), ("n1", S.EXPIRED, "NO_ANSWER_THEN_SUCCEEDED")]


def test_result_for_an_unknown_command_is_not_acknowledged() -> None:
    assert deliverer().step(command_answered(S.SUCCEEDED), NOW_MS) == []


def test_result_with_an_invalid_state_is_ignored() -> None:
    core = deliverer()
    core.step(link_opened("n1", "zone"), NOW_MS)
    core.step(command_seen(command()), NOW_MS)
    assert core.step(command_answered(S.INDETERMINATE), NOW_MS) == []
    assert core.open_count() == 1


def test_commands_are_sent_in_order_within_the_per_node_window() -> None:
    core = deliverer()
    core.step(link_opened("n1", "zone"), NOW_MS)
    ids = [f"c{i}" for i in range(1, MAX_IN_FLIGHT_PER_NODE + 3)]
    effects = [e for i in ids for e in core.step(command_seen(command(command_id=i)), NOW_MS)]
    assert [c for _, c, _ in sent_commands(effects)] == ids[:MAX_IN_FLIGHT_PER_NODE]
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
    done = RecordedDelivery(Delivery(DeliveryTarget("zone", "c1", "n1"), S.SUCCEEDED), False, True)
    assert core.step(command_seen(command(), n1=done), NOW_MS) == []
    assert core.open_count() == 0


def test_cancel_racing_with_the_result_does_not_reopen_the_delivery() -> None:
    core = deliverer()
    core.step(link_opened("n1", "zone"), NOW_MS)
    core.step(command_seen(command()), NOW_MS)
    core.step(command_answered(S.SUCCEEDED), NOW_MS)
    stale = dispatched_delivery(mine=True, semantics=Semantics.AT_LEAST_ONCE)
    assert core.step(command_seen(command(), cancel=True, n1=stale), NOW_MS) == []
    assert core.tick(EXPIRE_MS) == []


def test_timers_of_finished_deliveries_do_not_pile_up(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("controller.fleet.commands.deliverer.MAX_TIMERS_IDLE", 1_000)
    core = deliverer()
    core.step(link_opened("n1", "zone"), NOW_MS)
    for i in range(2_500):
        core.step(command_seen(command(command_id=f"c{i}")), NOW_MS + 10 * i)
        core.step(Answered(DeliveryTarget("zone", f"c{i}", "n1"), CommandAnswer(S.SUCCEEDED), None), NOW_MS + 10 * i)
    assert core.open_count() == 0
    due_ms = core.next_due_ms()
    assert due_ms is None or due_ms > NOW_MS + 15_000


def test_nothing_is_sent_to_a_node_that_accepts_no_commands() -> None:
    signing_blocked = {"n1", "n2"}
    core = TickingDeliverer(TOKEN, None, lambda: 0.0, lambda domain, node, action: node not in signing_blocked)
    core.step(link_opened("n1", "zone"), NOW_MS)
    effects = core.step(command_seen(command(nodes=("n1", "n2", "n3"))), NOW_MS)
    assert states(effects) == [
        ("n1", S.REJECTED, "NODE_ISOLATED"),
        ("n2", S.REJECTED, "NODE_ISOLATED"),
        ("n3", S.PENDING, "NODE_NOT_LINKED"),
    ]
    signing_blocked.add("n3")
    effects = core.step(link_opened("n3", "zone"), NOW_MS)
    assert states(effects) == [("n3", S.REJECTED, "NODE_ISOLATED")]
    assert sent_commands(effects) == []
    assert core.open_count() == 0


def test_delivery_is_neither_ended_nor_resent_while_its_outcome_may_be_recovered() -> None:
    ignorant = TickingDeliverer(TOKEN, NOW_MS, lambda: 0.0, has_recovered=False)
    ignorant.step(link_opened("n1", "zone"), NOW_MS)
    assert ignorant.step(command_seen(command()), NOW_MS) == []
    fresh = replace(command(command_id="c2"), timestamp_ms=NOW_MS)
    assert sent_commands(ignorant.step(command_seen(fresh), NOW_MS)) == [("n1", "c2", 1)]
    assert states(ignorant.tick(EXPIRE_MS)) == []
    assert states(deliverer().step(command_seen(command()), EXPIRE_MS)) == [("n1", S.EXPIRED, "NOT_SENT")]


def test_cancel_waits_until_the_command_outcome_is_known() -> None:
    ignorant = TickingDeliverer(TOKEN, None, lambda: 0.0, has_recovered=False)
    assert ignorant.step(command_seen(command(), cancel=True), NOW_MS) == []
