"""Links between controllers as one end sees them: every state by every piece of evidence, hysteresis, and its bound."""

from __future__ import annotations

import pytest

from controller.fleet.connectivity.peer_links import (
    RECORDS_BURST,
    TRANSITIONS,
    NextSync,
    PeerChange,
    PeerContact,
    PeerEvidence,
    PeerLinks,
    PeerLinkState,
)
from souverix.internal.v1 import facts_pb2

UP, DOWN, SCHEDULED = PeerLinkState.UP, PeerLinkState.DOWN, PeerLinkState.SCHEDULED
E = PeerEvidence
LIMIT_S = 10.0
CHILD = "edge-zone-a1-control"

EXPECTED = {
    (UP, E.LOST): DOWN,
    (DOWN, E.BRIEF_CONTACT): DOWN,
    (DOWN, E.IN_SYNC): UP,
    **{(state, E.SYNCED): SCHEDULED for state in PeerLinkState},
    (SCHEDULED, E.IN_SYNC): UP,
    (SCHEDULED, E.OVERDUE): DOWN,
    (SCHEDULED, E.LOST): DOWN,
}


@pytest.mark.parametrize("state", PeerLinkState)
@pytest.mark.parametrize("evidence", PeerEvidence)
def test_every_state_by_every_piece_of_evidence(
    state: PeerLinkState, evidence: PeerEvidence
) -> None:
    transition = TRANSITIONS.get((state, evidence))
    assert (transition.to if transition is not None else None) == EXPECTED.get((state, evidence))


def test_numbers_are_the_wires() -> None:
    assert {s.name: int(s) for s in (UP, DOWN)} == {
        name.removeprefix("PEER_LINK_STATE_"): number
        for name, number in facts_pb2.PeerLinkState.items()
        if number
    }


def watched(state: PeerLinkState = UP, heard_s: float | None = 0.0) -> PeerLinks:
    links = PeerLinks()
    links.restore(CHILD, state, heard_s, 0.0)
    return links


def linked(links: PeerLinks, now_s: float, *, in_sync: bool = True) -> PeerChange | None:
    return links.update(CHILD, PeerContact(now_s, in_sync), LIMIT_S, now_s)


def gone(links: PeerLinks, now_s: float) -> PeerChange | None:
    return links.update(CHILD, PeerContact(None, None), LIMIT_S, now_s)


def test_a_link_that_is_gone_for_long_is_down_since_it_was_last_heard() -> None:
    links = watched()
    assert linked(links, 1.0) is None
    assert gone(links, 2.0) is None
    assert gone(links, 11.9) is None
    change = gone(links, 12.0)
    assert change is not None
    assert (change.state, change.reason, change.heard_s) == (DOWN, "connection_lost", 1.0)
    assert "limit 10 s" in change.evidence
    assert gone(links, 50.0) is None


def test_a_session_that_no_look_found_is_lost_as_well() -> None:
    links = watched(heard_s=None)
    assert gone(links, 1.0) is None
    assert links.update(CHILD, PeerContact(1.5, None), LIMIT_S, 2.0) is None
    change = links.update(CHILD, PeerContact(1.5, None), LIMIT_S, 11.0)
    assert change is not None
    assert (change.state, change.heard_s) == (DOWN, 1.5)


def test_a_short_gap_is_no_news() -> None:
    links = watched()
    assert gone(links, 1.0) is None
    assert linked(links, 9.0) is None
    assert gone(links, 12.0) is None
    assert gone(links, 21.9) is None


def test_it_is_up_again_when_what_waited_has_arrived() -> None:
    links = watched(DOWN)
    assert linked(links, 1.0, in_sync=False) is None
    change = linked(links, 2.0, in_sync=True)
    assert change is not None
    assert (change.state, change.reason) == (UP, "connection_detected")


def test_a_link_that_is_never_idle_is_up_after_a_while() -> None:
    links = watched(DOWN)
    assert linked(links, 1.0, in_sync=False) is None
    assert linked(links, 10.9, in_sync=False) is None
    change = linked(links, 11.0, in_sync=False)
    assert change is not None
    assert change.state is UP


