"""Helpers that edit a resource on both sides of a partition, and inspect the outcome."""

from typing import Any

import pytest

from controller.fleet.stamping import StampingCheck
from souverix.cli.exit_codes import ExitCode
from souverix.v1 import conflict_pb2
from tests.fleet.fleet import Controller, Fleet
from tests.fleet.partitions import partitioned


def stop_stamping(monkeypatch: pytest.MonkeyPatch) -> None:
    """Makes all controllers write as they do beside release 0.1.0, so that one whole value wins a conflict."""
    monkeypatch.setattr(StampingCheck, "__call__", lambda *_: False)


def conflict_id(at: Controller) -> str:
    """Returns the ID of the newest conflict or automatic merge."""
    return at.api.ListConflicts(conflict_pb2.ListConflictsRequest()).conflicts[0].name.removeprefix("conflicts/")


def diverge(fleet: Fleet, zone: Controller, command: str, at_root: str, at_zone: str) -> str:
    """Runs a command with different arguments on both sides of a partition, the zone last. Returns the record's ID."""
    with partitioned(fleet, zone):
        fleet.root.ctl(f"{command} {at_root}")
        fleet.advance(seconds=1)
        zone.ctl(f"{command} {at_zone}")
    return conflict_id(zone)


def comparison_of(at: Controller, conflict: str) -> Any:
    return at.api.GetConflict(conflict_pb2.GetConflictRequest(name=f"conflicts/{conflict}")).comparison


def config_of(at: Controller, policy: str) -> Any:
    return at.ctl("get policy -o json", policy).json["policy"]["spec"]["components"]["app"]["configuration"]


def merge_error(at: Controller, conflict: str) -> str:
    return at.ctl("set conflict --keep-both", conflict, code=ExitCode.CONFLICT).err
