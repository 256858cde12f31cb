"""The CI scripts never hide a failure."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.conftest import find_program

SCRIPT = f"""
set -euo pipefail
source {Path(__file__).resolve().parents[3]}/.ci/stages.sh
STAGES=(broken working process)
stage_broken() {{ false; echo "after the failure"; }}
stage_working() {{ true; }}
stage_process() {{ run_process_tests test_sample.py; }}
run_stages "$@"
"""

SAMPLE_TEST = """
def test_sample():
    with open("runs", "a") as runs:
        runs.write("x")
        assert runs.tell() > {failures}
"""


def run_ci(directory: Path, *stages: str, rerun: str = "1") -> subprocess.CompletedProcess[str]:
    (directory / ".venv").symlink_to(sys.prefix)
    environment = {"PATH": os.environ["PATH"], "RERUN": rerun, "PROCESS_WORKERS": "0"}
    environment |= {"PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1", "PYTEST_PLUGINS": "xdist.plugin"}
    command = ["bash", "-c", SCRIPT, "ci", *stages]
    return subprocess.run(command, cwd=directory, env=environment, capture_output=True, text=True)


def test_a_failure_stops_its_stage_but_not_the_next_one(tmp_path: Path) -> None:
    result = run_ci(tmp_path, "broken", "working")
    assert result.returncode == 1
    assert "after the failure" not in result.stdout
    summary = [line.split()[:2] for line in result.stdout.splitlines()[-2:]]
    assert summary == [["broken", "FAILED"], ["working", "passed"]]


def test_an_unknown_stage_runs_nothing(tmp_path: Path) -> None:
    result = run_ci(tmp_path, "working", "typo")
    assert (result.returncode, result.stdout) == (2, "")
    assert "Stages: broken working process" in result.stderr


@pytest.mark.parametrize(
    ("failures", "rerun", "exit_code", "is_flaky"),
    [(0, "1", 0, False), (1, "1", 0, True), (2, "1", 1, False), (1, "0", 1, False)],
)
def test_a_failed_process_test_is_rerun_at_most_once(
    failures: int, rerun: str, exit_code: int, is_flaky: bool, tmp_path: Path
) -> None:
    find_program("jq")
    (tmp_path / "test_sample.py").write_text(SAMPLE_TEST.format(failures=failures))
    result = run_ci(tmp_path, "process", rerun=rerun)
    assert (result.returncode, "FLAKY" in result.stdout) == (exit_code, is_flaky), result
