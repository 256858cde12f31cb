"""Path formatting and execution of the tour's shell commands."""

from __future__ import annotations

import asyncio
from pathlib import Path

from tools.tour.shell import PROJECT, display_path, run


def test_project_paths_are_relative_and_other_paths_are_absolute() -> None:
    assert display_path(PROJECT / "tools" / "tour") == "tools/tour"
    assert display_path(Path("/srv/a stick")) == "'/srv/a stick'"


def test_command_runs_in_the_project_directory_and_reports_its_exit_status() -> None:
    assert asyncio.run(run("ls -d tools/tour")) == (0, "tools/tour")
    code, output = asyncio.run(run("echo out of reach >&2; exit 5"))
    assert (code, output) == (5, "out of reach")
