"""Implements the Host protocol for Linux by reading /proc, /sys, /etc and the package databases.

A missing, unreadable or malformed file must never cause an error; the affected values are left unset. Tests point
`root` at a fake file system tree.
"""

import os
import re
import sys
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import NamedTuple

from google.protobuf.duration_pb2 import Duration
from google.protobuf.timestamp_pb2 import Timestamp

from souverix.node.clock import duration
from souverix.node.host.measurements import Register, measure_agent_code, measure_file, measure_text
from souverix.node.host.packages import (
    PackageDatabaseError,
    Packages,
    interpreter_packages,
    python_packages,
    read_debian_packages,
)
from souverix.node.host.rpm_database import read_rpm_packages
from souverix.v1 import node_pb2, observation_pb2, supply_chain_pb2

SECTOR_BYTES = 512
"""Unit of /sys/block/*/size, regardless of the device's sector size."""

POOLED_TYPES = frozenset({"zfs", "btrfs", "bcachefs"})
"""File systems whose source is the name of a pool, not a device."""

IMAGE_TYPES = frozenset({"squashfs", "iso9660", "erofs", "overlay"})
"""File systems that can be read-only by construction, whatever their mount options say."""

PCI_VENDORS = {"0x10de": "NVIDIA", "0x1002": "AMD", "0x8086": "Intel", "0x1a03": "ASPEED"}

PROGRAM_ROOT = Path(__file__).resolve().parents[3]
"""The directory that contains the agent's Python packages."""

_OCTAL_ESCAPE_PATTERN = re.compile(r"\\([0-7]{3})")
_CARD = re.compile(r"card\d+")


