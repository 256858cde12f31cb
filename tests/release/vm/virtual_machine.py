"""A Debian 12 virtual machine with Secure Boot and a TPM, built from Debian's QEMU, OVMF and swtpm.

Unlike `Machine`, it has its own firmware and kernel, so its boot is measured and a power cut discards
unsynced writes. The CPU is emulated, so the host does not need KVM. Building the disk requires root on an amd64 host.
"""

import mmap
import shutil
import subprocess
from collections.abc import Mapping, Sequence
from pathlib import Path

from tests.support.processes.starter import free_port
from tools.lab.processes import RunningProcess, find_program, start_process
from tools.lab.waiting import wait_until

#: The address at which the guest reaches the host's loopback interface.
HOST_ADDRESS = "10.0.2.2"

_OVMF = Path("/usr/share/OVMF")

_DEBIAN_PACKAGES = (
    *("shim-signed", "grub-efi-amd64-signed", "linux-image-cloud-amd64", "tiny-initramfs"),
    *("systemd-sysv", "udev", "busybox"),
    *("ca-certificates", "libstdc++6", "tzdata"),  # The agent's dependencies.
)

_KERNEL_OPTIONS = (
    # The cloud kernel has NVMe and ext4 built in, so it needs no initrd.
    "root=/dev/nvme0n1 rootwait rw",
    "console=ttyS0 quiet systemd.journald.forward_to_console systemd.mask=getty.target",
    # These speed up emulation. With random addresses, QEMU would translate each program again whenever it starts.
    "norandmaps mitigations=off cryptomgr.notests init_on_alloc=0",
    # Both checks can fail spuriously on a busy host.
    "no_timer_check systemd.default_timeout_start_sec=infinity",
    # Disable background writeback, so that a missing fsync does not go unnoticed on a slow run.
    "sysctl.vm.dirty_writeback_centisecs=0",
)

_SYSTEM_FILES = {
    "etc/hostname": "guest\n",
    "etc/resolv.conf": "",
    "etc/systemd/network/wired.network": "[Match]\nType=ether\n[Network]\nDHCP=ipv4\nLinkLocalAddressing=no\n",
}


