"""Boots a running swtpm as UEFI firmware, shim and GRUB would, and writes the boot log.

DIRECTORY gets the file boot.log, and invented EFI programs unless it has them: shimx64.efi, grubx64.efi and the kernel.
"""

import argparse
import hashlib
import socket
import struct
from collections.abc import Iterable, Iterator, Sequence
from enum import IntEnum
from pathlib import Path
from typing import NamedTuple

from souverix.tpm.boot_log import (
    EV_EFI_ACTION,
    EV_EFI_VARIABLE_DRIVER_CONFIG,
    EV_NO_ACTION,
    EV_SEPARATOR,
    GLOBAL_VARIABLE,
    SHIM_VARIABLE,
    variable_data,
)
from souverix.tpm.connection import PASSWORD, open_connection
from souverix.tpm.efi_programs import authenticode_digest
from souverix.tpm.errors import TpmError
from souverix.tpm.structures import HASH_IDS, pack_uint16
from tools.lab.waiting import DEADLINE_S

LOADERS, KERNEL = ("shimx64.efi", "grubx64.efi"), "vmlinuz-1"

EV_S_CRTM_VERSION, EV_IPL = 8, 13
EV_EFI_VARIABLE_BOOT, EV_EFI_BOOT_SERVICES_APPLICATION = 0x80000002, 0x80000003
EV_EFI_PLATFORM_FIRMWARE_BLOB, EV_EFI_VARIABLE_AUTHORITY = 0x80000008, 0x800000E0

_SIGNATURE_DATABASE = "d719b2cb-3d3a-4596-a3bc-dad00e67656f"
_SHA256 = HASH_IDS["sha256"]

#: The command of swtpm's control socket that resets the TPM, without flags.
_INIT = struct.pack(">II", 2, 0)


class _Command(IntEnum):
    STARTUP = 0x144
    PCR_EXTEND = 0x182


class Event(NamedTuple):
    """An event of a boot log, with its SHA-256 digest."""

    pcr: int
    type: int
    digest: bytes
    data: bytes


def event(pcr: int, type: int, data: bytes, measured: bytes | None = None) -> Event:
    """Returns an event that measures its data, or something else."""
    return Event(pcr, type, hashlib.sha256(data if measured is None else measured).digest(), data)


def efi_image(name: str, sections: Sequence[str] = (".text",)) -> bytes:
    """Returns a PE32+ file with up to four sections, each of which holds the name. It cannot run."""
    size = 512 * (len(sections) + 1)
    coff = struct.pack("<4sHH12xHH", b"PE", 0x8664, len(sections), 240, 0x22)
    optional = struct.pack("<H30xII16xII4xH38xI128x", 0x20B, 512, 512, size, 512, 10, 16)
    table = b"".join(
        struct.pack("<8sIIII12xI", section.encode(), 512, offset, 512, offset, 0x60000020)
        for section, offset in zip(sections, range(512, size, 512), strict=True)
    )
    headers = struct.pack("<2s58xI", b"MZ", 64) + coff + optional + table
    return headers.ljust(512, b"\0") + name.encode().ljust(512, b"\0") * len(sections)


def efi_start_event(name: str, image: bytes = b"") -> Event:
    """Returns the event of starting an EFI program; by default, of the synthetic one. Raises ValueError."""
    image = image or efi_image(name)
    digest = authenticode_digest(image)
    if digest is None:
        raise ValueError(f"{name} is no EFI program")
    file = f"\\EFI\\linux\\{name}\0".encode("utf-16-le")
    path = struct.pack("<BBH", 4, 4, 4 + len(file)) + file + b"\x7f\xff\4\0"
    data = struct.pack("<4Q", 0x7D000000, len(image), 0, len(path)) + path
    return Event(4, EV_EFI_BOOT_SERVICES_APPLICATION, digest, data)


def secure_boot_event(*, is_on: bool) -> Event:
    """Returns the event for the SecureBoot variable."""
    data = variable_data(GLOBAL_VARIABLE, "SecureBoot", bytes([is_on]))
    return event(7, EV_EFI_VARIABLE_DRIVER_CONFIG, data)


def boot_events(kernel: str = KERNEL, *, secure_boot: bool = True, directory: Path | None = None) -> list[Event]:
    """Returns the events of a Linux boot, using the EFI programs in a directory or synthetic ones."""
    names = (*LOADERS, kernel)
    images = [(directory / name).read_bytes() if directory else efi_image(name) for name in names]
    shim, grub, linux = map(efi_start_event, names, images, strict=True)
    sbat = variable_data(SHIM_VARIABLE, "SbatLevel", b"sbat,1,2024010900\n")
    return [
        *_firmware_events(secure_boot),
        shim,
        event(14, EV_IPL, b"MokList\0", b"the owner's keys"),
        event(7, EV_EFI_VARIABLE_AUTHORITY, sbat),
        grub,
        event(9, EV_IPL, b"/boot/grub/grub.cfg\0", b"a menu"),
        *(_grub("grub_cmd", f"set option_{number}=y") for number in range(60)),
        _grub("grub_cmd", f"linux /boot/{kernel} root=/dev/sda2 ro"),
        event(9, EV_IPL, f"/boot/{kernel}\0".encode(), images[-1]),
        linux,
        _grub("kernel_cmdline", f"/boot/{kernel} root=/dev/sda2 ro"),
        _grub("grub_cmd", "initrd /boot/initrd.img"),
        event(9, EV_IPL, b"/boot/initrd.img\0", b"an initrd"),
        event(5, EV_EFI_ACTION, b"Exit Boot Services Invocation"),
        event(5, EV_EFI_ACTION, b"Exit Boot Services Returned with Success"),
    ]


