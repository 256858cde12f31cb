"""The tour's steps, final result and cleanup."""

from __future__ import annotations

import tempfile
from pathlib import Path

import pytest
from click.testing import CliRunner

from tools.lab import processes as local_processes
from tools.tour import __main__ as tour
from tools.tour import story
from tools.tour.stage import StepFailed, TourEnvironment
from tools.tour.story import STEPS, Outcome, Step, succeeded


def outcomes(count: int, *, ok: bool = True) -> list[Outcome]:
    return [Outcome(n, step.title, ok, "seen", 1.0) for n, step in enumerate(STEPS[:count], 1)]


def test_every_step_has_a_unique_title() -> None:
    assert len({step.title for step in STEPS}) == len(STEPS)


def test_aborted_tour_or_failed_step_is_not_a_success() -> None:
    assert succeeded(outcomes(len(STEPS)))
    assert not succeeded(outcomes(len(STEPS) - 1))
    assert not succeeded(outcomes(len(STEPS), ok=False))


def play_only(step: Step, directory: Path, monkeypatch: pytest.MonkeyPatch) -> tuple[int, str]:
    """Runs the tour with one step, and with its files below a directory."""
    monkeypatch.setattr(tempfile, "tempdir", str(directory))
    monkeypatch.setattr(story, "STEPS", [step])
    result = CliRunner().invoke(tour.main, ["--check", "--steps", "1"])
    return result.exit_code, result.output


@pytest.mark.usefixtures("etcd_binary")
@pytest.mark.parametrize("error", [StepFailed, RuntimeError])
def test_the_files_of_a_failed_tour_are_kept(
    error: type[Exception], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def fail(_: TourEnvironment) -> str:
        raise error("not as it must be")

    code, output = play_only(Step("title", "about", fail), tmp_path, monkeypatch)
    assert code == 1
    assert "data and logs are kept" in output
    assert list(tmp_path.glob("souverix-tour-*/**/*.toml"))


@pytest.mark.usefixtures("etcd_binary")
def test_a_tour_leaves_no_files_and_needs_no_grpcurl(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async def succeed(_: TourEnvironment) -> str:
        monkeypatch.setattr(local_processes, "TOOLS", tmp_path)
        monkeypatch.setenv("PATH", str(tmp_path))
        return "seen"

    code, output = play_only(Step("title", "about", succeed), tmp_path, monkeypatch)
    assert code == 0, output
    assert "federation status" in output
    assert "grpcurl" not in output
    assert not list(tmp_path.iterdir())
