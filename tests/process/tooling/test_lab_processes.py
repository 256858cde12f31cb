import socket
import subprocess
import sys
from pathlib import Path

from tools.lab.processes import MALLOC_CONF, PORT_SHARES, PORT_SPAN, free_port, start_process

ROOT = Path(__file__).resolve().parents[3]
SHARE = PORT_SPAN // PORT_SHARES


def test_busy_or_reserved_port_is_not_allocated() -> None:
    with socket.socket() as listener:
        listener.bind(("127.0.0.1", free_port(())))
        listener.listen()
        used = listener.getsockname()[1]
        found = {free_port({used + 1}) for _ in range(200)}
    assert not found & {used, used + 1}


def test_consecutive_allocations_return_distinct_ports() -> None:
    found = [free_port(()) for _ in range(SHARE // 2)]
    assert len(set(found)) == len(found)


def test_concurrent_processes_use_separate_port_ranges(tmp_path: Path) -> None:
    own = {free_port(()) for _ in range(50)}
    program = "from tools.lab.processes import free_port; print(*(free_port(()) for _ in range(50)))"
    result = subprocess.run(
        [sys.executable, "-c", program],
        cwd=ROOT,
        env={"TMPDIR": str(tmp_path)},
        capture_output=True,
        text=True,
        check=True,
    )
    others = set(map(int, result.stdout.split()))
    assert max(own) - min(own) < SHARE
    assert max(others) - min(others) < SHARE
    assert max(own) < min(others) or max(others) < min(own)


def test_environment_variables_apply_to_one_process_only(tmp_path: Path) -> None:
    program = [sys.executable, "-c", "import os; print(os.environ.get('SOUVERIX_TEST', 'none'))"]
    with_it = start_process(tmp_path, "with", program, {"SOUVERIX_TEST": "set"})
    without = start_process(tmp_path, "without", program)
    for process in (with_it, without):
        assert process.process.wait(timeout=60) == 0
        process.stop()
    assert (with_it.log_path.read_text(), without.log_path.read_text()) == ("set\n", "none\n")


def test_local_controllers_use_the_same_allocator_settings_as_the_systemd_unit() -> None:
    unit = (ROOT / "deploy/systemd/souverix-controller@.service").read_text()
    assert f"MALLOC_CONF={MALLOC_CONF}\n" in unit
