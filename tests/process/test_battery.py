"""The battery goes from sysfs through the real agent to filters, tables and rollouts."""

from __future__ import annotations

import csv
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

import pytest

from tests.process.ctl import Ctl
from tools.lab.federation import LocalFederation
from tools.lab.layout import DomainPlan
from tools.lab.waiting import wait_until

ROOT = "global"
ROLLOUT = f"{ROOT}/version-2"


@dataclass
class Fleet:
    """Three nodes: with a full battery, with an empty one, and with none."""

    directory: Path
    ctl: Ctl

    def charge(self, node: str, battery_pct: int) -> None:
        supply = self.directory / node / "sys/class/power_supply/BAT0"
        supply.mkdir(parents=True, exist_ok=True)
        (supply / "type").write_text("Battery\n")
        (supply / "next").write_text(f"{battery_pct}\n")
        (supply / "next").replace(supply / "capacity")

    def batteries(self, *options: str) -> dict[str, str]:
        rows = csv.DictReader(self.ctl("get", "nodes", "-o", "csv", *options).out.splitlines())
        return {row["ID"]: row["BATTERY"] for row in rows}

    def updating(self) -> list[str]:
        """Returns the nodes to which the rollout has given its version."""
        return list(self.batteries("--filter", "target_version = 2.0"))


@pytest.fixture
def fleet(tmp_path: Path) -> Iterator[Fleet]:
    plan = DomainPlan(ROOT, kind="global", level="global", log="sqlite")
    with LocalFederation(tmp_path, [plan]) as federation:
        federation.start_all()
        fleet = Fleet(tmp_path / "hosts", Ctl(federation.server(ROOT)))
        fleet.charge("charged", 90)
        fleet.charge("empty", 0)
        for node in ("charged", "empty", "mains"):
            options = ("--report-interval", "0.2", str(fleet.directory / node))
            federation.start_agent(ROOT, node, *options, module="tests.process.agent_with_sysfs")
        wait_until(lambda: len(fleet.batteries("--filter", "health:*")) == 3, "all reports")
        yield fleet


@pytest.mark.system
def test_a_rollout_waits_for_the_battery_that_the_agent_reports(fleet: Fleet) -> None:
    ordered = fleet.batteries("--order-by", "battery")
    assert list(ordered.items()) == [("empty", "0"), ("charged", "90"), ("mains", "")]
    assert list(fleet.batteries("--filter", "battery < 30")) == ["empty"]
    assert list(fleet.batteries("--filter", "battery:*")) == ["charged", "empty"]
    attention = ("get", "attention", "--kind", "node-battery-low")
    wait_until(lambda: "nodes/empty" in fleet.ctl(*attention).out, "an item of attention")

    fleet.ctl("set", "domain", ROOT, "--min-battery", "30")
    fleet.ctl("create", "rollout", ROLLOUT, "--target-version", "2.0")
    wait_until(lambda: fleet.updating() == ["charged", "mains"], "the nodes with enough power")
    explained = fleet.ctl("rollout", "explain", ROLLOUT).out
    assert "its battery has 0 %, and a change needs 30 %" in explained
    assert "empty" not in fleet.updating()

    fleet.charge("empty", 35)
    wait_until(lambda: "empty" in fleet.updating(), "the charged node")
