"""Boot log verification, including logs forged by a compromised host."""

import hashlib
import re
import struct
from collections.abc import Sequence
from pathlib import Path

import pytest

from souverix.cli.commands.supply.artifacts import measure_efi_binary, measure_kernel
from souverix.client.errors import BadInput
from souverix.formatting import enum_field_name
from souverix.tpm.boot_log import (
    EV_NO_ACTION,
    MAX_EVENTS,
    MAX_PATH_CHARACTERS,
    MAX_PROGRAMS,
    SHIM_VARIABLE,
    replay,
    variable_data,
)
from souverix.tpm.efi_programs import authenticode_digest
from souverix.trust.agent_proofs import QUOTED_PCRS, extend_register
from souverix.v1.attestation_pb2 import SECURE_BOOT_STATE_OFF, SECURE_BOOT_STATE_ON
from tests.unit.tpm.real_boots import read_boot
from tools.lab.boot import (
    EV_IPL,
    KERNEL,
    Event,
    boot_events,
    efi_image,
    efi_start_event,
    encode_boot_log,
    event,
    secure_boot_event,
)

EVENTS = boot_events()
LOG = encode_boot_log(EVENTS)
ON, OFF = secure_boot_event(is_on=True), secure_boot_event(is_on=False)


def pcrs_of(events: Sequence[Event]) -> list[bytes]:
    return [extend_register(event.digest for event in events if event.pcr == pcr) for pcr in QUOTED_PCRS]


def describe_secure_boot(log: bytes, measured: Sequence[Event] = EVENTS) -> str:
    boot = replay(log, pcrs_of(measured))
    state = enum_field_name(boot, "log_state")
    assert (state in ("MATCHES", "PARTIAL")) == {4, 7}.issubset(boot.matching_pcrs)
    assert 7 in boot.matching_pcrs or not boot.secure_boot
    assert 4 in boot.matching_pcrs or not boot.programs
    return f"{state}: {boot.message}"


def replace_event(old: Event, *new: Event) -> list[Event]:
    index = EVENTS.index(old)
    return [*EVENTS[:index], *new, *EVENTS[index + 1 :]]


FAULTS = {
    r"CHANGED: .* PCR 4 \(boot loaders and kernel\):": encode_boot_log(boot_events("other")),
    r"CHANGED: .* PCR 7 \(secure boot\):": encode_boot_log(replace_event(ON, OFF)),
    "CHANGED: event 3 in PCR 7": encode_boot_log(replace_event(ON, ON._replace(data=OFF.data))),
    "CHANGED: .* PCR 7": encode_boot_log(replace_event(ON, ON._replace(type=EV_NO_ACTION))),
    "PARTIAL: .* but not PCR 5": encode_boot_log(EVENTS[:-1]),
    "SHORTENED: the log ends after event 9,": encode_boot_log(EVENTS[:9]),
    f"SHORTENED: the log is truncated in event {len(EVENTS)},": LOG[:-1],
    "SHORTENED: the log is truncated in event 0": LOG[:20],
    "UNREADABLE: not a TCG boot log": b"hello",
    "UNREADABLE: event 1 does not contain the digests": LOG[:73] + b"\xff" * 4 + LOG[77:],
    "UNREADABLE: the log has more than": encode_boot_log([ON] * (MAX_EVENTS + 1)),
}


@pytest.mark.parametrize("expected", FAULTS)
def test_every_log_error_is_reported(expected: str) -> None:
    assert re.match(expected, describe_secure_boot(FAULTS[expected]))


def test_truncation_or_modification_cannot_change_the_verified_result() -> None:
    events = [OFF, efi_start_event(KERNEL)]
    log, values = encode_boot_log(events), pcrs_of(events)
    true = replay(log, values)
    for index in range(len(log)):
        assert not describe_secure_boot(log[:index], events).startswith(("MATCHES", "PARTIAL"))
        boot = replay(log[:index] + bytes([log[index] ^ 1]) + log[index + 1 :], values)
        assert boot.secure_boot == (true.secure_boot if 7 in boot.matching_pcrs else 0)
        assert boot.programs == (true.programs if 4 in boot.matching_pcrs else [])


