"""The ground-truth test finds each way of inferring a status without evidence, and of trusting a thief."""

from __future__ import annotations

import re
from collections.abc import Callable
from pathlib import Path
from typing import NamedTuple
from unittest import mock

import pytest

from controller.fleet.assignment.states import StepObservation
from federation.state.state import FederationState
from tests.fleet.fleet import Fleet
from tests.fleet.ground_truth.claims import FalseClaim
from tests.fleet.ground_truth.history import run_history, run_theft_history
from tests.fleet.ground_truth.world import World
from tests.fleet.runtime import simulated_hosts

#: Number of seeds within which a bug must be found.
SEEDS_PER_BUG = 30

AUTHENTICATOR = "controller.auth.client_identity.CertificateAuthenticator"
RECORDER = "controller.nodelink.connectivity.ConnectivityRecorder"


class PlantedBug(NamedTuple):
    """Replacements that revert a fix, and the kind of claim that must then be found to be false."""

    replacements: dict[str, object]
    claim_pattern: str
    #: The seed that found the bug last. Starting there only saves time.
    first_seed: int
    history: Callable[[World, int], None] = run_history


def find_last_arrival_ms(state: FederationState, controller: str, *_: object, **__: object) -> int:
    streams = (state.streams[stream] for stream in state.stream_directory.list_written_by(controller))
    return max((stream.index.commit_time_ms(stream.received) or 0 for stream in streams), default=0)


BUGS = {
    "copied-records-stay-live": PlantedBug(
        {
            "federation.writes.placement._get_link_after_move": lambda _, link, *__: link,
            f"{RECORDER}._verify_record": lambda *_: None,
        },
        "LIVE",
        4,
    ),
    "dated-by-arrival": PlantedBug(
        {"controller.fleet.twin.freshness.find_last_write_ms": find_last_arrival_ms}, "age", 8
    ),
    "open-link-is-evidence": PlantedBug(
        {
            "controller.fleet.twin.freshness.is_revoked": lambda *_: False,
            "controller.replica.replica.Replica.is_stalled": False,
            # Authentication would close a revoked controller's link.
            f"{AUTHENTICATOR}._check": lambda *_: None,
        },
        "LIVE|age|current",
        10,
    ),
    "grace-after-any-outage": PlantedBug(
        {"controller.nodelink.last_observation.LastObservation.read_age_s": mock.AsyncMock(return_value=0.0)},
        "LIVE|healthy|version",
        6,
    ),
    "assigned-counts-as-installed": PlantedBug(
        {"controller.fleet.assignment.report.LatestReport.matches_all": lambda *_: True},
        "updated count|completed|step",
        3,
    ),
    "issued-counts-as-run": PlantedBug(
        {"controller.fleet.assignment.evidence.observe_command": mock.Mock(return_value=StepObservation.DONE)},
        "updated count|completed|step",
        1,
    ),
    "crossed-limit-is-held": PlantedBug(
        {"controller.fleet.gauges.thresholds.NodeThresholds.is_crossed": lambda *_: False}, "limit", 0
    ),
    "revoked-host-signs-bundles": PlantedBug(
        {"controller.sync.bundle.authentication._check_trusted": lambda *_, **__: None}, "theft", 3, run_theft_history
    ),
    "stolen-ca-issues-users": PlantedBug(
        {f"{AUTHENTICATOR}._reject_downstream_user": lambda *_: None}, "theft", 3, run_theft_history
    ),
}


@pytest.mark.timeout(1800)
@pytest.mark.usefixtures("confinement")
@pytest.mark.parametrize("name", BUGS)
def test_a_history_exposes_the_bug(name: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    bug = BUGS[name]
    for target, replacement in bug.replacements.items():
        monkeypatch.setattr(target, replacement)
    for seed in range(bug.first_seed, bug.first_seed + SEEDS_PER_BUG):
        false_claim = find_false_claim(bug.history, tmp_path / str(seed), seed)
        if re.match(bug.claim_pattern, false_claim):
            print(f"{name}: found by seed {seed}: {false_claim}")
            return
    pytest.fail(f"none of {SEEDS_PER_BUG} histories exposed the bug")


def find_false_claim(history: Callable[[World, int], None], directory: Path, seed: int) -> str:
    """Runs a history in a new fleet, and returns its first false claim, or "" if there is none."""
    directory.mkdir()
    with pytest.MonkeyPatch.context() as patch, simulated_hosts(patch) as clock, Fleet(directory, clock) as fleet:
        fleet.init()
        try:
            history(World(fleet, patch), seed)
        except FalseClaim as error:
            return str(error).splitlines()[0]
    return ""
