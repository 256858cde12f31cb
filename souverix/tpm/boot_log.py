"""Replays a firmware boot log against quoted PCRs, and extracts the boot properties that they prove.

Invariant: conclusions depend only on digests and their order, and appending a digest never improves a conclusion. This
is necessary because a PCR authenticates nothing else. An attacker who controls the host can rewrite event types and
data, and can append events to both the log and the TPM.

For example, the firmware extends PCR 7 with the digest of `SecureBoot=0` and then a separator. A compromised kernel
appends the digest of `SecureBoot=1`. The log still matches the quote, but only the first value before the separator is
used, so Secure Boot is reported as off.

Each PCR is verified separately, and a conclusion needs only the PCR that it is read from. For example, a log that
omits a firmware measurement from PCR 0 still proves the Secure Boot state in PCR 7.

The format is the crypto-agile log in section 10 of the TCG PC Client Platform Firmware Profile.
"""

import hashlib
import re
import struct
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Final

from souverix.v1.attestation_pb2 import (
    BOOT_LOG_STATE_CHANGED,
    BOOT_LOG_STATE_MATCHES,
    BOOT_LOG_STATE_PARTIAL,
    BOOT_LOG_STATE_SHORTENED,
    BOOT_LOG_STATE_UNREADABLE,
    SECURE_BOOT_STATE_OFF,
    SECURE_BOOT_STATE_ON,
    SECURE_BOOT_STATE_UNSPECIFIED,
    BootLogState,
    MeasuredBoot,
    SecureBootState,
)

#: Maximum events per log. A GRUB boot produces several hundred, and even the maximum replays in milliseconds.
MAX_EVENTS: Final = 4096

#: Maximum PCR banks per log. TPMs have up to five.
MAX_BANKS: Final = 8

#: Maximum distinct EFI programs per boot (typically three). Their digests are stored for every node.
MAX_PROGRAMS: Final = 32

#: Maximum stored length of an EFI program's path.
MAX_PATH_CHARACTERS: Final = 128

#: The contents of the firmware PCRs. The operating system may extend the others freely.
FIRMWARE_PCRS: Final = (
    "firmware", "firmware settings", "drivers", "driver settings", "boot loaders and kernel", "partitions",
    "platform events", "secure boot",
)  # fmt: skip
PROGRAMS_PCR, PARTITIONS_PCR, SECURE_BOOT_PCR = 4, 5, 7

EV_NO_ACTION, EV_SEPARATOR = 3, 4
EV_EFI_VARIABLE_DRIVER_CONFIG, EV_EFI_ACTION = 0x80000001, 0x80000007

#: The vendor GUIDs for UEFI global variables and for shim's variables.
GLOBAL_VARIABLE: Final = "8be4df61-93ca-11d2-aa0d-00e098032b8c"
SHIM_VARIABLE: Final = "605dab50-e046-4300-abb6-3dd810dd8b23"

_SHA256, _SHA256_BYTES = 0x000B, 32
_SPEC_ID = b"Spec ID Event03\0"

#: PCR 0 starts at the locality that started the TPM, or at 4 if hardware measured the firmware (H-CRTM). Not all
#: firmware logs which one applies.
_PCR_0_START_VALUES: Final = (0, 3, 4)

#: The device path in a UEFI_IMAGE_LOAD_EVENT of 64-bit firmware, limited to 1 KiB.
_DEVICE_PATH = slice(32, 32 + 1024)
_DEVICE_PATH_NODE, _FILE_PATH_NODE_TYPE = struct.Struct("<2sH"), b"\4\4"

#: The first event uses the TPM 1.2 format. This extracts its size, signature and bank count.
_HEADER, _HEADER_DATA_OFFSET = struct.Struct("<28xI16s8xI"), 32
_EVENT, _BANK = struct.Struct("<III"), struct.Struct("<HH")
_U16, _U32 = struct.Struct("<H"), struct.Struct("<I")


def variable_data(vendor: str, name: str, value: bytes) -> bytes:
    """Encodes a UEFI variable in its measured form (UEFI_VARIABLE_DATA). `vendor` is a GUID."""
    sizes = struct.pack("<QQ", len(name), len(value))
    groups = [bytes.fromhex(group) for group in vendor.split("-")]
    # The first three groups are little-endian.
    guid = b"".join([group[::-1] for group in groups[:3]] + groups[3:])
    return guid + sizes + name.encode("utf-16-le") + value


