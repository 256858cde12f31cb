"""Tests every state and trigger of the delivery state machine."""

from __future__ import annotations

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
    (S.PENDING, T.NODE_ISOLATED): S.REJECTED,
    (S.PENDING, T.DISPATCH_UNCONFIRMED): S.INDETERMINATE,
    (S.DISPATCHED, T.RESEND): S.DISPATCHED,
    (S.DISPATCHED, T.EXPIRY): S.EXPIRED,
    (S.DISPATCHED, T.DISPATCH_UNCONFIRMED): S.INDETERMINATE,
    **{(w, t): s for w in (*WAITING, S.INDETERMINATE) for s, t in ANSWER_TRIGGERS.items()},
    **{(e, t): e for e in TERMINAL_STATES - {S.INDETERMINATE} for t in ANSWER_TRIGGERS.values()},
}


def answer_for(trigger: DeliveryTrigger) -> CommandAnswer | None:
    return next((CommandAnswer(state) for state, known in ANSWER_TRIGGERS.items() if known is trigger), None)


def test_transitions_match_the_api_specification() -> None:
    for state, trigger in itertools.product(S, T):
        before = Delivery(TARGET, state)
        after = advance(before, trigger, NOW_MS, fencing_token=7, answer=answer_for(trigger))
        led_to = after.state if after else None
        assert led_to == EXPECTED.get((state, trigger)), (state, trigger)


def test_every_transition_has_a_reason() -> None:
    assert all(transition.description for transition in TRANSITIONS.values())
    assert all(transition.reason == transition.reason.upper() for transition in TRANSITIONS.values())


def test_a_known_outcome_never_changes() -> None:
    assert all(
        transition.to is state
        for (state, _), transition in TRANSITIONS.items()
        if state in TERMINAL_STATES - {S.INDETERMINATE}
    )


def test_dispatch_counts_attempts_and_keeps_the_first_time() -> None:
    first = advance(Delivery(TARGET), T.DISPATCH, NOW_MS, fencing_token=7)
    assert first is not None
    again = advance(first, T.RESEND, NOW_MS + 5, fencing_token=9)
    assert again is not None
    assert (again.attempts, again.dispatch_ms, again.update_ms) == (2, NOW_MS, NOW_MS + 5)
    assert (first.fencing_token, again.fencing_token) == (7, 9)


def test_late_result_is_stored_without_changing_the_state() -> None:
    output = Struct()
    output.update({"pong": True})
    expired = advance(Delivery(TARGET, S.DISPATCHED), T.EXPIRY, NOW_MS)
    assert expired is not None
    late = advance(expired, T.NODE_SUCCEEDED, NOW_MS + 9, answer=CommandAnswer(S.SUCCEEDED, output))
    assert late is not None
    assert (late.state, late.late, late.update_ms) == (S.EXPIRED, True, NOW_MS)
    assert late.reason == "NO_ANSWER_THEN_SUCCEEDED"
    assert late.answer is not None
    assert late.answer.output == output


def test_first_result_wins() -> None:
    done = advance(Delivery(TARGET, S.DISPATCHED), T.NODE_SUCCEEDED, NOW_MS, answer=CommandAnswer(S.SUCCEEDED))
    assert done is not None
    assert advance(done, T.NODE_FAILED, NOW_MS, answer=CommandAnswer(S.FAILED)) is None


@pytest.mark.parametrize("state", list(S))
def test_delivery_round_trips_through_protobuf(state: DeliveryState) -> None:
    output = Struct()
    output.update({"uptime": 4.0})
    answered = state in TERMINAL_STATES and state is not S.INDETERMINATE
    delivery = Delivery(
        TARGET,
        state,
        "" if answered else "SOME_REASON",
        3,
        NOW_MS,
        NOW_MS + 1,
        CommandAnswer(state, output, "text") if answered else None,
        False,
        42,
    )
    assert delivery_from_message(TARGET.domain, delivery_to_message(delivery)) == delivery


def test_late_result_round_trips_through_protobuf() -> None:
    delivery = Delivery(
        TARGET, S.EXPIRED, "NO_ANSWER_THEN_FAILED", 1, 1, 2, CommandAnswer(S.EXPIRED, None, "x"), True, 1
    )
    assert delivery_from_message(TARGET.domain, delivery_to_message(delivery)) == delivery


def test_state_from_a_newer_release_is_not_mistaken_for_a_known_one() -> None:
    assert delivery_from_message("d", command_pb2.Delivery(state=99)) is None  # type: ignore[arg-type]
