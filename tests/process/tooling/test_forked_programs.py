"""Forked test programs behave like ordinary subprocesses."""

import os
import signal
import sys
from pathlib import Path

from tests.support.processes.forked_programs import run, start_process
from tools.lab.waiting import wait_until


def test_forked_process_has_its_own_output_and_exit_status() -> None:
    version = run([sys.executable, "-m", "souverix.cli.main", "--version"])
    assert (version.returncode, version.stderr) == (0, "")
    assert version.stdout.startswith("souverixctl ")
    bogus = run([sys.executable, "-m", "souverix.cli.main", "bogus"])
    assert (bogus.returncode, bogus.stdout) == (2, "")
    assert "Usage: souverixctl" in bogus.stderr


def test_forked_process_uses_the_given_environment() -> None:
    command = [sys.executable, "-m", "souverix.cli.main", "get", "nodes"]
    result = run(command, {**os.environ, "SOUVERIX_SERVER": "no address"})
    assert "no address" in result.stderr


def test_forked_process_handles_signals_and_writes_its_log(tmp_path: Path) -> None:
    command = [sys.executable, "-m", "souverix.node.main", "run", "--node", "n1"]
    command += ["--controller", "127.0.0.1:1", "--state-dir", str(tmp_path / "state")]
    for number, status in ((signal.SIGTERM, 0), (signal.SIGKILL, -signal.SIGKILL)):
        agent = start_process(tmp_path, f"agent-{number}", command)
        wait_until(lambda agent=agent: "dialling" in agent.log_path.read_text(), "its log")
        assert agent.process.poll() is None
        agent.process.send_signal(number)
        assert agent.process.wait(60) == status
        agent.stop()


def test_signaling_an_exited_process_has_no_effect(tmp_path: Path) -> None:
    version = start_process(tmp_path, "version", [sys.executable, "-m", "souverix.cli.main", "--version"])
    while version.process.poll() is None:
        version.process.send_signal(signal.SIGCONT)
    assert version.process.returncode == 0
    version.stop()
