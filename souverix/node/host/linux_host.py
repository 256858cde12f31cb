"""Reads a Linux host: /proc, /sys, /etc and dpkg's status. Implements the Host protocol.

It must never fail because a file is missing, unreadable or malformed: values that cannot be read are absent. Tests set
`root` to another directory.
"""

from __future__ import annotations

import contextlib
import os
import re
import sys
from collections.abc import Sequence
from pathlib import Path

from google.protobuf.duration_pb2 import Duration
from google.protobuf.timestamp_pb2 import Timestamp

from souverix.node.clock import duration
from souverix.node.host.measurements import Register, file_part, program_register, text_part
from souverix.node.host.packages import (
    DebianPackage,
    Packages,
    interpreter_packages,
    parse_dpkg_status,
    python_packages,
)
from souverix.v1 import node_pb2, observation_pb2, supply_chain_pb2

SECTOR_BYTES = 512
"""Unit of /sys/block/*/size, whatever the sector size of the device."""

POOLED_TYPES = frozenset({"zfs", "btrfs", "bcachefs"})
"""File systems whose source is the name of a pool, not a device."""

READ_ONLY_IMAGES = frozenset({"squashfs", "iso9660", "erofs"})
"""Images of installed software. They are always full, and are not the host's storage."""

PCI_VENDORS = {"0x10de": "NVIDIA", "0x1002": "AMD", "0x8086": "Intel", "0x1a03": "ASPEED"}

PROGRAM_ROOT = Path(__file__).resolve().parents[3]
"""Directory of the agent's packages."""

_OCTAL = re.compile(r"\\([0-7]{3})")
_CARD = re.compile(r"card\d+")


