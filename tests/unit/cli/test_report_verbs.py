"""`get availability`."""

from __future__ import annotations

import csv
from datetime import timedelta
from pathlib import Path
from typing import Any

import pytest

from souverix.cli.exit_codes import ExitCode
from souverix.v1 import availability_pb2
from tests.unit.cli.conftest import Serve
from tests.unit.cli.scripted import ScriptedController, ctl

Response = availability_pb2.ReportAvailabilityResponse


def node(name: str, domain: str, up_h: float, down_h: float, unknown_h: float = 0) -> Response:
    found = availability_pb2.NodeAvailability(node=name, domain=domain, outages=2, earlier_events_missing=unknown_h > 0)
    for span, hours in ((found.up, up_h), (found.down, down_h), (found.unknown, unknown_h)):
        span.FromTimedelta(timedelta(hours=hours))
    return Response(node=found)


def summary(**fields: Any) -> Response:
    return Response(summary=availability_pb2.AvailabilitySummary(**fields))


async def test_nodes_are_written_to_a_file_and_domains_are_shown(
    serve: Serve, controller: ScriptedController, tmp_path: Path
) -> None:
    nodes = node("n2", "a1", 99, 1), node("n1", "a1", 1, 0, 9), node("n3", "a2", 0, 0, 10)
    controller.on(availability_pb2.ReportAvailabilityRequest, [*nodes, summary(nodes=3, incomplete_nodes=2)])
    path = tmp_path / "out.csv"
    result = await ctl(
        "get", "availability", "--month", "2025-12", "--domain", "region-a", "--subtree", "--out", str(path),
        "--server", await serve(controller),
    )  # fmt: skip
    assert result.exit_code == ExitCode.OK
    (request,) = controller.requests(availability_pb2.ReportAvailabilityRequest)
    assert (request.domain, request.include_subtree) == ("region-a", True)
    assert request.start_time.ToJsonString() == "2025-12-01T00:00:00Z"
    assert request.end_time.ToJsonString() == "2026-01-01T00:00:00Z"
    assert "99.009 %" in result.out
    assert "2 nodes" in result.err
    with path.open(newline="") as file:
        rows = [tuple(row.values()) for row in csv.DictReader(file)]
    assert rows == [
        ("2025-12", "a1", "n1", "100.000", "3600.0", "0.0", "32400.0", "2", "no"),
        ("2025-12", "a1", "n2", "99.000", "356400.0", "3600.0", "0.0", "2", "yes"),
        ("2025-12", "a2", "n3", "", "0.0", "0.0", "36000.0", "2", "no"),
    ]


async def test_default_month_is_shown(serve: Serve, controller: ScriptedController) -> None:
    controller.on(availability_pb2.ReportAvailabilityRequest, [summary()])
    result = await ctl("get", "availability", "--server", await serve(controller))
    (request,) = controller.requests(availability_pb2.ReportAvailabilityRequest)
    assert f"showing {request.start_time.ToDatetime():%Y-%m}," in result.err


async def test_interrupted_report_leaves_no_file(serve: Serve, controller: ScriptedController, tmp_path: Path) -> None:
    controller.on(availability_pb2.ReportAvailabilityRequest, [node("n1", "a1", 1, 0)])
    path = tmp_path / "out.csv"
    result = await ctl("get", "availability", "--out", str(path), "--server", await serve(controller))
    assert result.exit_code == ExitCode.FAILED
    assert not path.exists()


@pytest.mark.parametrize("month", ["november", "2026-13", "9999-01"])
async def test_invalid_or_future_month_is_rejected(serve: Serve, controller: ScriptedController, month: str) -> None:
    result = await ctl("get", "availability", "--month", month, "--server", await serve(controller))
    assert result.exit_code == ExitCode.USAGE
    assert month in result.err