def test_number_of_boot_programs_is_limited() -> None:
    events = [efi_start_event(str(number)) for number in range(MAX_PROGRAMS + 1)]
    assert describe_secure_boot(encode_boot_log(events), events).startswith("UNREADABLE")


def test_unlogged_linux_and_late_firmware_measurements_are_tolerated() -> None:
    systemd = [event(pcr, EV_IPL, b"os-separator") for pcr in (*range(8), 9)]
    measured = [*EVENTS, *systemd, event(9, EV_IPL, b"nvpcr-separator")]
    assert re.match("MATCHES: .* does not match PCR 9,", describe_secure_boot(LOG, measured))
    assert re.match(
        "MATCHES: .* two ExitBootServices events are missing",
        describe_secure_boot(encode_boot_log(EVENTS[:-2]), measured),
    )
    assert describe_secure_boot(LOG, [*EVENTS, efi_start_event("other"), *systemd]).startswith("CHANGED")


def test_a_log_with_two_banks_and_a_startup_locality_is_replayed() -> None:
    spec = b"Spec ID Event03\0" + struct.pack("<8xI4HB", 2, 4, 20, 11, 32, 0)
    log = struct.pack("<II20xI", 0, EV_NO_ACTION, len(spec)) + spec
    for pcr, type, digest, data in (Event(0, EV_NO_ACTION, b"", b"StartupLocality\0\3"), EVENTS[0], ON):
        log += struct.pack("<IIIH20xH32sI", pcr, type, 2, 4, 11, digest, len(data)) + data
    first = hashlib.sha256((3).to_bytes(32) + EVENTS[0].digest).digest()
    boot = replay(log, [first, *pcrs_of([ON])[1:]])
    assert (boot.secure_boot, list(boot.matching_pcrs)) == (SECURE_BOOT_STATE_ON, list(QUOTED_PCRS))


def test_pcr_0_starts_at_4_after_a_hardware_measurement() -> None:
    """`binary_measurements_hcrtm` in tpm2-tss 506c5e6d has EV_EFI_HCRTM_EVENT, but no StartupLocality event."""
    hcrtm = event(0, 0x80000010, b"HCRTM", b"boot block")
    first = hashlib.sha256((4).to_bytes(32) + hcrtm.digest).digest()
    assert replay(encode_boot_log([hcrtm, ON]), [first, *pcrs_of([ON])[1:]]).matching_pcrs == list(QUOTED_PCRS)


def test_mismatch_in_another_firmware_pcr_is_only_reported() -> None:
    """Reported for PCR 0 on Dell PowerEdge (fwupd/firmware-dell 34) and ThinkCentre (fwupd/firmware-lenovo 178)."""
    assert re.match(r"PARTIAL: .* but not PCR 0 \(firmware\),", describe_secure_boot(encode_boot_log(EVENTS[1:])))
    mislabeled = [*EVENTS, ON._replace(pcr=1, data=b"other")]
    assert re.match("PARTIAL: .* but not PCR 1", describe_secure_boot(encode_boot_log(mislabeled), mislabeled))


#: GRUB has shim measure the kernel from memory, so that event has no path.
REAL_PATHS = {
    "debian12-grub": [r"\EFI\BOOT\BOOTX64.EFI", r"\EFI\BOOT\grubx64.efi", None],
    "debian12-grub-other-initrd": [r"\EFI\BOOT\BOOTX64.EFI", r"\EFI\BOOT\grubx64.efi", None],
    "debian13-grub": [r"\EFI\debian\shimx64.efi", r"\EFI\debian\grubx64.efi", None],
    "debian13-uki": [r"\EFI\BOOT\BOOTX64.EFI", r"\EFI\BOOT\grubx64.efi", r"\EFI\Linux\a.efi"],
}


@pytest.mark.parametrize("name", REAL_PATHS)
def test_real_log_matches_its_pcrs_and_names_its_programs(name: str) -> None:
    boot = replay(*read_boot(name))
    assert enum_field_name(boot, "log_state") == "MATCHES"
    assert (boot.secure_boot, list(boot.matching_pcrs)) == (SECURE_BOOT_STATE_ON, list(QUOTED_PCRS))
    assert [boot.unverified_paths.get(program) for program in boot.programs] == REAL_PATHS[name]


