"""Tests the state machine, hysteresis and rate limit of links between controllers."""

from dataclasses import replace

import pytest
from hypothesis import given
from hypothesis import strategies as st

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
from souverix.internal.v1 import records_pb2

UP, DOWN, SCHEDULED = PeerLinkState.UP, PeerLinkState.DOWN, PeerLinkState.SCHEDULED
E = PeerEvidence
LIMIT_S = 10.0
CHILD = "edge-zone-a1-control"

EXPECTED = {
    (PeerLinkState.NEW, E.IN_SYNC): UP,
    (PeerLinkState.NEW, E.LOST): DOWN,
    (PeerLinkState.NEW, E.STALLED): DOWN,
    (UP, E.LOST): DOWN,
    (UP, E.STALLED): DOWN,
    (DOWN, E.BRIEF_CONTACT): DOWN,
    (DOWN, E.IN_SYNC): UP,
    **{(state, E.SYNCED): SCHEDULED for state in PeerLinkState},
    (SCHEDULED, E.IN_SYNC): UP,
    (SCHEDULED, E.OVERDUE): DOWN,
    (SCHEDULED, E.LOST): DOWN,
}


@pytest.mark.parametrize("state", PeerLinkState)
@pytest.mark.parametrize("evidence", PeerEvidence)
def test_transition_for_every_state_and_evidence(state: PeerLinkState, evidence: PeerEvidence) -> None:
    transition = TRANSITIONS.get((state, evidence))
    assert (transition.to if transition is not None else None) == EXPECTED.get((state, evidence))


def test_state_values_match_the_wire_format() -> None:
    assert {s.name: int(s) for s in (UP, DOWN)} == {
        name.removeprefix("PEER_LINK_STATE_"): number for name, number in records_pb2.PeerLinkState.items() if number
    }


def restore_links(state: PeerLinkState = UP, heard_s: float | None = 0.0) -> PeerLinks:
    links = PeerLinks()
    links.restore(CHILD, state, heard_s, 0.0)
    return links


def record_contact(links: PeerLinks, now_s: float, *, in_sync: bool = True) -> PeerChange | None:
    return links.update(CHILD, PeerContact(now_s, in_sync), LIMIT_S, now_s)


def gone(links: PeerLinks, now_s: float) -> PeerChange | None:
    return links.update(CHILD, PeerContact(None, None), LIMIT_S, now_s)


def test_lost_link_is_down_since_its_last_contact() -> None:
    links = restore_links()
    assert record_contact(links, 1.0) is None
    assert gone(links, 2.0) is None
    assert gone(links, 11.9) is None
    change = gone(links, 12.0)
    assert change is not None
    assert (change.state, change.reason, change.heard_s) == (DOWN, "connection_lost", 1.0)
    assert "limit 10 s" in change.evidence
    assert gone(links, 50.0) is None


def test_session_that_ended_between_polls_is_also_reported_as_lost() -> None:
    links = restore_links(heard_s=None)
    assert gone(links, 1.0) is None
    assert links.update(CHILD, PeerContact(1.5, None), LIMIT_S, 2.0) is None
    change = links.update(CHILD, PeerContact(1.5, None), LIMIT_S, 11.0)
    assert change is not None
    assert (change.state, change.heard_s) == (DOWN, 1.5)


def test_short_interruption_is_not_recorded() -> None:
    links = restore_links()
    assert gone(links, 1.0) is None
    assert record_contact(links, 9.0) is None
    assert gone(links, 12.0) is None
    assert gone(links, 21.9) is None


def test_link_is_up_again_once_its_backlog_has_arrived() -> None:
    links = restore_links(DOWN)
    assert record_contact(links, 1.0, in_sync=False) is None
    change = record_contact(links, 2.0, in_sync=True)
    assert change is not None
    assert (change.state, change.reason) == (UP, "connection_detected")


def test_a_link_that_is_never_idle_is_up_after_a_while() -> None:
    links = restore_links(DOWN)
    assert record_contact(links, 1.0, in_sync=False) is None
    assert record_contact(links, 10.9, in_sync=False) is None
    change = record_contact(links, 11.0, in_sync=False)
    assert change is not None
    assert change.state is UP


def test_brief_connection_updates_the_last_contact_of_a_down_link() -> None:
    links = restore_links(DOWN)
    assert record_contact(links, 20.0, in_sync=False) is None
    assert gone(links, 21.0) is None
    change = gone(links, 31.0)
    assert change is not None
    assert (change.state, change.reason, change.heard_s) == (DOWN, "scheduled_connection_closed", 20.0)
    assert gone(links, 60.0) is None


def test_peer_that_never_connected_is_not_reported_as_lost() -> None:
    links = restore_links(heard_s=None)
    assert gone(links, 1.0) is None
    assert gone(links, 100.0) is None