def _sha256(data: bytes) -> bytes:
    return hashlib.sha256(data).digest()


#: Since version 261, systemd extends the firmware PCRs with this digest without logging an event.
_OS_SEPARATOR: Final = _sha256(b"os-separator")

#: Some firmware measures these after the kernel has copied the log.
_EXIT_BOOT_SERVICES: Final = (
    _sha256(b"Exit Boot Services Invocation"),
    _sha256(b"Exit Boot Services Returned with Success"),
)

#: The separator digests that end the firmware's measurements in a PCR. The value 1 indicates an error.
_SEPARATORS: Final = {_OS_SEPARATOR, *(_sha256(_U32.pack(value)) for value in (0, 1, 0xFFFFFFFF))}

_NON_PROGRAM_DIGESTS: Final = _SEPARATORS | {
    _sha256(b"Calling EFI Application from Boot Option"),
    _sha256(b"Returning from EFI Application from Boot Option"),
}

_SECURE_BOOT: Final = {
    _sha256(variable_data(GLOBAL_VARIABLE, "SecureBoot", b"\1")): SECURE_BOOT_STATE_ON,
    _sha256(variable_data(GLOBAL_VARIABLE, "SecureBoot", b"\0")): SECURE_BOOT_STATE_OFF,
    _sha256(variable_data(GLOBAL_VARIABLE, "SecureBoot", b"")): SECURE_BOOT_STATE_OFF,
}

#: Measured after `mokutil --disable-validation`, which makes shim boot unsigned programs.
_SHIM_VALIDATION_DISABLED: Final = _sha256(variable_data(SHIM_VARIABLE, "MokSBState", b"\1"))

#: Event types whose digest is the hash of the event data.
_DATA_IS_MEASURED: Final = {EV_EFI_VARIABLE_DRIVER_CONFIG, EV_EFI_ACTION}


#: (PCR, type, digest, data). A plain tuple, because named tuples are slow to create.
_Event = tuple[int, int, bytes, bytes]


class _UnusableLog(Exception):
    def __init__(self, state: BootLogState, message: str) -> None:
        super().__init__(message)
        self.state = state


def replay(log: bytes, pcr_values: Sequence[bytes]) -> MeasuredBoot:
    """Verifies a boot log, and returns the measured boot properties or the reason that the log is unusable.

    `pcr_values` contains the SHA-256 bank from PCR 0 to at least PCR 7. Messages number events like `tpm2_eventlog`.
    """
    try:
        return _replay(list(_parse_events(log)), pcr_values)
    except _UnusableLog as error:
        return MeasuredBoot(log_state=error.state, message=str(error))


def _replay(events: Sequence[_Event], quoted_values: Sequence[bytes]) -> MeasuredBoot:
    digests: list[list[bytes]] = [[] for _ in quoted_values]
    modified_events: dict[int, int] = {}  # The number of the first such event, by PCR.
    program_data: dict[bytes, bytes] = {}
    for event_number, (pcr, event_type, digest, data) in enumerate(events, 1):
        if event_type == EV_NO_ACTION or pcr >= len(quoted_values):
            continue
        digests[pcr].append(digest)
        if event_type in _DATA_IS_MEASURED and digest != _sha256(data):
            modified_events.setdefault(pcr, event_number)
        if pcr == PROGRAMS_PCR and digest not in _NON_PROGRAM_DIGESTS:
            program_data.setdefault(digest, data)
    lacks_exit_events = _matches_quote(
        PARTITIONS_PCR, [*digests[PARTITIONS_PCR], *_EXIT_BOOT_SERVICES], quoted_values[PARTITIONS_PCR]
    )
    if lacks_exit_events:
        digests[PARTITIONS_PCR] += _EXIT_BOOT_SERVICES
    matching_pcrs = [
        pcr
        for pcr, value in enumerate(quoted_values)
        if pcr not in modified_events and _matches_quote(pcr, digests[pcr], value)
    ]
    mismatched_pcrs = [pcr for pcr in range(len(quoted_values)) if pcr not in matching_pcrs]
    state, message = _classify_log(events, mismatched_pcrs, modified_events)
    if lacks_exit_events:
        message += "; the two ExitBootServices events are missing, which is normal for some firmware"
    boot = MeasuredBoot(log_state=state, message=message, matching_pcrs=matching_pcrs)
    if SECURE_BOOT_PCR in matching_pcrs:
        boot.secure_boot = _find_secure_boot_state(digests[SECURE_BOOT_PCR])
    if PROGRAMS_PCR in matching_pcrs:
        _fill_programs(boot, program_data)
    return boot