class VirtualMachine:
    """A machine whose disks, TPM state and logs are in `directory`. Call `install` first, and `cut_power` last."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self._root = directory / "root"
        self._disk = directory / "root.img"
        self._processes: list[RunningProcess] = []
        self.shim = self._root / "usr/lib/shim/shimx64.efi.signed"
        self.grub = self._root / "usr/lib/grub/x86_64-efi-signed/grubx64.efi.signed"
        self.kernel = self._root / "vmlinuz"
        #: The TPM's endorsement key certificate, in DER.
        self.ek_certificate = directory / "ek-rsa2048.crt"
        #: The host's loopback port that is forwarded to the guest's port 80.
        self.http_port = free_port()

    def install(self, package: Path, files: Mapping[str, str], units: Sequence[str]) -> None:
        """Creates the disks and the TPM. Raises `subprocess.CalledProcessError`.

        Args:
            package: A Debian package to install.
            files: Text files to write, by their path relative to the root directory.
            units: The systemd units to enable.
        """
        self._run(
            # If the build is killed, its bind mounts must not remain in a directory that is then deleted.
            *("unshare", "--mount"),
            *("mmdebstrap", "--variant=essential", "--dpkgopt=force-unsafe-io"),
            *(f"--include={','.join(_DEBIAN_PACKAGES)}", "bookworm", self._root),
        )
        shutil.copy(package, self._root / "package.deb")
        self._run("chroot", self._root, "dpkg", "--install", "package.deb")
        for path, text in {**_SYSTEM_FILES, **files}.items():
            (self._root / path).write_text(text)
        self._run("chroot", self._root, "systemctl", "enable", "systemd-networkd", *units)
        self._run("mke2fs", "-q", "-t", "ext4", "-d", self._root, self._disk, "1G")
        self._create_boot_disk()
        self._create_tpm()

    def power_on(self) -> None:
        """Starts the machine, without waiting for it to boot."""
        directory, tpm_socket = self._directory, self._directory / "tpm.sock"
        tpm_socket.unlink(missing_ok=True)
        self._start(
            *("swtpm", "socket", "--tpm2", f"--tpmstate=dir={directory}"), f"--ctrl=type=unixio,path={tpm_socket}"
        )
        wait_until(tpm_socket.exists, "swtpm is listening")
        self._start(
            *("qemu-system-x86_64", "-accel", "tcg", "-machine", "q35,smm=on", "-m", "1G"),
            *("-nodefaults", "-display", "none", "-serial", "stdio"),
            *("-global", "driver=cfi.pflash01,property=secure,value=on"),
            *("-drive", f"if=pflash,format=raw,readonly=on,file={_OVMF}/OVMF_CODE_4M.secboot.fd"),
            *("-drive", f"if=pflash,format=raw,file={directory}/variables.fd"),
            *("-chardev", f"socket,id=swtpm,path={tpm_socket}"),
            *("-tpmdev", "emulator,id=tpm,chardev=swtpm", "-device", "tpm-crb,tpmdev=tpm"),
            *("-drive", f"if=none,id=boot,format=raw,file={directory}/boot.img"),
            *("-device", "virtio-blk-pci,drive=boot,bootindex=1"),
            # The host's page cache outlives QEMU, so the host does not need to flush it.
            *("-drive", f"if=none,id=root,format=raw,cache=unsafe,file={self._disk}"),
            *("-device", "nvme,drive=root,serial=1", "-device", "virtio-rng-pci"),
            *("-netdev", f"user,id=net,ipv6=off,hostfwd=tcp:127.0.0.1:{self.http_port}-:80"),
            *("-device", "virtio-net-pci,netdev=net,romfile="),
        )

    def cut_power(self) -> None:
        """Kills the machine and its TPM, if they are running."""
        while self._processes:
            self._processes.pop().kill()

    def check_running(self) -> None:
        """Raises `RuntimeError` if QEMU or swtpm has exited."""
        for running in self._processes:
            if (exit_code := running.process.poll()) is not None:
                raise RuntimeError(f"{running.name} exited with code {exit_code}")

    def read_logs(self) -> str:
        """Returns the output of QEMU and swtpm from all boots, which includes the guest's journal."""
        return "".join(log.read_text(errors="replace") for log in self._directory.glob("*.log"))

    def is_on_disk(self, text: str) -> bool:
        """Returns whether a string is anywhere on the root disk, including its free blocks."""
        with self._disk.open("rb") as disk, mmap.mmap(disk.fileno(), 0, access=mmap.ACCESS_READ) as content:
            return content.find(text.encode()) >= 0

    def _create_boot_disk(self) -> None:
        """Creates the EFI system partition, and UEFI variables that enable Secure Boot with Microsoft's keys."""
        config = self._directory / "grub.cfg"
        config.write_text(f"linux /vmlinuz {' '.join(_KERNEL_OPTIONS)}\nboot\n")
        self._run("mformat", "-i", "boot.img", "-C", "-F", "-T", "262144", "::")
        self._run("mmd", "-i", "boot.img", "::EFI", "::EFI/BOOT", "::EFI/debian")
        for source, destination in (
            (self.shim, "EFI/BOOT/BOOTX64.EFI"),
            (self.grub, "EFI/BOOT/grubx64.efi"),
            (config, "EFI/debian/grub.cfg"),
            (self.kernel, "vmlinuz"),
        ):
            self._run("mcopy", "-i", "boot.img", source, f"::{destination}")
        shutil.copy(_OVMF / "OVMF_VARS_4M.ms.fd", self._directory / "variables.fd")

    def _create_tpm(self) -> None:
        """Creates a TPM with a certificate from a new CA, leaving the host's swtpm CA untouched."""
        directory = self._directory
        for name, host_path, own_path in (
            ("swtpm-localca.conf", "/var/lib/swtpm-localca", directory),
            ("swtpm_setup.conf", "/etc/swtpm-localca.conf", directory / "swtpm-localca.conf"),
        ):
            config = Path("/etc", name).read_text()
            (directory / name).write_text(config.replace(host_path, str(own_path)))
        self._run(
            *("swtpm_setup", "--tpm2", "--tpmstate", directory, "--config", "swtpm_setup.conf"),
            *("--create-ek-cert", "--write-ek-cert-files", directory),
        )

    def _run(self, *command: str | Path) -> None:
        subprocess.run(command, cwd=self._directory, check=True)

    def _start(self, program: str, *arguments: str) -> None:
        command = [find_program(program), *arguments]
        self._processes.append(start_process(self._directory, program, command))