class LinuxHost:
    """The machine this process runs on."""

    def __init__(self, root: Path = Path("/")) -> None:
        self._root = root

    def inventory(self) -> observation_pb2.Inventory:
        """Returns the current inventory."""
        boot_s = self._read_number("proc/stat", "btime ")
        kernel = f"{self._read_text('proc/sys/kernel/ostype')} {self._read_text('proc/sys/kernel/osrelease')}"
        return observation_pb2.Inventory(
            cpu=self._cpu(),
            memory_bytes=self._read_number("proc/meminfo", "MemTotal:") * 1024,
            disks=self._disks(),
            filesystems=self._filesystems(),
            gpus=[*self._nvidia_gpus(), *self._drm_gpus()],
            os=self._operating_system(),
            kernel=kernel.strip(),
            architecture=self._read_text("proc/sys/kernel/arch") or os.uname().machine,
            hostname=self._read_text("proc/sys/kernel/hostname"),
            boot_time=Timestamp(seconds=boot_s) if boot_s else None,
            firmware_version=self._read_text("sys/class/dmi/id/bios_version"),
        )

    def packages(self) -> Packages:
        """Returns the system's packages, this interpreter's Python distributions, and its pinned conda builds."""
        errors: list[str] = []

        def collect[Package](read: Callable[[Path], list[Package]]) -> tuple[Package, ...]:
            try:
                return tuple(read(self._root))
            except PackageDatabaseError as error:
                errors.append(str(error))
                return ()

        debian_packages, rpm_packages = collect(read_debian_packages), collect(read_rpm_packages)
        if not (debian_packages or rpm_packages or errors):
            errors.append("no dpkg or RPM database lists any packages")
        conda_packages = interpreter_packages(Path(sys.prefix, "share/interpreter.toml"), os.uname().machine)
        kernel = " ".join(self._read_text(f"proc/sys/kernel/{name}") for name in ("osrelease", "version"))
        return Packages(
            debian=debian_packages,
            python=tuple(python_packages()),
            conda=tuple(conda_packages),
            rpm=rpm_packages,
            running_kernel=kernel.strip(),
            error="; ".join(errors),
        )

    def hardware(self) -> supply_chain_pb2.HardwareIdentity | None:
        """Reads the hardware identity from DMI on PCs and servers, or from the device tree on embedded boards."""
        dmi_directory = "sys/class/dmi/id"
        hardware = supply_chain_pb2.HardwareIdentity(
            manufacturer=self._read_text(f"{dmi_directory}/sys_vendor"),
            model=self._read_text(f"{dmi_directory}/product_name") or self._read_text("proc/device-tree/model"),
            serial=self._read_text(f"{dmi_directory}/product_serial")
            or self._read_text("proc/device-tree/serial-number"),
        )
        return hardware if hardware.ByteSize() else None

    def runtime(self) -> node_pb2.RuntimeState:
        """Returns the current uptime and battery charge."""
        return node_pb2.RuntimeState(uptime=self._uptime(), battery_pct=self._battery_pct())

    def registers(self) -> list[Register]:
        """Measures the software stack from the firmware to the agent, as far as it is visible from user space."""
        return [
            self._measure_text_files("firmware", "sys/class/dmi/id", ("bios_vendor", "bios_version", "bios_date")),
            self._measure_text_files("kernel", "proc/sys/kernel", ("osrelease", "version")),
            self._measure_text_files("kernel.cmdline", "proc", ("cmdline",)),
            self._measure_text_files("boot.id", "proc/sys/kernel/random", ("boot_id",)),
            self._measure_text_files("os.release", "etc", ("os-release",)),
            measure_agent_code(PROGRAM_ROOT),
            Register("agent.runtime", (measure_file(Path(sys.executable).resolve(), "python"),)),
        ]

    def _measure_text_files(self, register: str, directory: str, files: Sequence[str]) -> Register:
        """Hashes short text files into a PCR-style measurement register, ignoring surrounding whitespace."""
        parts = [measure_text(file, self._read_text(f"{directory}/{file}")) for file in files]
        return Register(register, tuple(parts))

    def _uptime(self) -> Duration | None:
        """Returns the time since boot, including time spent suspended (proc_uptime(5))."""
        try:
            return duration(float(self._read_text("proc/uptime").split()[0]))
        except IndexError, ValueError:
            return None

    def _battery_pct(self) -> int | None:
        """Returns the average charge of the host's batteries, weighted by capacity if all capacities are known.

        Skips batteries in peripherals such as a mouse, which have the scope "Device" (sysfs-class-power).
        """
        batteries = [
            (charge_pct, self._battery_size_uwh(supply))
            for supply in self._glob("sys/class/power_supply", "*")
            if self._read_text(f"{supply}/type") == "Battery"
            and self._read_text(f"{supply}/scope") != "Device"
            and self._read_text(f"{supply}/present") != "0"
            and (charge_pct := self._charge_pct(supply)) is not None
        ]
        if not batteries:
            return None
        weighted_charges = batteries if all(size for _, size in batteries) else [(pct, 1) for pct, _ in batteries]
        return sum(pct * size for pct, size in weighted_charges) // sum(size for _, size in weighted_charges)

    def _charge_pct(self, supply: str) -> int | None:
        """Returns a battery's charge in percent, or None if unknown.

        Drivers report a percentage, energy or charge. The result is capped because worn batteries can report over 100%.
        """
        capacity = self._read_text(f"{supply}/capacity")
        if capacity.isdecimal():
            return min(int(capacity), 100)
        for unit in ("energy", "charge"):
            current_level, full_level = (
                self._read_text(f"{supply}/{unit}_now"),
                _parse_int(self._read_text(f"{supply}/{unit}_full")),
            )
            if current_level.isdecimal() and full_level:
                return min(100 * int(current_level) // full_level, 100)
        return None

    def _battery_size_uwh(self, supply: str) -> int:
        """Returns a battery's capacity in microwatt-hours, or 0 if unknown."""
        energy_uwh, charge_uah, voltage_uv = (
            _parse_int(self._read_text(f"{supply}/{name}"))
            for name in ("energy_full", "charge_full", "voltage_min_design")
        )
        return energy_uwh or charge_uah * voltage_uv // 1_000_000

    def _cpu(self) -> observation_pb2.Cpu:
        processor_count = 0
        cores: set[tuple[str, str]] = set()
        model = vendor = socket = ""
        for line in self._read_lines("proc/cpuinfo"):
            name, _, value = (part.strip() for part in line.partition(":"))
            match name:
                case "processor":
                    processor_count += 1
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
            logical_processors=processor_count,
        )

    def _core_topology(self) -> set[tuple[str, str]]:
        """Returns the (socket, core) pairs from sysfs, for architectures that omit them from cpuinfo."""
        return {
            (self._read_text(f"{topology_dir}/physical_package_id"), self._read_text(f"{topology_dir}/core_id"))
            for topology_dir in self._glob("sys/devices/system/cpu", "cpu[0-9]*/topology")
        }

    def _disks(self) -> list[observation_pb2.Disk]:
        """Lists physical disks, excluding loop, RAM, device-mapper and RAID devices and empty drives."""
        disks = []
        for block in self._glob("sys/block", "*"):
            capacity_bytes = _parse_int(self._read_text(f"{block}/size")) * SECTOR_BYTES
            if capacity_bytes and (self._root / block / "device").exists():
                disks.append(
                    observation_pb2.Disk(
                        device=Path(block).name,
                        model=self._read_text(f"{block}/device/model"),
                        serial=self._read_text(f"{block}/device/serial") or self._read_text(f"{block}/serial"),
                        capacity_bytes=capacity_bytes,
                    )
                )
        return disks

    def _filesystems(self) -> list[observation_pb2.Filesystem]:
        """Lists each writable local file system once, at its shortest mount point. Includes a container's overlay root.

        A read-only file system cannot fill up, and images such as composefs and squashfs never have free space. A file
        system that the kernel made read-only after an error stays listed. It is recognized by its read-write mount.
        """
        mounts = self._read_mounts("self")
        # ProtectSystem=strict makes most of the agent's own mounts read-only, so those of init also count.
        sources_mounted_writable = {
            mount.source
            for mount in (*mounts, *self._read_mounts("1"))
            if not mount.is_mount_read_only and mount.fs_type not in IMAGE_TYPES
        }
        # A mount hides earlier mounts at the same path.
        visible_mounts = {mount.mount_point: mount for mount in mounts}
        by_source: dict[str, observation_pb2.Filesystem] = {}
        for source, mount_point, fs_type, is_read_only, _ in visible_mounts.values():
            is_local = source.startswith("/dev/") or fs_type in POOLED_TYPES
            is_read_only_by_design = is_read_only and source not in sources_mounted_writable
            if is_read_only_by_design or not (is_local or mount_point == "/"):
                continue
            existing_mount = by_source.get(source)
            if existing_mount is not None and len(existing_mount.mount_point) <= len(mount_point):
                continue
            filesystem = self._stat_filesystem(source, mount_point, fs_type)
            if filesystem is not None:
                by_source[source] = filesystem
        return sorted(by_source.values(), key=lambda filesystem: filesystem.mount_point)

    def _read_mounts(self, process: str) -> list[_Mount]:
        return list(filter(None, map(_parse_mount, self._read_lines(f"proc/{process}/mountinfo"))))

    def _stat_filesystem(self, source: str, mount_point: str, fs_type: str) -> observation_pb2.Filesystem | None:
        try:
            fs_stats = os.statvfs(self._root / mount_point.lstrip("/"))
        except OSError:
            return None
        return observation_pb2.Filesystem(
            mount_point=mount_point,
            source=source,
            type=fs_type,
            capacity_bytes=fs_stats.f_blocks * fs_stats.f_frsize,
            available_bytes=fs_stats.f_bavail * fs_stats.f_frsize,
        )

    def _nvidia_gpus(self) -> list[observation_pb2.Gpu]:
        """Lists the GPUs reported by the proprietary NVIDIA driver, with their model names."""
        return [
            observation_pb2.Gpu(model=line.partition(":")[2].strip(), vendor="NVIDIA")
            for info_file in self._glob("proc/driver/nvidia/gpus", "*/information")
            for line in self._read_lines(info_file)
            if line.partition(":")[0].strip() == "Model"
        ]

    def _drm_gpus(self) -> list[observation_pb2.Gpu]:
        """Lists PCI graphics devices, excluding those already reported by the NVIDIA driver."""
        has_driver = bool(self._glob("proc/driver/nvidia/gpus", "*/information"))
        gpus = []
        for card in self._glob("sys/class/drm", "card*"):
            vendor = self._read_text(f"{card}/device/vendor")
            is_listed_by_driver = has_driver and vendor == "0x10de"
            if not _CARD.fullmatch(Path(card).name) or not vendor or is_listed_by_driver:
                continue
            device = self._read_text(f"{card}/device/device")
            gpus.append(
                observation_pb2.Gpu(
                    model=f"PCI {vendor.removeprefix('0x')}:{device.removeprefix('0x')}",
                    vendor=PCI_VENDORS.get(vendor, ""),
                    memory_bytes=_parse_int(self._read_text(f"{card}/device/mem_info_vram_total")),
                )
            )
        return gpus

    def _operating_system(self) -> observation_pb2.OperatingSystem:
        fields = {}
        for line in self._read_lines("etc/os-release") or self._read_lines("usr/lib/os-release"):
            name, equals, value = line.strip().partition("=")
            if equals:
                fields[name] = value.strip("\"'")
        return observation_pb2.OperatingSystem(
            id=fields.get("ID", ""),
            name=fields.get("NAME", ""),
            version=fields.get("VERSION", "") or fields.get("VERSION_ID", ""),
            image_version=_find_image_version(fields),
        )

    def _read_number(self, path: str, name: str) -> int:
        """Returns the number on the first line that starts with `name`, or 0 if there is none."""
        values = (line.removeprefix(name) for line in self._read_lines(path) if line.startswith(name))
        return _parse_int(next(values, "").strip().split(" ")[0])

    def _read_text(self, path: str) -> str:
        """Reads a small file and strips surrounding whitespace and NULs. Returns "" if the file is unreadable."""
        try:
            content = (self._root / path).read_text("utf-8", errors="replace")
        except OSError:
            return ""
        return content.strip(" \t\r\n\0")

    def _read_lines(self, path: str) -> list[str]:
        text = self._read_text(path)
        return text.split("\n") if text else []

    def _glob(self, directory: str, pattern: str) -> list[str]:
        """Returns the sorted paths in `directory` that match `pattern`, relative to the root."""
        matches = (self._root / directory).glob(pattern)
        return sorted(str(path.relative_to(self._root)) for path in matches)


