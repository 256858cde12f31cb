"""The Makefile chooses a Python, recovers from an interrupted run, and leaves no test out of CI."""

import os
import re
import shlex
import subprocess
import sys
from pathlib import Path

import pytest

ROOT = Path(__file__).resolve().parents[3]


@pytest.mark.parametrize("target", ["demo", "setup"])
def test_a_half_created_environment_is_completed(target: str, tmp_path: Path) -> None:
    for name in ["Makefile", "pyproject.toml", "requirements.lock", "hatch_build.py", "proto", "tools"]:
        (tmp_path / name).symlink_to(ROOT / name)
    programs = tmp_path / ".venv" / "bin"
    programs.mkdir(parents=True)
    (programs / "python").symlink_to(sys.executable)

    def creates_environment() -> bool:
        plan = subprocess.check_output(["make", "--dry-run", target], cwd=tmp_path, text=True)
        return "-m venv" in plan

    assert creates_environment()
    (programs / "activate").touch()
    assert not creates_environment()


def test_the_environment_is_recreated_after_clean_in_the_same_run(tmp_path: Path) -> None:
    (tmp_path / "Makefile").symlink_to(ROOT / "Makefile")
    for directory in ("proto", "tools", ".venv/bin"):
        (tmp_path / directory).mkdir(parents=True)
    (tmp_path / ".venv/bin/activate").touch()
    # `make` runs `echo -m venv .venv`.
    (tmp_path / "tools/find-python").write_text("#!/bin/sh\necho echo\n")
    (tmp_path / "tools/find-python").chmod(0o755)

    command = ["make", "clean", ".venv/bin/activate"]
    assert "-m venv .venv" in subprocess.check_output(command, cwd=tmp_path, env={"PATH": os.defpath}, text=True)


@pytest.mark.parametrize(
    ("builds", "chosen"),
    [(["usable", "", "optimized", "optimized"], 2), (["", "usable", "usable"], 1)],
    ids=["optimized", "unoptimized"],
)
def test_the_environment_is_created_with_the_first_optimized_python(
    builds: list[str], chosen: int, tmp_path: Path
) -> None:
    """An empty answer stands for a Python that is too old, or lacks `venv`."""
    pythons = [tmp_path / str(position) / "python3" for position in range(len(builds))]
    for python, build in zip(pythons, builds, strict=True):
        python.parent.mkdir()
        python.write_text(f"#!/bin/sh\necho {build}\n")
        python.chmod(0o755)

    path = ":".join(str(python.parent) for python in pythons)
    found = subprocess.check_output([ROOT / "tools" / "find-python"], env={"PATH": path}, text=True)

    assert found == f"{pythons[chosen]}\n"


def test_ci_runs_every_in_process_test_exactly_once() -> None:
    def collect(target: str) -> list[str]:
        plan = subprocess.check_output(["make", "--dry-run", target], cwd=ROOT, text=True)
        (command,) = (line for line in plan.splitlines() if "/pytest " in line)
        listing = subprocess.check_output([*shlex.split(command), "--collect-only", "--quiet"], cwd=ROOT, text=True)
        return [line for line in listing.splitlines() if "::" in line]

    targets = re.findall(r"make (test(?:-federation|-all)?);", (ROOT / ".ci" / "run").read_text())
    quick, remaining = map(collect, targets)

    assert sorted(quick + remaining) == sorted(collect("test-all"))
    assert len(quick) >= 2 * len(remaining) > 0
