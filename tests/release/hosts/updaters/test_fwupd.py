"""The `fwupd` updater, with a real fwupd on an isolated machine.

The device is fwupd's simulated webcam. It always updates to version 1.2.3, or to 1.2.2 if downgrades are allowed.
"""

from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.processes.machine import Machine
from tests.unit.node.updaters.updater_harness import DONE, NOT_NOW, REFUSED, Target, Updater

pytestmark = pytest.mark.timeout(600)

WEBCAM = "b585990a-003e-5270-89d5-3705a17f9a43"

SETTINGS = """\
[fwupd]
TestDevices=true
OnlyTrusted=false
[test]
NeedsReboot={needs_reboot}
"""

# fwupd does not start if it detects a container.
SERVICE = """\
[Unit]
ConditionVirtualization=
StartLimitIntervalSec=0
"""

DESCRIPTION = """\
<?xml version="1.0" encoding="UTF-8"?>
<component type="firmware">
  <id>org.example.webcam</id>
  <name>Webcam</name>
  <summary>Firmware of the tests</summary>
  <developer_name>Nobody</developer_name>
  <metadata_license>CC0-1.0</metadata_license>
  <project_license>proprietary</project_license>
  <url type="homepage">https://example.org</url>
  <description><p>Nothing</p></description>
  <provides><firmware type="flashed">{device}</firmware></provides>
  <releases>
    <release version="{version}" date="2026-01-01"><description><p>Nothing</p></description></release>
  </releases>
</component>
"""


class Webcam:
    """The machine with the simulated webcam."""

    def __init__(self, machine: Machine, directory: Path) -> None:
        self.machine = machine
        self.place = directory
        machine.write("/etc/systemd/system/fwupd.service.d/tests.conf", SERVICE)
        machine.run("systemctl", "daemon-reload")

    def restart(self, *, needs_reboot: bool = False) -> None:
        """Reboots the machine, which resets the webcam to version 1.2.2."""
        self.machine.change_boot_id()
        settings = SETTINGS.format(needs_reboot=str(needs_reboot).lower())
        self.machine.write("/etc/fwupd/fwupd.conf", settings)
        self.machine.run("systemctl", "restart", "fwupd")

    def firmware(self, version: str, build: str = "") -> Target:
        """Builds a firmware archive."""
        blob = self.place / "firmware.bin"
        blob.write_text(version + build)
        description = self.place / "firmware.metainfo.xml"
        description.write_text(DESCRIPTION.format(device=WEBCAM, version=version))
        cabinet = self.place / f"{version}{build}.cab"
        if not cabinet.exists():
            self.machine.run("fwupdtool", "build-cabinet", cabinet, blob, description)
        return Target(version, cabinet)


@pytest.fixture(scope="module")
def webcam(shared: Path) -> Iterator[Webcam]:
    with Machine(shared, "dbus", "fwupd") as machine:
        machine.run("systemctl", "start", "dbus.socket")
        place = shared / "webcam"
        place.mkdir()
        yield Webcam(machine, place)


@pytest.fixture
def updater(webcam: Webcam, shared: Path) -> Updater:
    webcam.restart()
    settings = {"DEVICE": WEBCAM, "REBOOT": "echo restarting"}
    return Updater(shared / "updaters" / "fwupd", webcam.place, settings, webcam.machine)


def test_update_and_rollback(updater: Updater, webcam: Webcam) -> None:
    old, new = webcam.firmware("1.2.2"), webcam.firmware("1.2.3")
    assert updater.inspect() == {"version": "1.2.2", "health": "ok"}
    updater.do("stage", "apply", "apply", target=new)
    assert updater.inspect() == {"version": "1.2.3", "digest": new.digest, "health": "ok"}
    updater.do("rollback", target=old)
    assert updater.inspect() == {"version": "1.2.2", "digest": old.digest, "health": "ok"}

    updater.do("apply", target=new)
    other = webcam.firmware("1.2.3", "other")
    updater.do("apply", target=other)
    assert updater.inspect()["digest"] == other.digest

    # Firmware is unknown if it was installed manually, or if the device has lost it.
    by_hand = str(webcam.firmware("1.2.3", "by hand").payload)
    webcam.machine.run("fwupdmgr", "install", "-y", "--allow-reinstall", by_hand, WEBCAM)
    assert updater.inspect() == {"version": "1.2.3", "health": "ok"}
    webcam.restart()
    assert updater.inspect() == {"version": "1.2.2", "health": "ok"}


def test_older_firmware_is_rejected(updater: Updater, webcam: Webcam) -> None:
    updater.do("apply", target=webcam.firmware("1.2.3"))
    code, output = updater.call("apply", webcam.firmware("1.2.2"))
    assert code not in {DONE, NOT_NOW}
    assert "1.2.2" in output
    assert updater.inspect()["version"] == "1.2.3"


def test_update_of_a_device_that_requires_a_restart(updater: Updater, webcam: Webcam) -> None:
    webcam.restart(needs_reboot=True)
    new = webcam.firmware("1.2.3")
    for _ in range(2):  # the second time, the machine has not restarted yet
        code, output = updater.call("apply", new)
        assert code == NOT_NOW, output
        assert output.endswith("restarting\n")
    # The restart does not bring the new version.
    webcam.restart(needs_reboot=True)
    code, output = updater.call("apply", new)
    assert code == REFUSED
    assert output == "the machine rebooted, but is not running this version\n"
    updater.do("rollback", target=webcam.firmware("1.2.2"))


def test_missing_device_or_firmware_fails_the_update(updater: Updater, webcam: Webcam) -> None:
    assert updater.call("apply", Target("1.2.4"))[0] not in {DONE, NOT_NOW}
    required = updater.call("rollback", Target("1.2.4"), SOUVERIX_CONTENT_REQUIRED="yes")
    assert required == (REFUSED, "no firmware cabinet file is available for this version\n")
    updater.environment["DEVICE"] = "nothing"
    assert updater.inspect()["health"] == "failed"
    assert updater.call("apply", webcam.firmware("1.2.3"))[0] not in {DONE, NOT_NOW}
