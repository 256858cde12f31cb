"""Tests attention items for commands that did not succeed."""

from controller.features.attention.conditions import CheckResult
from controller.features.attention.sources import SourceEvaluator
from controller.fleet.attention.rules import AttentionLimits, Severity
from controller.fleet.state_view import timestamp
from federation.events.aspects import COMMAND, DELIVERY
from souverix.internal.v1.records_pb2 import CommandRecord
from souverix.v1 import command_pb2
from tests.support.fakes.memory_controller import ROOT, START_MS, root_controller

NOW_MS = START_MS + 1000
END_MS = NOW_MS + int(AttentionLimits().outcome_shown_for_s * 1000)
FAILED = command_pb2.DELIVERY_STATE_FAILED
EXPIRED = command_pb2.DELIVERY_STATE_EXPIRED
INDETERMINATE = command_pb2.DELIVERY_STATE_INDETERMINATE
SUCCEEDED = command_pb2.DELIVERY_STATE_SUCCEEDED


class Command:
    """One command in a log, and the checks that follow it."""

    def __init__(self) -> None:
        self._root = root_controller()
        self._sources = SourceEvaluator(
            self._root.state, lambda *_: [], AttentionLimits(), ROOT, count_nodes=lambda _: 0
        )

    def issue(self, action: command_pb2.Action) -> None:
        record = CommandRecord(command_id="c1", action=action, nodes=["n1"])
        self._root.submit(lambda p: p.write(ROOT, "commands/c1", COMMAND, record, principal="x"))

    def deliver(self, node: str, state: command_pb2.DeliveryState, ended_ms: int = NOW_MS) -> None:
        """Records an outcome. With `ended_ms` 0, it states no time."""
        time = timestamp(ended_ms) if ended_ms else None
        delivery = command_pb2.Delivery(state=state, update_time=time)
        subject = f"commands/c1/{node}"
        self._root.submit(lambda p: p.write(ROOT, subject, DELIVERY, delivery, principal="x"))
        assert self._root.last_applied is not None
        (source,) = self._sources.affected_sources(self._root.last_applied)
        self._sources.start_slice(NOW_MS)
        self._source, _ = self._sources.evaluate(source)

    def check(self, now_ms: int = NOW_MS) -> CheckResult:
        self._sources.start_slice(now_ms)
        return self._sources.evaluate(self._source)[1]


def test_command_that_failed_on_several_nodes_raises_one_condition() -> None:
    command = Command()
    for number in range(4):
        command.deliver(f"n{number}", FAILED, NOW_MS - number)
    command.deliver("n9", INDETERMINATE)
    command.deliver("fine", SUCCEEDED)
    result = command.check()
    (found,) = result.conditions
    assert (found.subject, found.nodes, found.severity) == ("commands/c1", 5, Severity.HIGH)
    assert found.since_ms == NOW_MS - 3
    assert found.message == "1 INDETERMINATE, 4 FAILED; affected nodes: n0, n1, n2 and 2 more"
    assert result.requeue_at_ms == END_MS


def test_an_unanswered_ping_is_not_severe() -> None:
    command = Command()
    command.issue(command_pb2.Action(ping={}))
    command.deliver("n1", INDETERMINATE)
    assert command.check().conditions[0].severity is Severity.LOW


def test_failed_command_is_reported_temporarily() -> None:
    command = Command()
    command.deliver("n1", EXPIRED)
    assert command.check(END_MS - 1).conditions
    assert command.check(END_MS) == CheckResult()
    assert command.check() == CheckResult()


def test_delivery_defaults_to_its_event_time_and_success_clears_the_condition() -> None:
    command = Command()
    command.deliver("n1", FAILED, 0)
    assert command.check().conditions[0].since_ms == START_MS
    command.deliver("n1", SUCCEEDED)
    assert command.check() == CheckResult()
