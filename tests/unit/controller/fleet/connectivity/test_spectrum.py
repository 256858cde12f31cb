"""Tests every mode and kind of evidence in the connectivity state machine."""

import pytest

from controller.fleet.connectivity.spectrum import TRANSITIONS, LinkEvidence, Mode
from souverix.v1 import connectivity_pb2

E, M = LinkEvidence, Mode

#: The mode that each kind of evidence leads to. Unlisted combinations change nothing.
EXPECTED: dict[Mode, dict[LinkEvidence, Mode]] = {
    M.UNKNOWN: {E.LINKED: M.LIVE, E.LINKED_HIGH_LATENCY: M.DELAYED, E.LINKED_WITH_BACKLOG: M.RETURNING},
    M.LIVE: {
        E.LINKED_WITH_BACKLOG: M.RETURNING,
        E.ROUND_TRIP_LONG: M.DELAYED,
        E.LOST: M.AUTONOMOUS,
        E.STOPPED: M.DISCONNECTED,
    },
    M.DELAYED: {
        E.LINKED_WITH_BACKLOG: M.RETURNING,
        E.ROUND_TRIP_SHORT: M.LIVE,
        E.LOST: M.AUTONOMOUS,
        E.STOPPED: M.DISCONNECTED,
    },
    M.EDGE_CACHED: {
        E.LINKED: M.LIVE,
        E.LINKED_HIGH_LATENCY: M.DELAYED,
        E.LINKED_WITH_BACKLOG: M.RETURNING,
        E.CONNECTION_PROLONGED: M.EDGE_CACHED,
        E.CONNECTION_FINISHED: M.EDGE_CACHED,
        E.CONNECTION_OVERDUE: M.AUTONOMOUS,
        E.STOPPED: M.DISCONNECTED,
    },
    M.AUTONOMOUS: {
        E.LINKED: M.LIVE,
        E.LINKED_HIGH_LATENCY: M.DELAYED,
        E.LINKED_WITH_BACKLOG: M.RETURNING,
        E.SILENT_TOO_LONG: M.DISCONNECTED,
    },
    M.DISCONNECTED: {E.LINKED: M.LIVE, E.LINKED_HIGH_LATENCY: M.DELAYED, E.LINKED_WITH_BACKLOG: M.RETURNING},
    M.RETURNING: {
        E.BACKLOG_ARRIVES: M.REPLAYING,
        E.BACKLOG_REPLAYED: M.LIVE,
        E.BACKLOG_REPLAYED_HIGH_LATENCY: M.DELAYED,
        E.LOST: M.AUTONOMOUS,
        E.STOPPED: M.DISCONNECTED,
    },
    M.REPLAYING: {
        E.BACKLOG_REPLAYED: M.LIVE,
        E.BACKLOG_REPLAYED_HIGH_LATENCY: M.DELAYED,
        E.LOST: M.AUTONOMOUS,
        E.STOPPED: M.DISCONNECTED,
    },
}
for other_mode in set(Mode) - {M.EDGE_CACHED}:
    EXPECTED[other_mode][E.LINKED_ON_SCHEDULE] = M.EDGE_CACHED


@pytest.mark.parametrize("mode", Mode)
def test_transition_for_every_mode_and_evidence(mode: Mode) -> None:
    transitions = {evidence: TRANSITIONS.get((mode, evidence)) for evidence in LinkEvidence}
    assert {e: transition.to for e, transition in transitions.items() if transition} == EXPECTED[mode]


def test_every_transition_has_a_reason_code_and_a_description() -> None:
    for transition in TRANSITIONS.values():
        assert transition.reason.replace("_", "").isalpha()
        assert transition.reason.islower()
        assert transition.description


def test_modes_match_the_api_schema() -> None:
    words = {m.value: m.name for m in Mode if m is not Mode.UNKNOWN}
    values = connectivity_pb2.ConnectivityMode.items()
    assert words == {v: n.removeprefix("CONNECTIVITY_MODE_") for n, v in values if v}


def test_every_mode_but_unknown_can_be_reached_and_left() -> None:
    entered = {transition.to for transition in TRANSITIONS.values()}
    left = {mode for mode, _ in TRANSITIONS}
    assert entered == set(Mode) - {Mode.UNKNOWN}
    assert left == set(Mode)
