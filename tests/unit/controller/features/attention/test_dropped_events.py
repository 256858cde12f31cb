"""Several controllers report the same loss, and the queue shows it once."""

from typing import Any

import pytest

from controller.features.attention.checks.controllers import DROPPED_EVENTS_ITEM_TTL_MS, EVENTS_DROPPED
from controller.features.attention.conditions import CheckResult
from controller.features.attention.sources import SourceEvaluator
from controller.fleet.attention.rules import AttentionLimits
from federation.events.aspects import DROPPED_EVENTS
from souverix.internal.v1.records_pb2 import DroppedEvents
from tests.support.fakes.memory_controller import ROOT, MemoryController, child_controller, root_controller


class Reports:
    """The root's attention items, which are updated only by commits and timers."""

    def __init__(self) -> None:
        self.root = root_controller()
        self.region = child_controller(self.root, "region", "a")
        self._sources = SourceEvaluator(self.root.state, lambda *_: [], AttentionLimits(), ROOT, lambda _: 0)
        self._results: dict[str, CheckResult] = {}

    def write(self, at: MemoryController, names: str, reporter: str = "", **fields: Any) -> None:
        record = DroppedEvents(**{"domain": "a", "voided": True, "count": len(names), **fields})
        for name in names:
            record.events.add(subject=f"policies/{name}", principal="user:test")
        subject = f"drops/{reporter or at.name}/a/voided"
        at.submit(lambda p: p.write("a", subject, DROPPED_EVENTS, record, principal=f"controller:{at.name}"))
        self.root.receive_from(at)
        assert self.root.last_applied
        self._sources.start_slice(self.root.now_ms)
        self._results.update(map(self._sources.evaluate, self._sources.affected_sources(self.root.last_applied)))

    def list_shown(self) -> list[str]:
        self._sources.start_slice(self.root.now_ms)
        for source, result in self._results.items():
            if result.requeue_at_ms and result.requeue_at_ms <= self.root.now_ms:
                self._results[source] = self._sources.evaluate(source)[1]
        items = (item for result in self._results.values() for item in result.conditions)
        return [item.message.split()[0] for item in items if item.kind is EVENTS_DROPPED]


@pytest.mark.parametrize("names", ["xy", "x"])
def test_a_report_is_hidden_only_while_an_ancestor_reports_its_events(names: str) -> None:
    reports = Reports()
    reports.write(reports.region, names)
    reports.write(reports.root, "xy")
    assert reports.list_shown() == [reports.root.name]
    reports.write(reports.root, "")
    assert reports.list_shown() == ["region"]


def test_a_later_report_outlasts_the_ancestors() -> None:
    reports = Reports()
    reports.write(reports.root, "x")
    reports.region.now_ms += 2_000
    reports.write(reports.region, "x")
    assert reports.list_shown() == [reports.root.name]
    reports.root.now_ms += DROPPED_EVENTS_ITEM_TTL_MS + 1_000
    assert reports.list_shown() == ["region"]


@pytest.mark.parametrize(
    ("names", "fields"),
    [
        ("xz", {}),
        ("xyz", {}),
        ("xy", {"count": 3}),
        ("x", {"truncated": True}),
        ("xy", {"late_batch_limit_reached": True}),
    ],
)
def test_a_report_of_other_events_is_shown(names: str, fields: dict[str, Any]) -> None:
    reports = Reports()
    reports.write(reports.root, "xy")
    reports.write(reports.region, names, **fields)
    assert set(reports.list_shown()) == {reports.root.name, "region"}


def test_a_report_under_an_ancestors_name_hides_nothing() -> None:
    reports = Reports()
    reports.write(reports.region, "x")
    reports.write(reports.region, "x", reporter=reports.root.name)
    assert reports.list_shown() == ["region", "region"]
