"""The `rauc` updater, with a real RAUC on an isolated machine. Slots are files, and reboots are simulated."""

import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.processes.machine import Machine
from tests.support.processes.starter import ProcessStarter
from tests.unit.node.updaters.updater_harness import NOT_NOW, REFUSED, Target, Updater
from tools.lab.waiting import wait_until

pytestmark = pytest.mark.timeout(600)

SYSTEM = """\
[system]
compatible=tests
bootloader=custom
activate-installed=false
statusfile={place}/status
[handlers]
bootloader-custom-backend={place}/bootloader
pre-install={place}/pre-install
[keyring]
path={place}/certificate.pem
[slot.rootfs.0]
device={place}/slot-0
type=raw
bootname=A
[slot.rootfs.1]
device={place}/slot-1
type=raw
bootname=B
"""

MANIFEST = """\
[update]
compatible=tests
version={version}
[bundle]
format=plain
[image.rootfs]
filename=rootfs.img
"""

# Stores its settings in files, as a boot loader does in its environment.
BOOTLOADER = """\
#!/bin/sh
cd "${0%/*}"
case $1 in
get-primary) cat primary ;;
set-primary) echo "$2" > primary ;;
get-state) cat "state-$2" ;;
set-state) echo "$3" > "state-$2" ;;
esac
"""

# An installation takes as long as the file `slow` exists.
PRE_INSTALL = """\
#!/bin/sh
cd "${0%/*}"
touch installing
while [ -e slow ]; do sleep 0.05; done
"""

SERVICE = """\
[Unit]
StartLimitIntervalSec=0
[Service]
ExecStart=
ExecStart=/bin/sh -c 'exec rauc --mount=/run/rauc --override-boot-slot="$(cat {place}/booted)" service'
"""


class Device:
    """A machine with two slots."""

    def __init__(self, machine: Machine, place: Path) -> None:
        self.machine = machine
        self.place = place
        subprocess.run(
            [
                *("openssl", "req", "-x509", "-newkey", "rsa:2048", "-nodes", "-subj", "/CN=tests"),
                *("-keyout", place / "key.pem", "-out", place / "certificate.pem"),
            ],
            check=True,
            capture_output=True,
        )
        for name, text in {"bootloader": BOOTLOADER, "pre-install": PRE_INSTALL}.items():
            place.joinpath(name).write_text(text)
            place.joinpath(name).chmod(0o755)
        for slot in ("slot-0", "slot-1"):
            place.joinpath(slot).write_bytes(bytes(8192))
        for file, text in {"primary": "A", "state-A": "good", "state-B": "bad"}.items():
            place.joinpath(file).write_text(f"{text}\n")
        machine.write("/etc/rauc/system.conf", SYSTEM.format(place=place))
        drop_in = "/etc/systemd/system/rauc.service.d/tests.conf"
        machine.write(drop_in, SERVICE.format(place=place))
        machine.run("systemctl", "daemon-reload")
        self.restart()

    def restart(self, *, falls_back: bool = False) -> None:
        """Boots the primary slot, or the other slot if the boot loader falls back."""
        primary = self.place.joinpath("primary")
        if falls_back:
            primary.write_text("A\n" if primary.read_text() == "B\n" else "B\n")
        self.place.joinpath("booted").write_text(primary.read_text())
        self.machine.change_boot_id()
        self.machine.run("systemctl", "restart", "rauc")

    def bundle(self, version: str, build: str = "") -> Target:
        """Builds a signed bundle."""
        content = self.place / f"bundle-{version}{build}"
        content.mkdir()
        content.joinpath("rootfs.img").write_bytes(f"{version}{build}".encode().ljust(4096, b"\0"))
        content.joinpath("manifest.raucm").write_text(MANIFEST.format(version=version))
        path = self.place / f"{version}{build}.raucb"
        keys = (f"--cert={self.place}/certificate.pem", f"--key={self.place}/key.pem")
        self.machine.run("rauc", "bundle", *keys, content, path)
        return Target(version, path)


@pytest.fixture(scope="module")
def device(shared: Path) -> Iterator[Device]:
    with Machine(shared, "dbus", "rauc", "rauc-service", "squashfs-tools") as machine:
        machine.run("systemctl", "start", "dbus.socket")
        place = shared / "device"
        place.mkdir()
        yield Device(machine, place)