@pytest.mark.parametrize("name", REAL_PATHS)
def test_tampered_real_log_proves_nothing_about_the_affected_pcr(name: str) -> None:
    log, values = read_boot(name)
    for program in replay(log, values).programs:
        digest = bytes.fromhex(program.removeprefix("sha256:"))
        boot = replay(log.replace(digest, efi_start_event(KERNEL).digest), values)
        assert (enum_field_name(boot, "log_state"), list(boot.programs)) == ("CHANGED", [])
    relabeled_log = log.replace(ON.data, OFF.data)
    for tampered_log in (relabeled_log, relabeled_log.replace(ON.digest, OFF.digest)):
        boot = replay(tampered_log, values)
        assert (enum_field_name(boot, "log_state"), boot.secure_boot) == ("CHANGED", 0)
    assert not replay(log[:-1], values).matching_pcrs


def test_forged_program_paths_are_sanitized_and_bounded() -> None:
    events = [
        efi_start_event("\x1b[2J\n)"),
        efi_start_event("x" * 400),
        efi_start_event("empty nodes")._replace(data=bytes(64)),
    ]
    boot = replay(encode_boot_log(events), pcrs_of(events))
    paths = [boot.unverified_paths.get(program) for program in boot.programs]
    assert paths == [r"\EFI\linux\??2J??", "x" * MAX_PATH_CHARACTERS, None]


@pytest.mark.parametrize(
    ("events", "expected"),
    [
        ([*replace_event(ON, OFF), ON], SECURE_BOOT_STATE_OFF),
        (replace_event(ON, OFF._replace(type=EV_IPL, data=ON.data)), SECURE_BOOT_STATE_OFF),
        ([*(event._replace(type=EV_IPL) for event in replace_event(ON)), ON], 0),
        ([*EVENTS, event(7, EV_IPL, variable_data(SHIM_VARIABLE, "MokSBState", b"\1"))], SECURE_BOOT_STATE_OFF),
    ],
    ids=["appended", "relabelled", "hidden separator", "shim checks nothing"],
)
def test_secure_boot_state_comes_only_from_the_firmware_digest(events: list[Event], expected: int) -> None:
    assert describe_secure_boot(encode_boot_log(events), events).startswith("MATCHES")
    assert replay(encode_boot_log(events), pcrs_of(events)).secure_boot == expected


def test_executable_digest_excludes_checksum_and_signature() -> None:
    # As osslsigncode computes it.
    digest = bytes.fromhex("9d900f563afa9381151259ed0ce3d8e0be5516c37f0e7ce8278e347d38b10d1c")
    signed = bytearray(efi_image(KERNEL) + b"signed!!")
    struct.pack_into("<I", signed, 152, 1234)
    struct.pack_into("<II", signed, 232, 1024, 8)
    assert authenticode_digest(efi_image(KERNEL)) == authenticode_digest(bytes(signed)) == digest
    assert authenticode_digest(efi_image(KERNEL) + b"appended") != digest


@pytest.mark.parametrize("size_bytes", [0, 100, 1023])
def test_truncated_kernel_is_rejected(size_bytes: int, tmp_path: Path) -> None:
    (tmp_path / KERNEL).write_bytes(efi_image(KERNEL)[:size_bytes])
    with pytest.raises(BadInput, match="not a valid EFI binary"):
        measure_efi_binary(str(tmp_path / KERNEL))


@pytest.mark.parametrize(
    ("sections", "expected"),
    [
        (".text", (False, False)),
        (".text .cmdline .initrd .linux", (True, True)),
        (".text .initrd .linux", (True, False)),
        (".text .cmdline .initrd", (False, False)),
        (".linux .initrd .profile .cmdline", (True, False)),
    ],
)
def test_kernel_declares_the_parts_that_it_always_embeds(
    sections: str, expected: tuple[bool, bool], tmp_path: Path
) -> None:
    (tmp_path / KERNEL).write_bytes(efi_image(KERNEL, sections.split()))
    kernel = measure_kernel(str(tmp_path / KERNEL))
    assert (kernel.embeds_initrd, kernel.embeds_command_line) == expected
