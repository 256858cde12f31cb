"""Handling of misbehaving updaters."""

import os
import threading
from pathlib import Path

import pytest

from souverix.node.updates import updater
from souverix.node.updates.updater import TIMED_OUT, run_updater


def test_updater_subprocesses_are_killed_even_if_they_ignore_signals(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(updater, "TERMINATION_GRACE_S", 0.2)
    program = tmp_path / "updater"
    program.write_text("""\
#!/bin/sh
(trap "" TERM; exec 3>alive; echo >&3; while :; do sleep 0.1; done) &
wait
""")
    program.chmod(0o755)
    os.mkfifo(tmp_path / "alive")
    alive = os.open(tmp_path / "alive", os.O_RDONLY | os.O_NONBLOCK)
    assert run_updater(program, "apply", {}, tmp_path, timeout_s=1).exit_code == TIMED_OUT
    os.set_blocking(alive, True)
    with open(alive, "rb") as pipe:
        assert pipe.read() == b"\n", "this ends with the last writer"


def test_endless_updater_output_does_not_exhaust_the_memory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(updater, "OUTPUT_POLL_S", 0.05)
    monkeypatch.setattr(updater, "MAX_STORED_OUTPUT_BYTES", 100_000)
    program = tmp_path / "updater"
    program.write_text("""\
#!/bin/sh
exec 3>&1
full() { [ "$(stat -L -c %b /proc/self/fd/3)" -gt 200 ]; }
until full; do head -c 20000 /dev/zero; done
while full; do sleep 0.01; done
echo done
""")
    program.chmod(0o755)
    called = run_updater(program, "apply", {}, tmp_path, timeout_s=30)
    assert (called.exit_code, called.output.strip("\0")) == (0, "done\n")


def test_daemon_that_inherits_the_output_does_not_exhaust_the_memory(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(updater, "OUTPUT_POLL_S", 0.05)
    monkeypatch.setattr(updater, "MAX_STORED_OUTPUT_BYTES", 100_000)
    (tmp_path / "updater").write_text("""\
exec 3>&1
(
    read -r _ < go
    head -c 200000 /dev/zero || exit
    while [ "$(stat -L -c %b /proc/self/fd/3)" -gt 200 ]; do sleep 0.01; done
    touch trimmed
) &
""")
    os.mkfifo(tmp_path / "go")
    others = set(threading.enumerate())
    assert run_updater(Path("sh"), "updater", {}, tmp_path, 600).exit_code == 0
    started = [thread for thread in set(threading.enumerate()) - others if thread.name == "output"]
    (tmp_path / "go").write_text("\n")
    started[0].join()
    assert (tmp_path / "trimmed").exists()


def test_output_stays_in_memory_without_os_memfd_create(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """conda-forge's Python 3.14.8 lacks the function."""
    monkeypatch.delattr("os.memfd_create", raising=False)
    result = run_updater(Path("/bin/readlink"), "/proc/self/fd/1", {}, tmp_path, 60)
    assert result.output.startswith("/memfd:")