def _classify_log(
    events: Sequence[_Event], mismatched_pcrs: Sequence[int], modified_events: Mapping[int, int]
) -> tuple[BootLogState, str]:
    """Returns the state of a replayed log, and a message that lists its mismatches."""
    firmware_pcrs = [pcr for pcr in mismatched_pcrs if pcr < len(FIRMWARE_PCRS)]
    if PROGRAMS_PCR in mismatched_pcrs or SECURE_BOOT_PCR in mismatched_pcrs:
        return _classify_mismatch(events, firmware_pcrs, modified_events)
    if firmware_pcrs:
        return BOOT_LOG_STATE_PARTIAL, (
            f"the log's {len(events)} events match PCRs 4 and 7, but not {_format_pcrs(mismatched_pcrs)}, "
            "which attestation rules ignore"
        )
    message = f"the log's {len(events)} events match PCRs 0 to 7"
    if mismatched_pcrs:
        message += (
            f"; the log does not match {_format_pcrs(mismatched_pcrs)}, which Linux may extend after boot "
            "and attestation rules ignore"
        )
    return BOOT_LOG_STATE_MATCHES, message


def _classify_mismatch(
    events: Sequence[_Event], mismatched_pcrs: Sequence[int], modified_events: Mapping[int, int]
) -> tuple[BootLogState, str]:
    """Classifies a PCR mismatch as a truncated or a modified log.

    Firmware logs a separator for each of its PCRs, so missing separators indicate truncation. A log that is truncated
    at an event boundary after the separators is indistinguishable from a modified one.
    """
    for pcr in (SECURE_BOOT_PCR, PROGRAMS_PCR):
        if pcr in modified_events:
            return BOOT_LOG_STATE_CHANGED, (
                f"event {modified_events[pcr]} in {_format_pcrs([pcr])} was modified: "
                "its digest does not match its data"
            )
    pcrs_with_separator = {pcr for pcr, event_type, _, _ in events if event_type == EV_SEPARATOR}
    if PROGRAMS_PCR in mismatched_pcrs and len(set(mismatched_pcrs) - pcrs_with_separator) > 1:
        return BOOT_LOG_STATE_SHORTENED, (
            f"the log ends after event {len(events)}, but the TPM has further measurements in "
            f"{_format_pcrs(mismatched_pcrs)}"
        )
    return BOOT_LOG_STATE_CHANGED, (
        f"the log's {len(events)} events do not match {_format_pcrs(mismatched_pcrs)}: "
        "events were modified, added or removed"
    )


def _fill_programs(boot: MeasuredBoot, program_data: Mapping[bytes, bytes]) -> None:
    """Adds the EFI programs, given their event data by digest. Raises `_UnusableLog` if there are too many."""
    if len(program_data) > MAX_PROGRAMS:
        raise _UnusableLog(BOOT_LOG_STATE_UNREADABLE, f"the log has more than {MAX_PROGRAMS} EFI programs")
    for digest, data in program_data.items():
        program = f"sha256:{digest.hex()}"
        boot.programs.append(program)
        if path := _parse_file_path(data[_DEVICE_PATH]):
            boot.unverified_paths[program] = path


def _parse_file_path(device_path: bytes) -> str:
    """Returns the file in an untrusted UEFI device path, in a form that is safe to print, or an empty string."""
    parts = []
    while len(device_path) >= _DEVICE_PATH_NODE.size:
        node_type, size = _DEVICE_PATH_NODE.unpack_from(device_path)
        if not _DEVICE_PATH_NODE.size <= size <= len(device_path):
            break
        if node_type == _FILE_PATH_NODE_TYPE:
            text = device_path[_DEVICE_PATH_NODE.size : size].decode("utf-16-le", "replace")
            parts.append(text.rstrip("\0\\"))
        device_path = device_path[size:]
    return re.sub(r"[^A-Za-z0-9 \\/._+~-]", "?", "\\".join(parts)[-MAX_PATH_CHARACTERS:])


