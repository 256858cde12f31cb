"""A report's change time advances only if the report can start or end a drift."""

from unittest import mock

import pytest

from controller.fleet.state_view import timestamp
from controller.fleet.twin.drift_onset import set_change_time
from controller.fleet.twin.value_limits import DomainLimits
from souverix.v1.node_pb2 import ActualState
from souverix.v1.policy_pb2 import PolicySpec

#: 2027-01-15T08:00:00Z
NOW_MS = 1_800_000_000_000
EARLIER_MS = NOW_MS - 600_000


def build_report(backup_date: str) -> ActualState:
    return ActualState(components=[{"name": "db", "values": {"backup": backup_date}}])


@pytest.mark.parametrize(
    ("backup_date", "change_ms"), [("2027-01-15T07:59:00Z", EARLIER_MS), ("2027-01-01T00:00:00Z", NOW_MS)]
)
def test_a_new_date_is_a_change_only_if_it_crosses_its_limit(backup_date: str, change_ms: int) -> None:
    spec = PolicySpec(value_limits=[{"value": "db.backup", "max_age": {"seconds": 86_400}}])
    limits = DomainLimits([mock.Mock(get_effective_spec=lambda _: spec)])
    previous, report = build_report("2027-01-15T07:00:00Z"), build_report(backup_date)
    previous.change_time.CopyFrom(timestamp(EARLIER_MS))

    set_change_time(report, previous, limits, NOW_MS)

    assert report.change_time.ToMilliseconds() == change_ms
