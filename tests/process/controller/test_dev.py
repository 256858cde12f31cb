"""`souverix-controller dev` prints working commands, does not expose the host, and cleans up on exit."""

import os
import re
import signal
import socket
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import httpx
import pytest

from tests.process.ctl import run_controller
from tests.support.processes.starter import ProcessStarter, free_port
from tools.docs.sources import ROOT
from tools.lab.waiting import DEADLINE_S

PROGRAMS = Path(sys.executable).parent

#: The environment of a user who also operates a real fleet.
ENVIRONMENT = {"SOUVERIX_CONTEXT": "production", "SOUVERIX_TLS": "/no/such/directory"}


class Dev:
    def __init__(self, start_process: ProcessStarter, directory: Path) -> None:
        self.port, self.temporary = free_port(), directory / "tmp"
        self.temporary.mkdir()
        self.process = start_process(
            "dev",
            [PROGRAMS / "souverix-controller", "dev", f"--port={self.port}"],
            env={**ENVIRONMENT, "TMPDIR": str(self.temporary)},
        )

    def children(self) -> list[int]:
        """Returns the controller, console and node processes that have started so far."""
        pid = self.process.pid
        return list(map(int, Path(f"/proc/{pid}/task/{pid}/children").read_text().split()))

    def assert_cleans_up(self, pid: int, number: signal.Signals, exit_code: int) -> None:
        children = self.children()
        os.kill(pid, number)
        assert self.process.wait_for_exit() == exit_code
        assert [child for child in children if Path(f"/proc/{child}").exists()] == []
        assert list(self.temporary.iterdir()) == []
        assert "Traceback" not in self.process.log()


@pytest.fixture(scope="module")
def dev(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Dev]:
    directory = tmp_path_factory.mktemp("dev")
    starter = ProcessStarter(directory)
    try:
        dev = Dev(starter, directory)
        dev.process.wait_for_log("Press Ctrl-C")
        yield dev
        dev.assert_cleans_up(dev.process.pid, signal.SIGINT, exit_code=0)
    finally:
        starter.stop_all()


@pytest.fixture
def starting_dev(start_process: ProcessStarter, tmp_path: Path) -> Dev:
    dev = Dev(start_process, tmp_path)
    dev.process.wait_until(lambda: bool(dev.children()), "the controller's process")
    return dev


def test_the_printed_commands_work(dev: Dev, grpcurl_binary: Path) -> None:
    script = dev.process.log().partition("another terminal:")[2].partition("Press")[0]
    path = os.pathsep.join([str(PROGRAMS), str(grpcurl_binary.parent), os.defpath])
    environment = {**os.environ, **ENVIRONMENT, "PATH": path}
    output = subprocess.check_output(["sh", "-ec", script], env=environment, text=True)
    for expected in (" LIVE ", "SUCCEEDED", "souverix.v1.CommandService", '"nodes/local"'):
        assert expected in output


def test_the_readme_shows_one_of_the_printed_commands(dev: Dev) -> None:
    [line] = re.findall(r"(?m)^grpcurl -plaintext .*", (ROOT / "README.md").read_text())
    assert line.replace(":7400 ", f":{dev.port} ") in dev.process.log()


def test_the_console_requires_the_printed_key(dev: Dev) -> None:
    [url] = re.findall(r"http://\S+", dev.process.log())
    with httpx.Client(follow_redirects=True, timeout=DEADLINE_S, trust_env=False) as browser:
        assert browser.get(url.partition("?")[0]).is_client_error
        assert "/domains/dev" in browser.get(url).text


def test_a_web_page_cannot_call_the_api(dev: Dev) -> None:
    """Browsers use HTTP/1.1 on plaintext connections."""
    url = f"http://127.0.0.1:{dev.port}/souverix.v1.NodeService/ListNodes"
    with pytest.raises((httpx.RemoteProtocolError, httpx.ReadError)):
        httpx.post(url, content=bytes(5), timeout=DEADLINE_S, trust_env=False)


@pytest.mark.parametrize(
    ("arguments", "expected"),
    [
        ("command run-script local --script sh --wait", "REJECTED"),
        ("command collect-logs local --wait", "REJECTED"),
        ("logs local", "agent_started"),
    ],
)
def test_the_node_offers_only_its_own_log(dev: Dev, arguments: str, expected: str) -> None:
    command = [str(PROGRAMS / "souverixctl"), f"--server=127.0.0.1:{dev.port}", *arguments.split()]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    assert expected in done.stdout, done.stderr


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGHUP])
def test_a_signal_during_startup_cleans_up(starting_dev: Dev, number: signal.Signals) -> None:
    starting_dev.assert_cleans_up(starting_dev.process.pid, number, exit_code=0)


def test_a_crashed_controller_is_reported(starting_dev: Dev) -> None:
    starting_dev.assert_cleans_up(starting_dev.children()[0], signal.SIGKILL, exit_code=1)
    assert "the controller exited with status -9" in starting_dev.process.log()


def test_a_busy_port_is_reported() -> None:
    with socket.create_server(("127.0.0.1", 0)) as other:
        failed = run_controller("dev", f"--port={other.getsockname()[1]}", code=1)
    assert "Address already in use. Choose another port with --port" in failed.err