def _find_image_version(os_release: Mapping[str, str]) -> str:
    """Returns the version of the booted OS image, or an empty string if os-release does not describe an image.

    The os-release file is part of the image, so a staged update does not change it before the reboot.
    """
    version = os_release.get("OSTREE_VERSION") or os_release.get("IMAGE_VERSION", "")
    # RHCOS has ID=rhcos up to OpenShift 4.18. From 4.19, it has ID=rhel and is marked as a variant.
    is_coreos = os_release.get("ID") == "rhcos" or os_release.get("VARIANT_ID") == "coreos"
    if is_coreos and not version:
        version = os_release.get("VERSION", "")
    # A code name, as in "9.6.20250530-0 (Plow)", would make the version impossible to order.
    return version.partition(" (")[0]


def _parse_int(text: str) -> int:
    return int(text) if text.isdecimal() else 0


class _Mount(NamedTuple):
    source: str
    mount_point: str
    fs_type: str
    #: Describes the file system, not this mount of it. The agent's systemd unit sets ProtectSystem=strict, so the agent
    #: sees read-only mounts of file systems that other processes write to.
    is_read_only: bool
    is_mount_read_only: bool


def _parse_mount(line: str) -> _Mount | None:
    """Parses a line in the format of proc_pid_mountinfo(5). Returns None if the line is malformed."""
    mount_fields, _, superblock_fields = line.partition(" - ")
    match mount_fields.split(" "), superblock_fields.split(" "):
        case [_, _, _, _, mount_point, mount_options, *_], [fs_type, source, options, *_]:
            return _Mount(
                _unescape(source),
                _unescape(mount_point),
                fs_type,
                is_read_only=options.partition(",")[0] == "ro",
                is_mount_read_only=mount_options.partition(",")[0] == "ro",
            )
    return None


def _unescape(word: str) -> str:
    """Decodes the octal escapes that mountinfo uses for whitespace and backslashes."""
    return _OCTAL_ESCAPE_PATTERN.sub(lambda match: chr(int(match[1], 8)), word)