def test_a_visit_too_short_to_be_a_link_moves_the_time_since_when_nothing_is_known() -> None:
    links = watched(DOWN)
    assert linked(links, 20.0, in_sync=False) is None
    assert gone(links, 21.0) is None
    change = gone(links, 31.0)
    assert change is not None
    assert (change.state, change.reason, change.heard_s) == (
        DOWN,
        "scheduled_connection_closed",
        20.0,
    )
    assert gone(links, 60.0) is None


def test_a_peer_that_was_never_heard_is_not_lost() -> None:
    links = watched(heard_s=None)
    assert gone(links, 1.0) is None
    assert gone(links, 100.0) is None


def test_a_process_that_was_held_up_counts_absence_from_when_it_finds_it() -> None:
    links = watched()
    assert linked(links, 1.0) is None
    assert gone(links, 500.0) is None
    assert gone(links, 510.0) is not None


def test_a_flapping_link_is_recorded_at_a_bounded_rate_and_its_last_state_always() -> None:
    links = watched()
    now_s, records = 0.0, []
    for _ in range(100):
        for _ in range(12):
            now_s += 1.0
            records.append(gone(links, now_s))
        now_s += 1.0
        records.append(linked(links, now_s))
    told = [record for record in records if record is not None]
    assert len(told) <= RECORDS_BURST + now_s / 30 + 1
    last = told[-1].state
    for _ in range(60):
        now_s += 1.0
        change = linked(links, now_s)
        last = change.state if change is not None else last
    assert last is UP


def test_a_periodic_link_is_recorded_once_for_each_sync_and_is_down_when_one_is_overdue() -> None:
    links, changes = watched(), []
    for now_s in range(3000):
        synced_s = min(now_s // 900, 1) * 900.0
        contact = PeerContact(synced_s, None, NextSync.after(900.0, synced_s))
        if change := links.update(CHILD, contact, LIMIT_S, now_s):
            changes.append((now_s, change.state, change.reason, change.heard_s))
    assert changes == [
        (0, SCHEDULED, "synced", 0.0),
        (900, SCHEDULED, "synced", 900.0),
        (1920, DOWN, "sync_overdue", 900.0),
    ]


def test_a_sync_that_was_due_while_this_end_was_away_gets_its_grace_after_the_start() -> None:
    links, missed = PeerLinks(), NextSync.restore(-5000.0, 900.0, 0.0)
    links.restore(CHILD, SCHEDULED, -5900.0, 0.0, missed)
    contact = PeerContact(None, None, missed)
    assert [s for s in range(300) if links.update(CHILD, contact, LIMIT_S, s)] == [120]


def draining(links: PeerLinks, now_s: float) -> PeerChange | None:
    return links.update(CHILD, PeerContact(now_s, in_sync=False, has_backlog=True), LIMIT_S, now_s)


def test_a_link_is_not_up_while_the_backlog_of_its_outage_arrives() -> None:
    links = watched(DOWN)
    assert [draining(links, now_s) for now_s in (100.0, 111.0, 900.0)] == [None] * 3
    change = linked(links, 901.0, in_sync=False)
    assert change is not None
    assert change.state is UP


def test_a_visit_that_leaves_a_backlog_makes_nothing_known() -> None:
    links = watched(DOWN)
    draining(links, 100.0)
    for now_s in (101.0, 200.0):
        assert links.update(CHILD, PeerContact(100.5, None), LIMIT_S, now_s) is None


def test_a_periodic_sync_that_had_a_backlog_is_recorded_with_its_end() -> None:
    links = watched(SCHEDULED)
    draining(links, 100.0)
    change = links.update(
        CHILD, PeerContact(100.5, None, NextSync.after(900, 100.5)), LIMIT_S, 101.0
    )
    assert change is not None
    assert (change.state, change.heard_s) == (SCHEDULED, 100.5)
