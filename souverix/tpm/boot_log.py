"""Replays a firmware's boot log against quoted PCRs, and reads from it what they prove.

The format is the crypto-agile log of the TCG PC Client Platform Firmware Profile, section 10. A PCR proves only its
digests and their order. Whoever controls the host can change the types and data of events, and append events to both
the log and the TPM. So conclusions rest on digests alone, and no appended digest turns them for the better.
"""

from __future__ import annotations

import hashlib
import struct
from collections.abc import Iterable, Iterator, Sequence
from typing import Final

from souverix.v1.attestation_pb2 import (
    BOOT_LOG_STATE_CHANGED,
    BOOT_LOG_STATE_MATCHES,
    BOOT_LOG_STATE_SHORTENED,
    BOOT_LOG_STATE_UNREADABLE,
    SECURE_BOOT_STATE_OFF,
    SECURE_BOOT_STATE_ON,
    SECURE_BOOT_STATE_UNSPECIFIED,
    BootLogState,
    MeasuredBoot,
    SecureBootState,
)

#: Most events of a log. A boot with GRUB has some hundreds. So many take milliseconds to replay.
MAX_EVENTS: Final = 4096

#: Most banks of a log. TPMs have up to five.
MAX_BANKS: Final = 8

#: Most different EFI programs of one boot. Three are usual. Their digests are recorded for each node.
MAX_PROGRAMS: Final = 32

#: The firmware's PCRs, which the log must explain, and what they hold. The operating system extends the others at will.
FIRMWARE_PCRS: Final = (
    "firmware", "firmware settings", "drivers", "driver settings", "boot loaders and kernel", "partitions",
    "platform events", "secure boot",
)  # fmt: skip
PROGRAMS_PCR, PARTITIONS_PCR, SECURE_BOOT_PCR = 4, 5, 7

EV_NO_ACTION, EV_SEPARATOR = 3, 4
EV_EFI_VARIABLE_DRIVER_CONFIG, EV_EFI_ACTION = 0x80000001, 0x80000007

#: The vendors of UEFI's own variables, and of shim's.
GLOBAL_VARIABLE: Final = "8be4df61-93ca-11d2-aa0d-00e098032b8c"
SHIM_VARIABLE: Final = "605dab50-e046-4300-abb6-3dd810dd8b23"

_SHA256, _SHA256_BYTES = 0x000B, 32
_SPEC_ID, _STARTUP_LOCALITY = b"Spec ID Event03\0", b"StartupLocality\0"

#: The first event has the form of TPM 1.2. Read are: its size, its signature, and the number of banks.
_HEADER, _HEADER_DATA_OFFSET = struct.Struct("<28xI16s8xI"), 32
_EVENT, _BANK = struct.Struct("<III"), struct.Struct("<HH")
_U16, _U32 = struct.Struct("<H"), struct.Struct("<I")


def variable_data(vendor: str, name: str, value: bytes) -> bytes:
    """Returns a UEFI variable as it is measured (UEFI_VARIABLE_DATA). `vendor` is a GUID."""
    sizes = struct.pack("<QQ", len(name), len(value))
    groups = [bytes.fromhex(group) for group in vendor.split("-")]
    guid = b"".join([group[::-1] for group in groups[:3]] + groups[3:])  # three are little-endian
    return guid + sizes + name.encode("utf-16-le") + value


def _sha256(data: bytes) -> bytes:
    return hashlib.sha256(data).digest()


#: Since version 261, systemd extends the firmware's PCRs by this, without an event in the log.
_OS_SEPARATOR: Final = _sha256(b"os-separator")

#: Some firmware measures these after the kernel has copied the log.
_EXIT_BOOT_SERVICES: Final = (
    _sha256(b"Exit Boot Services Invocation"),
    _sha256(b"Exit Boot Services Returned with Success"),
)

#: What ends the firmware's own part of a PCR. 1 stands for an error.
_SEPARATORS: Final = {_OS_SEPARATOR, *(_sha256(_U32.pack(each)) for each in (0, 1, 0xFFFFFFFF))}

