"""Tests the session state machine and the frames allowed in each state."""

import pytest

from controller.nodelink.session_states import (
    ALLOWED_FRAMES,
    FINAL_STATES,
    TRANSITIONS,
    UNLOCKED_STATES,
    NodeSession,
    SessionState,
    SessionTrigger,
)
from souverix.agent.v1 import nodelink_pb2
from souverix.v1 import reconnect_pb2

S, T = SessionState, SessionTrigger

#: The state that each trigger leads to. Unlisted combinations change nothing.
EXPECTED: dict[SessionState, dict[SessionTrigger, SessionState]] = {
    S.GREETED: {T.CAPACITY_FREE: S.CHALLENGED, T.RATE_LIMITED: S.DEFERRED, T.REJECTED: S.REJECTED, T.LOST: S.ENDED},
    S.CHALLENGED: {
        T.PROVED_IN_SYNC: S.LIVE,
        T.PROVED_WITH_BACKLOG: S.ADMITTED,
        T.PROVED_ISOLATED: S.QUARANTINED,
        T.REJECTED: S.REJECTED,
        T.LOST: S.ENDED,
    },
    S.ADMITTED: {T.SLOT_GRANTED: S.REPLAYING, T.LOST: S.ENDED},
    S.REPLAYING: {
        T.CHUNK_STAGED: S.REPLAYING,
        T.END_VERIFIED: S.RECONCILING,
        T.VIOLATION: S.QUARANTINED,
        T.LOST: S.ENDED,
    },
    S.RECONCILING: {T.MORE_BACKLOG: S.ADMITTED, T.BACKLOG_APPLIED: S.LIVE, T.LOST: S.ENDED},
    S.LIVE: {T.LOST: S.ENDED},
    S.QUARANTINED: {T.RELEASED: S.ENDED, T.LOST: S.ENDED},
    S.DEFERRED: {},
    S.REJECTED: {},
    S.ENDED: {},
}


@pytest.mark.parametrize("state", SessionState)
def test_transition_for_every_state_and_step(state: SessionState) -> None:
    for step in SessionTrigger:
        session = NodeSession(b"token")
        session.state = state
        led_to = EXPECTED[state].get(step)
        assert session.transition(step) is (led_to is not None), step
        assert session.state is (led_to or state), step


def test_every_transition_has_a_reason_and_final_states_are_terminal() -> None:
    assert all(transition.description for transition in TRANSITIONS.values())
    assert {before for before, _ in TRANSITIONS} == set(SessionState) - FINAL_STATES


def test_session_unlocks_only_when_its_backlog_is_applied() -> None:
    ways = {
        (before, step)
        for (before, step), transition in TRANSITIONS.items()
        if transition.to is S.LIVE and before is not S.LIVE
    }
    assert ways == {(S.CHALLENGED, T.PROVED_IN_SYNC), (S.RECONCILING, T.BACKLOG_APPLIED)}
    assert frozenset({S.LIVE, S.QUARANTINED}) == UNLOCKED_STATES


@pytest.mark.parametrize("state", SessionState)
def test_reports_and_results_are_not_allowed_while_locked(state: SessionState) -> None:
    session = NodeSession(b"token")
    session.state = state
    assert session.allows_frame("report") is (state is S.LIVE)
    assert session.allows_frame("result") is (state in UNLOCKED_STATES)
    assert session.allows_frame("replay_chunk") is (state in (S.REPLAYING, S.QUARANTINED))


def test_allowed_frames_and_states_match_the_api_schema() -> None:
    kinds = {f.name for f in nodelink_pb2.ConnectRequest.DESCRIPTOR.oneofs[0].fields}
    assert set().union(*ALLOWED_FRAMES.values()) == kinds - {"hello", "proof", "signed", "fragment", "receipt"}
    names = {f"SESSION_STATE_{state.name}": int(state) for state in SessionState}
    wire = dict(reconnect_pb2.SessionState.items())
    assert wire == {"SESSION_STATE_UNSPECIFIED": 0, **names}