def test_stalled_process_starts_the_grace_period_when_it_resumes() -> None:
    links = restore_links()
    assert record_contact(links, 1.0) is None
    assert gone(links, 500.0) is None
    assert gone(links, 510.0) is not None


def test_flapping_is_rate_limited_and_the_final_state_is_always_recorded() -> None:
    links = restore_links()
    now_s, records = 0.0, []
    for _ in range(100):
        for _ in range(12):
            now_s += 1.0
            records.append(gone(links, now_s))
        now_s += 1.0
        records.append(record_contact(links, now_s))
    written = [record for record in records if record is not None]
    assert len(written) <= RECORDS_BURST + 2 * (now_s / 30 + 1)
    last = written[-1].state
    for _ in range(60):
        now_s += 1.0
        change = record_contact(links, now_s)
        last = change.state if change is not None else last
    assert last is UP


def test_rate_limit_never_delays_the_loss_of_a_link_that_is_recorded_as_up() -> None:
    links, now_s, state = restore_links(), 0.0, UP
    for _ in range(100):
        for _ in range(12):
            now_s += 1.0
            state = change.state if (change := gone(links, now_s)) else state
        assert state is not UP
        now_s += 1.0
        state = change.state if (change := record_contact(links, now_s)) else state


def test_periodic_link_is_recorded_once_per_sync_and_is_down_when_overdue() -> None:
    links, changes = restore_links(), []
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


def test_sync_missed_during_local_downtime_gets_a_grace_period_after_startup() -> None:
    links, missed = PeerLinks(), NextSync.restore(-5000.0, 900.0, 0.0)
    links.restore(CHILD, SCHEDULED, -5900.0, 0.0, missed)
    contact = PeerContact(None, None, missed)
    assert [s for s in range(300) if links.update(CHILD, contact, LIMIT_S, s)] == [120]


def record_contact_with_backlog(links: PeerLinks, now_s: float) -> PeerChange | None:
    return links.update(CHILD, PeerContact(now_s, in_sync=False, has_backlog=True), LIMIT_S, now_s)


def test_a_link_is_not_up_while_the_backlog_of_its_outage_arrives() -> None:
    links = restore_links(DOWN)
    assert [record_contact_with_backlog(links, now_s) for now_s in (100.0, 111.0, 900.0)] == [None] * 3
    change = record_contact(links, 901.0, in_sync=False)
    assert change is not None
    assert change.state is UP


def test_connection_that_leaves_a_backlog_does_not_advance_freshness() -> None:
    links = restore_links(DOWN)
    record_contact_with_backlog(links, 100.0)
    for now_s in (101.0, 200.0):
        assert links.update(CHILD, PeerContact(100.5, None), LIMIT_S, now_s) is None


def test_periodic_sync_with_a_backlog_is_recorded_with_its_end_time() -> None:
    links = restore_links(SCHEDULED)
    record_contact_with_backlog(links, 100.0)
    change = links.update(CHILD, PeerContact(100.5, None, NextSync.after(900, 100.5)), LIMIT_S, 101.0)
    assert change is not None
    assert (change.state, change.heard_s) == (SCHEDULED, 100.5)


@given(
    state=st.sampled_from(PeerLinkState),
    heard_s=st.sampled_from([None, 0.0]),
    periods=st.lists(
        st.tuples(
            st.sampled_from(["closed", "brief contact", "synced", "backlog", "busy", "in sync"]),
            st.sampled_from([1, 2, 12, 100]),
        ),
        max_size=25,
    ),
)
def test_updating_only_when_due_records_the_same_changes_as_polling(
    state: PeerLinkState, heard_s: float | None, periods: list[tuple[str, int]]
) -> None:
    polled, scheduled = PeerLinks(), PeerLinks()
    contact = PeerContact(None, None, NextSync.after(20, 0) if state is SCHEDULED else None)
    for links in (polled, scheduled):
        links.restore(CHILD, state, heard_s, 0.0, contact.next_sync)
    now_s = 0.0
    due_s: float | None = now_s
    for activity, duration_s in periods:
        in_sync = {"backlog": False, "busy": False, "in sync": True}.get(activity)
        if (in_sync is None) != (contact.in_sync is None):
            due_s = now_s
        contact = replace(contact, in_sync=in_sync, has_backlog=activity == "backlog")
        if activity in ("brief contact", "synced"):
            next_sync = NextSync.after(20, now_s) if activity == "synced" else None
            contact, due_s = PeerContact(now_s, None, next_sync), now_s
        for _ in range(duration_s):
            now_s, change = now_s + 1, None
            if in_sync is not None:
                contact = replace(contact, heard_s=now_s)
            if due_s is not None and due_s <= now_s:
                change = scheduled.update(CHILD, contact, LIMIT_S, now_s)
                due_s = scheduled.compute_next_update_s(CHILD, contact, now_s)
            assert change == polled.update(CHILD, contact, LIMIT_S, now_s)