_NO_PROGRAMS: Final = _SEPARATORS | {
    _sha256(b"Calling EFI Application from Boot Option"),
    _sha256(b"Returning from EFI Application from Boot Option"),
}

_SECURE_BOOT: Final = {
    _sha256(variable_data(GLOBAL_VARIABLE, "SecureBoot", b"\1")): SECURE_BOOT_STATE_ON,
    _sha256(variable_data(GLOBAL_VARIABLE, "SecureBoot", b"\0")): SECURE_BOOT_STATE_OFF,
    _sha256(variable_data(GLOBAL_VARIABLE, "SecureBoot", b"")): SECURE_BOOT_STATE_OFF,
}

#: After `mokutil --disable-validation`, shim starts anything.
_SHIM_CHECKS_NOTHING: Final = _sha256(variable_data(SHIM_VARIABLE, "MokSBState", b"\1"))

#: Types of events whose digest is that of their data.
_DATA_IS_MEASURED: Final = {EV_EFI_VARIABLE_DRIVER_CONFIG, EV_EFI_ACTION}


#: PCR, type, digest and data. Named tuples are slow to make.
_Event = tuple[int, int, bytes, bytes]


class _Unusable(Exception):
    def __init__(self, state: BootLogState, message: str) -> None:
        super().__init__(message)
        self.state = state


def replay(log: bytes, pcr_values: Sequence[bytes]) -> MeasuredBoot:
    """Returns what a log proves, or why it proves nothing. `pcr_values` are of the SHA-256 bank, from PCR 0 to at least
    PCR 7. Events are numbered as by `tpm2_eventlog`.
    """
    try:
        return _replay(list(_events_in(log)), pcr_values)
    except _Unusable as error:
        return MeasuredBoot(log_state=error.state, message=str(error))


def _replay(events: Sequence[_Event], quoted: Sequence[bytes]) -> MeasuredBoot:
    digests: list[list[bytes]] = [[] for _ in quoted]
    starts = [bytes(_SHA256_BYTES)] * len(quoted)
    for number, (pcr, type, digest, data) in enumerate(events, 1):
        if type == EV_NO_ACTION:
            if data[:-1] == _STARTUP_LOCALITY:
                starts[0] = data[-1:].rjust(_SHA256_BYTES, b"\0")
        elif pcr < len(quoted):
            digests[pcr].append(digest)
            if type in _DATA_IS_MEASURED and digest != _sha256(data):
                text = f"event {number} in {_named([pcr])} was changed: its digest is not that of its data"
                raise _Unusable(BOOT_LOG_STATE_CHANGED, text)
    values = [_extended(*each) for each in zip(starts, digests, strict=True)]
    differing = [pcr for pcr, value in enumerate(values) if not _explains(value, quoted[pcr])]
    message = f"the digests of its {len(events)} events lead to the PCRs 0 to 7"
    if _explains(_extended(values[PARTITIONS_PCR], _EXIT_BOOT_SERVICES), quoted[PARTITIONS_PCR]):
        differing.remove(PARTITIONS_PCR)
        message += "; it lacks the two events that end the boot, as with some firmware"
    if wrong := [pcr for pcr in differing if pcr < len(FIRMWARE_PCRS)]:
        raise _mismatch(events, wrong)
    if differing:
        message += (
            f"; it does not explain {_named(differing)}, which Linux may extend and no rule uses"
        )
    programs = dict.fromkeys(each for each in digests[PROGRAMS_PCR] if each not in _NO_PROGRAMS)
    if len(programs) > MAX_PROGRAMS:
        raise _Unusable(BOOT_LOG_STATE_UNREADABLE, f"it has more than {MAX_PROGRAMS} EFI programs")
    return MeasuredBoot(
        log_state=BOOT_LOG_STATE_MATCHES,
        message=message,
        secure_boot=_secure_boot(digests[SECURE_BOOT_PCR]),
        programs=[f"sha256:{each.hex()}" for each in programs],
    )


