"""Tests every state and trigger of the delivery state machine."""

import itertools

import pytest
from google.protobuf.struct_pb2 import Struct

from controller.fleet.commands.delivery import (
    ANSWER_TRIGGERS,
    TERMINAL_STATES,
    TRANSITIONS,
    CommandAnswer,
    Delivery,
    DeliveryState,
    DeliveryTarget,
    DeliveryTrigger,
    advance,
    record_attempt,
)
from controller.fleet.commands.messages import delivery_from_message, delivery_to_message
from souverix.v1 import command_pb2

TARGET = DeliveryTarget("edge-zone-a1", "c1", "n1")
NOW_MS = 1_700_000_000_000
S, T = DeliveryState, DeliveryTrigger
WAITING = (S.PENDING, S.DISPATCHED)

#: An independent copy of the contract's transition table. None means that the state must not change.
EXPECTED: dict[tuple[DeliveryState, DeliveryTrigger], DeliveryState | None] = {
    (S.PENDING, T.DISPATCH): S.DISPATCHED,
    (S.PENDING, T.EXPIRY): S.EXPIRED,
    (S.PENDING, T.EXPIRY_FORBIDDEN): S.EXPIRED,
    (S.PENDING, T.CANCEL): S.CANCELLED,
    (S.PENDING, T.WITHDRAW): S.CANCELLED,
    (S.PENDING, T.REJECT): S.REJECTED,
    (S.PENDING, T.DISPATCH_UNCONFIRMED): S.DISPATCHED,
    (S.DISPATCHED, T.RESEND): S.DISPATCHED,
    (S.DISPATCHED, T.NODE_STARTED): S.DISPATCHED,
    (S.DISPATCHED, T.DISPATCH_UNCONFIRMED): S.DISPATCHED,
    (S.DISPATCHED, T.OVERDUE): S.INDETERMINATE,
    **{(w, t): s for w in WAITING for s, t in ANSWER_TRIGGERS.items()},
    **{(S.INDETERMINATE, t): s for s, t in ANSWER_TRIGGERS.items() if s is not S.INDETERMINATE},
}


def answer_for(trigger: DeliveryTrigger) -> CommandAnswer | None:
    return next((CommandAnswer(state) for state, known in ANSWER_TRIGGERS.items() if known is trigger), None)


def test_transitions_match_the_api_specification() -> None:
    for state, trigger in itertools.product(S, T):
        before = Delivery(TARGET, state)
        after = advance(before, trigger, NOW_MS, answer=answer_for(trigger))
        led_to = after.state if after else None
        assert led_to == EXPECTED.get((state, trigger)), (state, trigger)


def test_every_transition_has_a_reason() -> None:
    assert all(transition.description for transition in TRANSITIONS.values())
    assert all(transition.reason == transition.reason.upper() for transition in TRANSITIONS.values())


def test_a_known_outcome_never_changes() -> None:
    assert {state for state, _ in TRANSITIONS} & TERMINAL_STATES == {S.INDETERMINATE}


def test_only_the_node_decides_the_outcome_of_a_command_that_may_have_been_sent() -> None:
    for (state, trigger), transition in TRANSITIONS.items():
        if state is not S.PENDING and trigger not in ANSWER_TRIGGERS.values():
            assert transition.to in (S.DISPATCHED, S.INDETERMINATE)


def test_dispatch_counts_attempts_and_keeps_the_first_time() -> None:
    first = record_attempt(Delivery(TARGET), NOW_MS, 7, "agent")
    again = record_attempt(first, NOW_MS + 5, 9, "agent")
    assert (again.attempts, again.dispatch_ms, again.update_ms) == (2, NOW_MS, NOW_MS + 5)
    assert (first.fencing_token, again.fencing_token) == (7, 9)


def test_only_the_recipient_of_every_attempt_can_know_that_a_command_never_started() -> None:
    assert not Delivery(TARGET).may_have_started_elsewhere("a")
    first = record_attempt(Delivery(TARGET), NOW_MS, 7, "a")
    assert (first.may_have_started_elsewhere("a"), first.may_have_started_elsewhere("b")) == (False, True)
    restored = advance(first, T.DISPATCH_UNCONFIRMED, NOW_MS)
    assert restored is not None
    for delivery in (record_attempt(first, NOW_MS, 7, "b"), restored, record_attempt(restored, NOW_MS, 7, "a")):
        assert all(map(delivery.may_have_started_elsewhere, ("a", "b", "")))


def test_first_result_wins() -> None:
    done = advance(Delivery(TARGET, S.DISPATCHED), T.NODE_SUCCEEDED, NOW_MS, answer=CommandAnswer(S.SUCCEEDED))
    assert done is not None
    assert advance(done, T.NODE_FAILED, NOW_MS, answer=CommandAnswer(S.FAILED)) is None


@pytest.mark.parametrize("state", list(S))
def test_delivery_round_trips_through_protobuf(state: DeliveryState) -> None:
    output = Struct()
    output.update({"uptime": 4.0})
    answered = state in TERMINAL_STATES
    delivery = Delivery(
        TARGET,
        state,
        "SOME_REASON",
        3,
        NOW_MS,
        NOW_MS + 1,
        CommandAnswer(state, output, "text") if answered else None,
        42,
        "group",
        1_500,
        "agent",
    )
    assert delivery_from_message(TARGET.domain, delivery_to_message(delivery)) == delivery


def test_state_from_a_newer_release_is_not_mistaken_for_a_known_one() -> None:
    assert delivery_from_message("d", command_pb2.Delivery(state=99)) is None