def _find_secure_boot_state(digests: Sequence[bytes]) -> SecureBootState:
    """Returns the first Secure Boot state measured before the separator, when only the firmware has run."""
    if _SHIM_VALIDATION_DISABLED in digests:
        return SECURE_BOOT_STATE_OFF
    first_digest = next((digest for digest in digests if digest in _SECURE_BOOT or digest in _SEPARATORS), b"")
    return _SECURE_BOOT.get(first_digest, SECURE_BOOT_STATE_UNSPECIFIED)


def _matches_quote(pcr: int, digests: Sequence[bytes], quoted_value: bytes) -> bool:
    start_values = _PCR_0_START_VALUES if pcr == 0 else (0,)
    values = (_extend_pcr(start.to_bytes(_SHA256_BYTES), digests) for start in start_values)
    return any(quoted_value in (value, _sha256(value + _OS_SEPARATOR)) for value in values)


def _extend_pcr(value: bytes, digests: Iterable[bytes]) -> bytes:
    for digest in digests:
        value = hashlib.sha256(value + digest).digest()
    return value


def _format_pcrs(pcrs: Iterable[int]) -> str:
    return ", ".join(f"PCR {pcr} ({FIRMWARE_PCRS[pcr]})" if pcr < len(FIRMWARE_PCRS) else f"PCR {pcr}" for pcr in pcrs)


def _parse_events(log: bytes) -> Iterator[_Event]:
    """Yields the events after the header, with their SHA-256 digests. Raises `_UnusableLog`."""
    event_number = 0
    try:
        digest_sizes, offset = _parse_header(log)
        while offset < len(log):
            event_number += 1
            if event_number > MAX_EVENTS:
                raise _UnusableLog(BOOT_LOG_STATE_UNREADABLE, f"the log has more than {MAX_EVENTS} events")
            pcr, event_type, digest_count = _EVENT.unpack_from(log, offset)
            offset, digest = offset + _EVENT.size, None
            for _ in range(digest_count if digest_count <= len(digest_sizes) else 0):
                (bank,) = _U16.unpack_from(log, offset)
                if bank not in digest_sizes:
                    raise _build_malformed_event_error(event_number)
                offset += _U16.size + digest_sizes[bank]
                if bank == _SHA256:
                    digest = log[offset - _SHA256_BYTES : offset]
            if digest is None:
                raise _build_malformed_event_error(event_number)
            (size,) = _U32.unpack_from(log, offset)
            offset += _U32.size + size
            yield pcr, event_type, digest, log[offset - size : offset]
    except struct.error:
        offset = len(log) + 1
    if offset > len(log):
        text = f"the log is truncated in event {event_number}, after {len(log)} bytes"
        raise _UnusableLog(BOOT_LOG_STATE_SHORTENED, text)


def _parse_header(log: bytes) -> tuple[dict[int, int], int]:
    """Returns the digest size per bank and the offset of the first event. Raises `_UnusableLog` and `struct.error`."""
    # Compare prefixes, so that a log truncated inside the header is still recognised.
    if struct.pack("<II", 0, EV_NO_ACTION).startswith(log[:8]):
        size, signature, bank_count = _HEADER.unpack_from(log)
        if signature == _SPEC_ID and bank_count <= MAX_BANKS:
            offsets = range(_HEADER.size, _HEADER.size + bank_count * _BANK.size, _BANK.size)
            digest_sizes = dict(_BANK.unpack_from(log, offset) for offset in offsets)
            if digest_sizes.get(_SHA256) == _SHA256_BYTES:
                return digest_sizes, _HEADER_DATA_OFFSET + size
    raise _UnusableLog(BOOT_LOG_STATE_UNREADABLE, "not a TCG boot log with SHA-256 digests")


def _build_malformed_event_error(event_number: int) -> _UnusableLog:
    text = f"event {event_number} does not contain the digests declared in the log header"
    return _UnusableLog(BOOT_LOG_STATE_UNREADABLE, text)
