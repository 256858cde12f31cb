"""docs/start/production.md, played as it is written: four machines with systemd, whose operator reaches them by SSH."""

from __future__ import annotations

import base64
import re
import shutil
import subprocess
from collections.abc import Iterator
from pathlib import Path
from typing import Self

import pytest

from tests.machine import Machine, Network
from tests.receivers import WebhookReceiver
from tests.remote_hosts import built_packages, remote_hosts
from tests.small_disk import may_mount
from tools.lab.waiting import wait_until

pytestmark = [pytest.mark.system, pytest.mark.timeout(1200)]

ROOT = Path(__file__).parents[2]
PAGE = ROOT / "docs" / "start" / "production.md"

#: The addresses on the page.
HOSTS = ("192.0.2.1", "192.0.2.2", "192.0.2.7")

RECEIVER_ON_PAGE = "https://alerts.example.org/souverix"


class Operator:
    """The shell in which an operator runs the commands of the page."""

    def __init__(self, machine: Machine, directory: Path) -> None:
        self._enter = machine.enter
        self._directory = directory

    def __enter__(self) -> Self:
        self._shell = subprocess.Popen(
            [*self._enter, "bash", "-e"],
            stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True,
        )  # fmt: skip
        self.run(f"cd {self._directory}")
        return self

    def __exit__(self, *_: object) -> None:
        self._shell.kill()
        self._shell.communicate()

    def run(self, commands: str) -> str:
        """Runs commands, none of which may fail, and returns what they print."""
        assert self._shell.stdin is not None
        assert self._shell.stdout is not None
        script, end = self._directory / "commands.sh", "the commands have ended\n"
        script.write_text(commands)
        self._shell.stdin.write(f". {script} < /dev/null; echo '{end.strip()}'\n")
        self._shell.stdin.flush()
        printed: list[str] = []
        for line in self._shell.stdout:
            if line.endswith(end):
                return "".join(printed)
            printed.append(line)
        pytest.fail(f"{commands}\n{''.join(printed)}")

    def secret(self, file: str) -> bytes:
        """Returns the secret in a file that the page made."""
        text = (self._directory / "fleet" / file).read_text()
        return base64.b64decode(text.strip().removeprefix("whsec_"))


@pytest.fixture
def network(outside: None, tmp_path: Path) -> Iterator[Network]:
    if not may_mount(tmp_path):
        pytest.skip("needs the permission to mount")
    with Network(*HOSTS) as network:
        yield network


@pytest.fixture
def operator(network: Network, tmp_path: Path) -> Iterator[Operator]:
    """An operator with the packages, and with hosts on which nothing is installed."""
    directory = tmp_path / "operator"
    directory.mkdir()
    for package in built_packages():
        shutil.copy(package, directory)
    with (
        remote_hosts(network, tmp_path, HOSTS) as (machine, _),
        Operator(machine, directory) as operator,
    ):
        yield operator


@pytest.fixture
def receiver(network: Network) -> Iterator[WebhookReceiver]:
    receiver = WebhookReceiver()
    network.call(receiver.come_back)
    yield receiver
    receiver.go_away()


def commands_on_page() -> list[str]:
    """The shell blocks of the page, in their order."""
    return re.findall(r"^```sh\n(.*?)^```", PAGE.read_text(), re.DOTALL | re.MULTILINE)


def told(receiver: WebhookReceiver) -> str:
    """The last message about the region's controller."""
    about = ("controllers/region-a-control", "ATTENTION_KIND_CONTROLLER_CUT_OFF")
    types = [
        body["type"]
        for body in receiver.bodies
        if (body["data"]["resource"], body["data"]["kind"]) == about
    ]
    return types[-1] if types else ""


def test_the_page_leads_from_empty_hosts_to_a_fleet(
    operator: Operator, receiver: WebhookReceiver
) -> None:
    printed = ""
    for commands in commands_on_page():
        printed += operator.run(commands.replace(RECEIVER_ON_PAGE, receiver.url))
        if "oncall.secret" in commands:
            receiver.secret = operator.secret("global/oncall.secret")
        if "systemctl stop" in commands:
            wait_until(lambda: told(receiver) == "attention.began", "an alert", timeout_s=120)
    wait_until(lambda: told(receiver) == "attention.ended", "the end of the alert", timeout_s=120)

    assert printed.count("it serves") == 2
    assert "and user:bob has operator over region-a" in printed, "Bob was refused"
    assert "in order" in printed
    assert re.search(r"^edge-7 .* LIVE ", printed, re.MULTILINE)
    assert printed.count("can be restored") == 2
    for host in HOSTS:
        assert not operator.run(f"ssh root@{host} systemctl --failed --no-legend")
    for host in HOSTS[:2]:
        backups = f"ssh root@{host} ls /var/backups/souverix"
        operator.run(f"until {backups} | grep --quiet 'encrypted$'; do sleep 1; done")
