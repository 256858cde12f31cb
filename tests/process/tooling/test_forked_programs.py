"""A forked program is a process like any other."""

from __future__ import annotations

import os
import signal
import sys
from pathlib import Path

from tests.forked_programs import run, start_process
from tools.lab.waiting import wait_until


def test_its_output_and_exit_status_are_its_own() -> None:
    version = run([sys.executable, "-m", "souverix.cli.main", "--version"])
    assert (version.returncode, version.stderr) == (0, "")
    assert version.stdout.startswith("souverixctl ")
    bogus = run([sys.executable, "-m", "souverix.cli.main", "bogus"])
    assert (bogus.returncode, bogus.stdout) == (2, "")
    assert "Usage: souverixctl" in bogus.stderr


def test_its_environment_is_the_one_given() -> None:
    command = [sys.executable, "-m", "souverix.cli.main", "get", "nodes"]
    ran = run(command, {**os.environ, "SOUVERIX_SERVER": "no address"})
    assert "no address" in ran.stderr


def test_it_obeys_signals_and_writes_its_log(tmp_path: Path) -> None:
    command = [sys.executable, "-m", "souverix.node.main", "run", "--node", "n1"]
    command += ["--controller", "127.0.0.1:1", "--state-dir", str(tmp_path / "state")]
    for number, status in ((signal.SIGTERM, 0), (signal.SIGKILL, -signal.SIGKILL)):
        agent = start_process(tmp_path, f"agent-{number}", command)
        wait_until(lambda agent=agent: "dialling" in agent.log_path.read_text(), "its log")  # type: ignore[misc]
        assert agent.process.poll() is None
        agent.process.send_signal(number)
        assert agent.process.wait(60) == status
        agent.stop()


def test_a_signal_to_one_that_has_just_ended_does_nothing(tmp_path: Path) -> None:
    version = start_process(
        tmp_path, "version", [sys.executable, "-m", "souverix.cli.main", "--version"]
    )
    while version.process.poll() is None:
        version.process.send_signal(signal.SIGCONT)
    assert version.process.returncode == 0
    version.stop()