def _mismatch(events: Sequence[_Event], wrong: Sequence[int]) -> _Unusable:
    """Firmware puts a separator into each of its PCRs. After these, a cut between two events looks like any change."""
    separated = {pcr for pcr, type, _, _ in events if type == EV_SEPARATOR}
    if PROGRAMS_PCR in wrong and len(set(wrong) - separated) > 1:
        text = (
            f"it ends after event {len(events)}, but the TPM has measured more in {_named(wrong)}"
        )
        return _Unusable(BOOT_LOG_STATE_SHORTENED, text)
    return _Unusable(
        BOOT_LOG_STATE_CHANGED,
        f"its {len(events)} events do not lead to the TPM's {_named(wrong)}: events were changed or added, or are "
        "missing",
    )


def _secure_boot(digests: Sequence[bytes]) -> SecureBootState:
    """The first value counts, and only before the separator, since nothing but the firmware has run until then."""
    if _SHIM_CHECKS_NOTHING in digests:
        return SECURE_BOOT_STATE_OFF
    first = next((each for each in digests if each in _SECURE_BOOT or each in _SEPARATORS), b"")
    return _SECURE_BOOT.get(first, SECURE_BOOT_STATE_UNSPECIFIED)


def _explains(replayed: bytes, quoted: bytes) -> bool:
    return replayed == quoted or _sha256(replayed + _OS_SEPARATOR) == quoted


def _extended(value: bytes, digests: Iterable[bytes]) -> bytes:
    for digest in digests:
        value = hashlib.sha256(value + digest).digest()
    return value


def _named(pcrs: Iterable[int]) -> str:
    return ", ".join(
        f"PCR {pcr} ({FIRMWARE_PCRS[pcr]})" if pcr < len(FIRMWARE_PCRS) else f"PCR {pcr}"
        for pcr in pcrs
    )


def _events_in(log: bytes) -> Iterator[_Event]:
    """Yields the events after the header, with their SHA-256 digests. Raises `_Unusable`."""
    number = 0
    try:
        sizes, offset = _header_of(log)
        while offset < len(log):
            number += 1
            if number > MAX_EVENTS:
                raise _Unusable(BOOT_LOG_STATE_UNREADABLE, f"it has more than {MAX_EVENTS} events")
            pcr, type, count = _EVENT.unpack_from(log, offset)
            offset, digest = offset + _EVENT.size, None
            for _ in range(count if count <= len(sizes) else 0):
                (bank,) = _U16.unpack_from(log, offset)
                if bank not in sizes:
                    raise _malformed(number)
                offset += _U16.size + sizes[bank]
                if bank == _SHA256:
                    digest = log[offset - _SHA256_BYTES : offset]
            if digest is None:
                raise _malformed(number)
            (size,) = _U32.unpack_from(log, offset)
            offset += _U32.size + size
            yield pcr, type, digest, log[offset - size : offset]
    except struct.error:
        offset = len(log) + 1
    if offset > len(log):
        text = f"it ends within event {number}, after {len(log)} bytes"
        raise _Unusable(BOOT_LOG_STATE_SHORTENED, text)


def _header_of(log: bytes) -> tuple[dict[int, int], int]:
    """Returns the sizes of digests by bank, and where the events begin. Raises `_Unusable` and `struct.error`."""
    # Even a shortened log begins so.
    if struct.pack("<II", 0, EV_NO_ACTION).startswith(log[:8]):
        size, signature, count = _HEADER.unpack_from(log)
        if signature == _SPEC_ID and count <= MAX_BANKS:
            offsets = range(_HEADER.size, _HEADER.size + count * _BANK.size, _BANK.size)
            sizes = dict(_BANK.unpack_from(log, offset) for offset in offsets)
            if sizes.get(_SHA256) == _SHA256_BYTES:
                return sizes, _HEADER_DATA_OFFSET + size
    raise _Unusable(BOOT_LOG_STATE_UNREADABLE, "it is no TCG boot log with SHA-256 digests")


def _malformed(number: int) -> _Unusable:
    text = f"event {number} does not have the digests that the log's header announces"
    return _Unusable(BOOT_LOG_STATE_UNREADABLE, text)