class LinuxHost:
    """The machine this process runs on."""

    def __init__(self, root: Path = Path("/")) -> None:
        self._root = root

    def inventory(self) -> observation_pb2.Inventory:
        """The host as it is now."""
        boot_s = self._value("proc/stat", "btime ")
        kernel = f"{self._text('proc/sys/kernel/ostype')} {self._text('proc/sys/kernel/osrelease')}"
        return observation_pb2.Inventory(
            cpu=self._cpu(),
            memory_bytes=self._value("proc/meminfo", "MemTotal:") * 1024,
            disks=self._disks(),
            filesystems=self._filesystems(),
            gpus=[*self._nvidia_gpus(), *self._drm_gpus()],
            os=self._operating_system(),
            kernel=kernel.strip(),
            architecture=self._text("proc/sys/kernel/arch") or os.uname().machine,
            hostname=self._text("proc/sys/kernel/hostname"),
            boot_time=Timestamp(seconds=boot_s) if boot_s else None,
            firmware_version=self._text("sys/class/dmi/id/bios_version"),
        )

    def packages(self) -> Packages:
        """Debian packages from dpkg's status, Python distributions from this interpreter's path, and its own pins."""
        debian: list[DebianPackage] = []
        status = self._root / "var/lib/dpkg/status"
        # Read line by line: the file has megabytes, and a process keeps much of the memory that it once needed.
        with contextlib.suppress(OSError), status.open(encoding="utf-8", errors="replace") as lines:
            debian = parse_dpkg_status(lines)
        conda = interpreter_packages(Path(sys.prefix, "share/interpreter.toml"), os.uname().machine)
        return Packages(tuple(debian), tuple(python_packages()), tuple(conda))

    def hardware(self) -> supply_chain_pb2.HardwareIdentity | None:
        """From DMI on PCs and servers, from the device tree on boards."""
        dmi = "sys/class/dmi/id"
        hardware = supply_chain_pb2.HardwareIdentity(
            manufacturer=self._text(f"{dmi}/sys_vendor"),
            model=self._text(f"{dmi}/product_name") or self._text("proc/device-tree/model"),
            serial=self._text(f"{dmi}/product_serial")
            or self._text("proc/device-tree/serial-number"),
        )
        return hardware if hardware.ByteSize() else None

    def runtime(self) -> node_pb2.RuntimeState:
        """What the host measures of itself now."""
        return node_pb2.RuntimeState(uptime=self._uptime(), battery_pct=self._battery_pct())

    def registers(self) -> list[Register]:
        """What runs from the firmware up to the agent, as far as a program can see it."""
        return [
            self._texts(
                "firmware", "sys/class/dmi/id", ("bios_vendor", "bios_version", "bios_date")
            ),
            self._texts("kernel", "proc/sys/kernel", ("osrelease", "version")),
            self._texts("kernel.cmdline", "proc", ("cmdline",)),
            self._texts("boot.id", "proc/sys/kernel/random", ("boot_id",)),
            self._texts("os.release", "etc", ("os-release",)),
            program_register(PROGRAM_ROOT),
            Register("agent.runtime", (file_part(Path(sys.executable).resolve(), "python"),)),
        ]

    def _texts(self, register: str, directory: str, files: Sequence[str]) -> Register:
        """Short files as the parts of a register, without surrounding whitespace."""
        parts = [text_part(file, self._text(f"{directory}/{file}")) for file in files]
        return Register(register, tuple(parts))

    def _uptime(self) -> Duration | None:
        """The time since boot, with the time in suspend (proc_uptime(5))."""
        try:
            return duration(float(self._text("proc/uptime").split()[0]))
        except (IndexError, ValueError):
            return None

    def _battery_pct(self) -> int | None:
        """The charge of the batteries that power the host, each weighted by its size if all sizes are known.

        The batteries of peripherals, such as a mouse, have the scope "Device" (sysfs-class-power).
        """
        batteries = [
            (charge_pct, self._battery_size_uwh(supply))
            for supply in self._below("sys/class/power_supply", "*")
            if self._text(f"{supply}/type") == "Battery"
            and self._text(f"{supply}/scope") != "Device"
            and self._text(f"{supply}/present") != "0"
            and (charge_pct := self._charge_pct(supply)) is not None
        ]
        if not batteries:
            return None
        weighted = (
            batteries if all(size for _, size in batteries) else [(pct, 1) for pct, _ in batteries]
        )
        return sum(pct * size for pct, size in weighted) // sum(size for _, size in weighted)

    def _charge_pct(self, supply: str) -> int | None:
        """A driver gives a percentage, or an energy, or a charge. Worn batteries report more than is full."""
        capacity = self._text(f"{supply}/capacity")
        if capacity.isdecimal():
            return min(int(capacity), 100)
        for unit in ("energy", "charge"):
            now, full = (
                self._text(f"{supply}/{unit}_now"),
                _number(self._text(f"{supply}/{unit}_full")),
            )
            if now.isdecimal() and full:
                return min(100 * int(now) // full, 100)
        return None

    def _battery_size_uwh(self, supply: str) -> int:
        """The energy of a full battery in microwatt-hours; 0 if it is not known."""
        energy_uwh, charge_uah, voltage_uv = (
            _number(self._text(f"{supply}/{name}"))
            for name in ("energy_full", "charge_full", "voltage_min_design")
        )
        return energy_uwh or charge_uah * voltage_uv // 1_000_000

    def _cpu(self) -> observation_pb2.Cpu:
        logical = 0
        cores: set[tuple[str, str]] = set()
        model = vendor = socket = ""
        for line in self._lines("proc/cpuinfo"):
            name, _, value = (part.strip() for part in line.partition(":"))
            match name:
                case "processor":
                    logical += 1
                case "vendor_id" | "CPU implementer":
                    vendor = vendor or value
                case "model name" | "Model":
                    model = model or value
                case "physical id":
                    socket = value
                case "core id":
                    cores.add((socket, value))
        return observation_pb2.Cpu(
            model=model,
            vendor=vendor,
            cores=len(cores) or len(self._core_topology()),
            logical_processors=logical,
        )

    def _core_topology(self) -> set[tuple[str, str]]:
        """(socket, core) of each processor, for architectures whose cpuinfo does not have them."""
        return {
            (self._text(f"{topology}/physical_package_id"), self._text(f"{topology}/core_id"))
            for topology in self._below("sys/devices/system/cpu", "cpu[0-9]*/topology")
        }

    def _disks(self) -> list[observation_pb2.Disk]:
        """Devices with real hardware: no loop, RAM, mapper or RAID devices, and no empty drives."""
        disks = []
        for block in self._below("sys/block", "*"):
            capacity_bytes = _number(self._text(f"{block}/size")) * SECTOR_BYTES
            if capacity_bytes and (self._root / block / "device").exists():
                disks.append(
                    observation_pb2.Disk(
                        device=Path(block).name,
                        model=self._text(f"{block}/device/model"),
                        serial=self._text(f"{block}/device/serial")
                        or self._text(f"{block}/serial"),
                        capacity_bytes=capacity_bytes,
                    )
                )
        return disks

    def _filesystems(self) -> list[observation_pb2.Filesystem]:
        """Each source once, with its shortest mount point. A container's root may be an overlay."""
        by_source: dict[str, observation_pb2.Filesystem] = {}
        for line in self._lines("proc/mounts"):
            fields = [_unescape(word) for word in line.split()]
            if len(fields) < 3:
                continue
            source, mount_point, fs_type = fields[:3]
            local = source.startswith("/dev/") or fs_type in POOLED_TYPES
            if fs_type in READ_ONLY_IMAGES or not (local or mount_point == "/"):
                continue
            known = by_source.get(source)
            if known is not None and len(known.mount_point) <= len(mount_point):
                continue
            filesystem = self._measured(source, mount_point, fs_type)
            if filesystem is not None:
                by_source[source] = filesystem
        return sorted(by_source.values(), key=lambda filesystem: filesystem.mount_point)

    def _measured(
        self, source: str, mount_point: str, fs_type: str
    ) -> observation_pb2.Filesystem | None:
        try:
            size = os.statvfs(self._root / mount_point.lstrip("/"))
        except OSError:
            return None
        return observation_pb2.Filesystem(
            mount_point=mount_point,
            source=source,
            type=fs_type,
            capacity_bytes=size.f_blocks * size.f_frsize,
            available_bytes=size.f_bavail * size.f_frsize,
        )

    def _nvidia_gpus(self) -> list[observation_pb2.Gpu]:
        """GPUs as the proprietary NVIDIA driver lists them, with their models."""
        return [
            observation_pb2.Gpu(model=line.partition(":")[2].strip(), vendor="NVIDIA")
            for information in self._below("proc/driver/nvidia/gpus", "*/information")
            for line in self._lines(information)
            if line.partition(":")[0].strip() == "Model"
        ]

    def _drm_gpus(self) -> list[observation_pb2.Gpu]:
        """Graphics devices on the PCI bus, without those that the NVIDIA driver lists itself."""
        has_driver = bool(self._below("proc/driver/nvidia/gpus", "*/information"))
        gpus = []
        for card in self._below("sys/class/drm", "card*"):
            vendor = self._text(f"{card}/device/vendor")
            is_named = has_driver and vendor == "0x10de"
            if not _CARD.fullmatch(Path(card).name) or not vendor or is_named:
                continue
            device = self._text(f"{card}/device/device")
            gpus.append(
                observation_pb2.Gpu(
                    model=f"PCI {vendor.removeprefix('0x')}:{device.removeprefix('0x')}",
                    vendor=PCI_VENDORS.get(vendor, ""),
                    memory_bytes=_number(self._text(f"{card}/device/mem_info_vram_total")),
                )
            )
        return gpus

    def _operating_system(self) -> observation_pb2.OperatingSystem:
        fields = {}
        for line in self._lines("etc/os-release") or self._lines("usr/lib/os-release"):
            name, equals, value = line.strip().partition("=")
            if equals:
                fields[name] = value.strip("\"'")
        return observation_pb2.OperatingSystem(
            id=fields.get("ID", ""),
            name=fields.get("NAME", ""),
            version=fields.get("VERSION", "") or fields.get("VERSION_ID", ""),
        )

    def _value(self, path: str, name: str) -> int:
        """The number after a name at the start of a line; 0 if there is none."""
        found = (line.removeprefix(name) for line in self._lines(path) if line.startswith(name))
        return _number(next(found, "").strip().split(" ")[0])

    def _text(self, path: str) -> str:
        """A small file's content without surrounding whitespace and NULs; empty if it cannot be read."""
        try:
            content = (self._root / path).read_text("utf-8", errors="replace")
        except OSError:
            return ""
        return content.strip(" \t\r\n\0")

    def _lines(self, path: str) -> list[str]:
        text = self._text(path)
        return text.split("\n") if text else []

    def _below(self, directory: str, pattern: str) -> list[str]:
        """Matching paths below a directory, relative to the root, sorted."""
        found = (self._root / directory).glob(pattern)
        return sorted(str(path.relative_to(self._root)) for path in found)


def _number(text: str) -> int:
    return int(text) if text.isdecimal() else 0


def _unescape(word: str) -> str:
    """/proc/mounts writes blanks and backslashes as octal escapes."""
    return _OCTAL.sub(lambda match: chr(int(match[1], 8)), word)
