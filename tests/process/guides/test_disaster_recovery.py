"""The guides restore a zone and then the root, and a write that both backups lack survives."""

import shutil
from collections.abc import Iterator
from pathlib import Path
from typing import override

import pytest

from tests.process.guides.reader import Reader, write_profile
from tests.process.updated_nodes import TOP
from tools.lab.federation import LocalFederation
from tools.lab.layout import DomainPlan
from tools.lab.waiting import eventually

GUIDE = "operate/disaster-recovery.md"
ROOT_GUIDE = "operate/root-recovery.md"
ZONE = DomainPlan("zone-1", "global", log="embedded")


class HostAdministrator(Reader):
    """A reader whose `systemctl` commands and system paths refer to the controllers of a local federation."""

    def __init__(self, federation: LocalFederation, home: Path) -> None:
        super().__init__(home, write_profile(federation))
        self.federation = federation
        shutil.copytree(federation.directory / "offline", home / "offline")
        shutil.copy(home / "offline" / "backup-key.txt", home)

    @override
    def run(self, commands: str) -> str:
        if commands.startswith("systemctl "):
            command, _, commands = commands.partition("\n")
            self._run_systemctl(command)
        for plan in self.federation.plans:
            domain = plan.domain
            commands = commands.replace(f"/etc/souverix/{domain}.toml", str(self.federation.config_path(domain)))
            commands = commands.replace(f"/var/lib/souverix/{domain}", str(self.federation.data_dir(domain)))
        return super().run(commands)

    def _run_systemctl(self, command: str) -> None:
        action, _, domain = command.partition(" souverix-controller@")
        if action == "systemctl stop":
            self.federation.processes[f"{domain}/r1"].stop()
        else:
            assert action == "systemctl enable --now", command
            self.federation.start_controller(domain)
            self.federation.wait_for_leader(domain)


@pytest.fixture
def reader(tmp_path: Path) -> Iterator[HostAdministrator]:
    with LocalFederation(tmp_path / "federation", [TOP, ZONE]) as federation:
        federation.start_all()
        federation.start_agent("zone-1", "edge-7")
        yield HostAdministrator(federation, tmp_path / "home")


def test_a_zone_and_then_the_root_are_restored_and_catch_up(reader: HostAdministrator) -> None:
    reader.run("souverixctl backup create --out global.backup")
    reader.follow(f"{GUIDE}#back-up-a-controller")
    reader.run("souverixctl --context zone-1 create policy zone-1/later --config app:mode=on --yes")
    reader.run("souverixctl --context zone-1 federation sync-now")

    reader.follow(f"{GUIDE}#restore-a-controller")

    assert (reader.home / "zone-1.old" / "etcd").is_dir()
    assert "zone-1/later" in reader.run("souverixctl --context zone-1 get policies")
    reader.run("souverixctl --context zone-1 wait node edge-7 --for mode=LIVE")
    eventually(lambda: reader.follow(f"{GUIDE}#verify"))

    reader.run("systemctl stop souverix-controller@global")
    shutil.rmtree(reader.federation.host_dir("global"))

    reader.follow(f"{ROOT_GUIDE}#recover-from-a-lost-root")
    reader.run("souverixctl --context zone-1 federation sync-now")
    reader.follow(f"{ROOT_GUIDE}#confirm-the-membership")

    assert "zone-1/later" in reader.run("souverixctl get policies")
