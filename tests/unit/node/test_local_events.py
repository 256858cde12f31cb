"""Local events in the backlog are ordered, rate-limited per program, and do not displace other reports."""

import contextlib
from pathlib import Path

import pytest

from souverix.agent.v1 import nodelink_pb2
from souverix.node.errors import EventRejected
from souverix.node.storage.backlog import Backlog
from souverix.node.storage.identity import AgentIdentity
from souverix.node.storage.statedir import StateDir
from souverix.node.work.local_events import AGENT, INFO, LONG_OUTAGE_S, MAX_PROGRAMS, LocalEvents
from souverix.trust.event_limits import MAX_TEXT_LENGTH, MAX_VALUES
from souverix.v1 import observation_pb2
from tests.unit.node.agent_fixtures import NODE, NOW_US, ManualClock, open_database, state_report


class EventHarness:
    """The events of a node, their backlog, and the clock of both."""

    def __init__(self, path: Path, max_reports: int = 100) -> None:
        store = open_database(path)
        self.clock = ManualClock()
        self.backlog = Backlog(store, AgentIdentity(store, NODE), max_reports)
        self.events = LocalEvents(NODE, self.backlog, self.clock.clock(), lambda: None)

    def tell(self, text: str, program: str = "backup", count: int = 1) -> None:
        for _ in range(count):
            self.events.submit(event(text=text, program=program))

    def recorded_events(self) -> list[observation_pb2.LocalEvent]:
        """The events that are sent to the controller, in order."""
        return [report.local_event for report in drain_backlog(self.backlog) if report.HasField("local_event")]


def drain_backlog(backlog: Backlog) -> list[nodelink_pb2.Report]:
    found = []
    while (report := backlog.next_after(backlog.acknowledged)) is not None:
        found.append(report)
        backlog.acknowledge(report.sequence)
    return found


def event(**fields: object) -> observation_pb2.LocalEvent:
    named = {"program": "backup", "type": "backup_failed", "severity": INFO, **fields}
    return observation_pb2.LocalEvent(**named)


@pytest.fixture
def desk(tmp_path: Path) -> EventHarness:
    return EventHarness(tmp_path)


def test_events_are_sent_in_order_with_the_other_reports(desk: EventHarness) -> None:
    desk.tell("first")
    desk.backlog.append(state_report("1.0"), {})
    desk.events.emit("update_applied", "1.1 runs", {"version": "1.1"})
    first, state, second = drain_backlog(desk.backlog)
    assert [first.sequence, state.sequence, second.sequence] == [1, 2, 3]
    assert first.local_event.text == "first"
    assert first.local_event.event_time.ToMicroseconds() == NOW_US
    assert (second.local_event.program, dict(second.local_event.values)) == (AGENT, {"version": "1.1"})


def test_noisy_program_is_rate_limited_and_reported(desk: EventHarness) -> None:
    desk.tell("again", "noisy", count=60)
    for _ in range(7):
        with pytest.raises(EventRejected, match="a burst of 60, then one every 60"):
            desk.tell("too much", "noisy")
    desk.tell("heard", "quiet")
    desk.events.report_rejected()
    desk.events.report_rejected()
    desk.clock.monotonic_s += 60
    desk.tell("later", "noisy")
    local_events = desk.recorded_events()
    assert [event.text for event in local_events[60:61] + local_events[62:]] == ["heard", "later"]
    assert (local_events[61].type, dict(local_events[61].values)) == ("events_refused", {"noisy": "7"})


def test_programs_that_change_their_names_are_counted_together(desk: EventHarness) -> None:
    for number in range(MAX_PROGRAMS * 3):
        with contextlib.suppress(EventRejected):
            desk.tell("", program=f"p{number}")
    desk.events.report_rejected()
    event = desk.recorded_events()[-1]
    assert event.text == f"{MAX_PROGRAMS * 2} events were rejected by the rate or backlog limit"
    assert event.values["others"] == str(MAX_PROGRAMS)


def test_events_share_a_quota_separate_from_state_reports(tmp_path: Path) -> None:
    desk = EventHarness(tmp_path, max_reports=3)
    desk.backlog.append(state_report("1.0"), {})
    for _ in range(512):
        desk.clock.monotonic_s += 60
        desk.tell("again", "noisy")
    with pytest.raises(EventRejected, match="512 events from noisy are waiting to be sent"):
        desk.tell("too much", "noisy")
    desk.tell("heard", "quiet")
    desk.backlog.append(state_report("1.1"), {})
    assert desk.backlog.superseded == 0
    assert desk.backlog.waiting == 515
    assert len(desk.recorded_events()) == 513


def test_accepted_events_survive_a_restart(tmp_path: Path) -> None:
    state = StateDir.open(tmp_path)
    backlog = Backlog(state.database, AgentIdentity(state.database, NODE))
    events = LocalEvents(NODE, backlog, ManualClock().clock(), lambda: None)
    events.submit(event(text="before"))
    state.close()
    after = EventHarness(tmp_path)
    after.tell("after")
    assert [event.text for event in after.recorded_events()] == ["before", "after"]


@pytest.mark.parametrize(
    ("fields", "problem"),
    [
        ({"program": ""}, "program must be"),
        ({"program": AGENT}, "is reserved for the agent"),
        ({"type": "two words"}, "type must be"),
        ({"text": "two\nlines"}, "text must be one line"),
        ({"text": "x" * (MAX_TEXT_LENGTH + 1)}, "at most 500"),
        ({"values": {"": "x"}}, "value names must be"),
        ({"values": {"size": "\x1b[2J"}}, "value size must be one line"),
        ({"values": {str(n): "" for n in range(MAX_VALUES + 1)}}, "more than 16 values"),
    ],
)
def test_invalid_events_are_rejected_without_using_quota(
    desk: EventHarness, fields: dict[str, object], problem: str
) -> None:
    with pytest.raises(EventRejected, match=problem):
        desk.events.submit(event(**fields))
    desk.events.report_rejected()
    assert desk.backlog.waiting == 0


def test_only_a_long_disconnection_is_reported(desk: EventHarness) -> None:
    desk.events.start_outage("the controller restarts")
    desk.events.end_outage()
    desk.events.start_outage("the controller did not answer in time")
    desk.events.start_outage("no welcome")
    desk.clock.monotonic_s += LONG_OUTAGE_S
    desk.events.end_outage()
    desk.events.end_outage()
    [event] = desk.recorded_events()
    assert event.type == "absence_ended"
    assert event.text.endswith("the controller did not answer in time")
    assert event.values["since"] == "2027-01-15T08:00:00Z"