def encode_boot_log(events: Iterable[Event]) -> bytes:
    """Returns the boot log of these events."""
    spec = b"Spec ID Event03\0" + struct.pack("<I4BIHHB", 0, 0, 2, 0, 2, 1, _SHA256, 32, 0)
    header = struct.pack("<II20xI", 0, EV_NO_ACTION, len(spec)) + spec
    return header + b"".join(
        struct.pack("<IIIH32sI", pcr, type, 1, _SHA256, digest, len(data)) + data for pcr, type, digest, data in events
    )


def boot(tpm: Path, log_file: Path, events: Sequence[Event]) -> None:
    """Power-cycles the swtpm at a socket, measures the events, and writes their log.

    Other users of the TPM wait meanwhile. Raises TpmError and OSError.
    """
    with open_connection(tpm, DEADLINE_S) as connection, socket.socket(socket.AF_UNIX) as control:
        control.settimeout(DEADLINE_S)
        control.connect(f"{tpm}.ctrl")
        control.sendall(_INIT)
        if control.recv(4) != bytes(4):
            raise OSError(f"the swtpm at {tpm} cannot be reset")
        connection.call(_Command.STARTUP, (), pack_uint16(0))
        for event in events:
            digests = (1).to_bytes(4) + pack_uint16(_SHA256) + event.digest
            connection.call(_Command.PCR_EXTEND, [event.pcr], digests, [PASSWORD])
        log_file.write_bytes(encode_boot_log(events))


def _firmware_events(secure_boot: bool) -> Iterator[Event]:
    yield event(0, EV_S_CRTM_VERSION, "1.0\0".encode("utf-16-le"))
    yield event(0, EV_EFI_PLATFORM_FIRMWARE_BLOB, struct.pack("<QQ", 1 << 23, 1 << 20), b"firmware")
    yield secure_boot_event(is_on=secure_boot)
    # Lists of digests, about as large as the keys and revocations of a PC.
    list_type = bytes.fromhex("2616c4c14c509240aca941f936934328")
    for name, count in (("PK", 20), ("KEK", 60), ("db", 130), ("dbx", 370)):
        entries = hashlib.shake_128(name.encode()).digest(48 * count)
        value = list_type + struct.pack("<III", 28 + len(entries), 0, 48) + entries
        vendor = GLOBAL_VARIABLE if name.isupper() else _SIGNATURE_DATABASE
        yield event(7, EV_EFI_VARIABLE_DRIVER_CONFIG, variable_data(vendor, name, value))
    yield event(7, EV_SEPARATOR, bytes(4))
    order = b"\1\0"
    yield event(1, EV_EFI_VARIABLE_BOOT, variable_data(GLOBAL_VARIABLE, "BootOrder", order), order)
    yield event(4, EV_EFI_ACTION, b"Calling EFI Application from Boot Option")
    yield from (event(pcr, EV_SEPARATOR, bytes(4)) for pcr in range(7))


def _grub(kind: str, text: str) -> Event:
    return event(8, EV_IPL, f"{kind}: {text}\0".encode(), text.encode())


def main(arguments: Sequence[str] | None = None) -> None:
    """Runs the command."""
    parser = argparse.ArgumentParser("tools.lab.boot", description=__doc__)
    parser.add_argument("tpm", metavar="SOCKET", type=Path, help="of swtpm, beside SOCKET.ctrl")
    parser.add_argument("directory", metavar="DIRECTORY", type=Path)
    parser.add_argument("--kernel", default=KERNEL, help="its name in DIRECTORY [%(default)s]")
    parser.add_argument("--no-secure-boot", action="store_true", help="boot with secure boot off")
    given = parser.parse_args(arguments)
    directory = given.directory.absolute()
    try:
        directory.mkdir(parents=True, exist_ok=True)
        for name in (*LOADERS, given.kernel):
            if not (directory / name).exists():
                (directory / name).write_bytes(efi_image(name))
        events = boot_events(given.kernel, secure_boot=not given.no_secure_boot, directory=directory)
        boot(given.tpm, directory / "boot.log", events)
    except (OSError, TpmError, ValueError) as error:
        parser.exit(1, f"error: {error}\n")
    print(f"booted {given.kernel}; the agent needs --boot-log {directory / 'boot.log'}")


if __name__ == "__main__":
    main()