@pytest.fixture(scope="module")
def updater(device: Device, shared: Path) -> Updater:
    """The updater of a device that runs version 1.0."""
    asked = device.place / "restart"
    updater = Updater(shared / "updaters" / "rauc", device.place, {"REBOOT": f"touch {asked}"}, device.machine)
    old = device.bundle("1.0")
    updater.do("stage", target=old)
    assert updater.call("apply", old)[0] == NOT_NOW
    device.restart()
    updater.do("apply", "commit", target=old)
    return updater


def expected_inspection(device: Device, version: str) -> dict[str, str]:
    """What `inspect` prints if the device runs the bundle of a version."""
    digest = Target(version, device.place / f"{version}.raucb").digest
    return {"version": version, "digest": digest, "health": "ok"}


def test_update_and_rollback(updater: Updater, device: Device) -> None:
    new = device.bundle("2.0")
    updater.do("stage", target=new)
    device.restart()  # the power fails
    assert updater.inspect() == expected_inspection(device, "1.0")

    device.place.joinpath("restart").unlink()
    assert updater.call("apply", new)[0] == NOT_NOW
    assert device.place.joinpath("restart").exists()
    device.restart()
    updater.do("apply", target=new)
    assert updater.inspect() == expected_inspection(device, "2.0")

    assert updater.call("rollback", Target("1.0"))[0] == NOT_NOW
    device.restart()
    updater.do("rollback", "commit", target=Target("1.0"))
    assert updater.inspect() == expected_inspection(device, "1.0")


def test_different_bundle_with_the_same_version_is_installed(updater: Updater, device: Device) -> None:
    other = device.bundle("1.0", "other")
    updater.do("stage", target=other)
    assert updater.inspect() == expected_inspection(device, "1.0")
    assert updater.call("apply", other)[0] == NOT_NOW
    device.restart()
    updater.do("apply", target=other)
    assert updater.inspect()["digest"] == other.digest

    # A slot that was written manually is unknown.
    old = Target("1.0", device.place / "1.0.raucb")
    device.machine.run("rauc", "install", str(old.payload))
    device.machine.run("rauc", "status", "mark-active", "other")
    device.restart()
    assert updater.inspect() == {"version": "1.0", "health": "ok"}

    # The other tests begin with the first bundle.
    updater.do("stage", target=old)
    device.machine.run("rauc", "status", "mark-active", "other")
    device.restart()
    assert updater.inspect() == expected_inspection(device, "1.0")


def test_version_that_fails_to_boot_is_rejected(updater: Updater, device: Device) -> None:
    bad = device.bundle("3.0")
    updater.do("stage", target=bad)
    assert updater.call("apply", bad)[0] == NOT_NOW
    device.restart(falls_back=True)
    code, output = updater.call("apply", bad)
    assert code == REFUSED
    assert output == "the machine rebooted, but is not running this version\n"
    updater.do("rollback", target=Target("1.0"))
    assert updater.inspect() == expected_inspection(device, "1.0")

    # A rollback must not boot a slot that has been overwritten.
    primary = device.place.joinpath("primary").read_text()
    code, output = updater.call("rollback", Target("0.9"))
    assert (code, output) == (REFUSED, "the other slot no longer contains this version\n")
    assert device.place.joinpath("primary").read_text() == primary
    updater.do("rollback", target=Target("1.0"))


def test_recovers_from_a_kill_during_installation(
    updater: Updater, device: Device, start_process: ProcessStarter
) -> None:
    new = device.bundle("4.0")
    slow = device.place / "slow"
    slow.touch()
    device.place.joinpath("installing").unlink()
    updater.kill(start_process, "stage", new, when=device.place.joinpath("installing").exists)
    # RAUC still installs. A second `rauc install` must not start: it would report the result of the first.
    code, output = updater.call("stage", new)
    assert code == NOT_NOW
    assert "Error retrieving slot status" in output
    assert updater.call("inspect")[0] == NOT_NOW
    slow.unlink()
    wait_until(lambda: updater.call("stage", new)[0] == 0, "RAUC is ready")
    assert updater.inspect()["version"] == "1.0"


def test_invalid_bundles_are_rejected(updater: Updater, device: Device) -> None:
    bundle = device.bundle("5.0").payload
    assert bundle is not None
    assert updater.call("stage", Target("6.0", bundle))[0] == REFUSED
    damaged = bytearray(bundle.read_bytes())
    damaged[100] ^= 1
    bundle.write_bytes(damaged)
    assert updater.call("stage", Target("5.0", bundle))[0] == REFUSED
