"""No controller claims a status that is not true, whatever has happened to the fleet."""

import pytest

from tests.fleet.fleet import Fleet
from tests.fleet.ground_truth.commands.history import run_command_history
from tests.fleet.ground_truth.commands.world import CommandWorld
from tests.fleet.ground_truth.completion import CompletionWorld, run_completion_history
from tests.fleet.ground_truth.contacts import ContactWorld, run_contact_history
from tests.fleet.ground_truth.exposures import ExposureWorld, run_exposure_history
from tests.fleet.ground_truth.history import run_history, run_theft_history
from tests.fleet.ground_truth.verdicts import VerdictWorld, run_verdict_history
from tests.fleet.ground_truth.world import World


def pytest_generate_tests(metafunc: pytest.Metafunc) -> None:
    if "seed" in metafunc.fixturenames:
        first_seed = metafunc.config.getoption("--first-seed")
        seed_count = metafunc.config.getoption("--seeds")
        metafunc.parametrize("seed", range(first_seed, first_seed + seed_count))


def test_every_claim_is_true(fleet: Fleet, monkeypatch: pytest.MonkeyPatch, seed: int) -> None:
    run_history(World(fleet, monkeypatch), seed)


def test_no_exposure_is_ruled_out_without_evidence(fleet: Fleet, seed: int) -> None:
    run_exposure_history(ExposureWorld(fleet), seed)


def test_a_theft_is_contained(fleet: Fleet, monkeypatch: pytest.MonkeyPatch, seed: int) -> None:
    run_theft_history(World(fleet, monkeypatch), seed)


def test_commands_follow_the_rules(fleet: Fleet, monkeypatch: pytest.MonkeyPatch, seed: int) -> None:
    run_command_history(CommandWorld(fleet, monkeypatch), seed)


def test_completion_has_evidence(fleet: Fleet, monkeypatch: pytest.MonkeyPatch, seed: int) -> None:
    run_completion_history(CompletionWorld(fleet, monkeypatch), seed)


def test_no_node_acts_on_a_withdrawn_change(fleet: Fleet, monkeypatch: pytest.MonkeyPatch, seed: int) -> None:
    run_contact_history(ContactWorld(fleet, monkeypatch), seed)


def test_the_attention_queue_repairs_a_void_replacement(fleet: Fleet, monkeypatch: pytest.MonkeyPatch) -> None:
    world = World(fleet, monkeypatch)
    world.partition("region")
    world.revoke("region")
    world.rebuild("zone-a")

    world.quiesce()


def test_every_verdict_has_evidence(fleet: Fleet, monkeypatch: pytest.MonkeyPatch, seed: int) -> None:
    run_verdict_history(VerdictWorld(fleet, monkeypatch), seed)
