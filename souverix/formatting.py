"""Parses and formats durations, sizes, numbers and enums consistently across all commands.

This module imports only the standard library, so that every binary and the standalone client can use it.
"""

import re
from typing import Any

#: Starts the entry among a plan's warnings that only gives the age of the data from the sites that are on schedule.
ON_SCHEDULE_PREFIX = "on schedule: "

_UNITS_MS = {"d": 86_400_000, "h": 3_600_000, "m": 60_000, "s": 1000, "ms": 1}
_UNITS_S = {unit: milliseconds / 1000 for unit, milliseconds in _UNITS_MS.items()}
_DURATION_PART = re.compile(r"(\d+(?:\.\d+)?)(ms|[smhd])", re.ASCII)
_DURATION = re.compile(f"(?:{_DURATION_PART.pattern})+", re.ASCII)
#: The minimum duration for each unit. Days start at 48 hours, because "36h" is more informative than "1d".
_THRESHOLDS_S = {"d": 2 * 86_400, "h": 3600, "m": 60, "s": 0}

_BINARY_UNITS = {"GiB": 2**30, "MiB": 2**20, "KiB": 2**10}
_SIZE_UNITS = {"": 1, "kb": 10**3, "mb": 10**6, "gb": 10**9} | {
    unit.lower(): size for unit, size in _BINARY_UNITS.items()
}


def parse_duration_ms(text: str) -> float | None:
    """Parses a duration such as "250ms", "3.75h" or "1h30m" into milliseconds. Returns None if it is invalid."""
    if not _DURATION.fullmatch(text):
        return None
    total_ms = sum(float(number) * _UNITS_MS[unit] for number, unit in _DURATION_PART.findall(text))
    # Rounding to nanoseconds removes the floating-point error that would make "1.001s" differ from "1001ms".
    return round(total_ms, 6)


def format_duration(seconds: float) -> str:
    """Formats a measured duration, rounded to two decimals: "250ms", "45s", "3.75h"."""
    if seconds < 0:
        return f"-{format_duration(-seconds)}"
    if seconds == 0:
        return "0"
    unit = _choose_unit(seconds) if seconds >= 1 else "ms"
    return f"{seconds / _UNITS_S[unit]:.2f}".rstrip("0").rstrip(".") + unit


def format_whole_duration(seconds: float) -> str:
    """Formats a non-negative duration, rounded down to a whole number of one unit: "45s", "17h"."""
    unit = _choose_unit(seconds)
    return f"{int(seconds / _UNITS_S[unit])}{unit}"


def format_duration_in_words(seconds: float) -> str:
    """Formats a duration for a sentence, rounded down to a whole number of one unit: "1 minute", "17 hours"."""
    if seconds < _UNITS_S["m"]:
        return "less than a minute"
    unit = _choose_unit(seconds)
    return format_count(int(seconds / _UNITS_S[unit]), {"d": "day", "h": "hour", "m": "minute"}[unit])


def format_exact_duration(seconds: float) -> str:
    """Formats a configured duration without rounding, in the largest unit that divides it: "90s", "15m", "7d"."""
    unit = next((unit for unit in "dhm" if seconds and seconds % _UNITS_S[unit] == 0), "s")
    return f"{seconds / _UNITS_S[unit]:g}{unit}"


def _choose_unit(seconds: float) -> str:
    return next(unit for unit, threshold_s in _THRESHOLDS_S.items() if seconds >= threshold_s)


def parse_size_bytes(text: str) -> int | None:
    """Parses a size such as "100MB", "4MiB" or "512" into bytes. Returns None if it is invalid."""
    match = re.fullmatch(r"([0-9]{1,30})([a-z]*)", text.strip().lower())
    return int(match[1]) * _SIZE_UNITS[match[2]] if match and match[2] in _SIZE_UNITS else None


def format_size(byte_count: int) -> str:
    """Formats a size in the largest binary unit that fits: "512 B", "1.5 MiB"."""
    for unit, size in _BINARY_UNITS.items():
        if byte_count >= size:
            return f"{byte_count / size:.1f} {unit}"
    return f"{byte_count} B"


def normalize_numbers(value: Any) -> Any:
    """Converts integral floats in a document to ints (3.0 to 3). A protobuf Struct stores all numbers as floats."""
    if isinstance(value, dict):
        return {key: normalize_numbers(item) for key, item in value.items()}
    if isinstance(value, list):
        return [normalize_numbers(item) for item in value]
    # Larger numbers stay floating point: as integers, they would be rejected when the document is read back.
    is_exact = isinstance(value, float) and value.is_integer() and abs(value) <= 2**53
    return int(value) if is_exact else value


def quote_truncated(value: object, max_chars: int = 80) -> str:
    """Returns `repr(value)` for an error message. Any text after `max_chars` is replaced with a truncation marker."""
    text = repr(value)
    return text if len(text) <= max_chars else f"{text[:max_chars]}... (truncated)"


def format_count(number: int, noun: str) -> str:
    """Formats a count with a singular or plural noun: "1 node", "2 nodes", "2 batches"."""
    plural_suffix = "" if number == 1 else "es" if noun.endswith("ch") else "s"
    return f"{number} {noun}{plural_suffix}"


def format_fault_tolerance(tolerated_failures: int | None) -> str:
    """Describes how many more failures a controller survives. None means unknown."""
    if tolerated_failures == 0:
        return "fault tolerance 0 (one more failure can stop writes)"
    return f"fault tolerance {tolerated_failures or 'unknown'}"


def format_availability(reply: Any) -> str:
    """Summarizes a `ListReplicasResponse`: "3 of 3 replicas up, fault tolerance 1"."""
    states = [enum_field_name(replica, "liveness") for replica in reply.replicas]
    replicas = f"{states.count('UP')} of {format_count(len(states), 'replica')} up"
    return ", ".join(
        [
            replicas if all(states) else "etcd is unreachable",
            *(
                f"etcd endpoint {endpoint.address} down"
                for endpoint in reply.etcd_endpoints
                if enum_field_name(endpoint, "liveness") == "DOWN"
            ),
            format_fault_tolerance(reply.fault_tolerance if reply.HasField("fault_tolerance") else None),
        ]
    )


def enum_prefix(descriptor: Any) -> str:
    """Returns the common prefix of a protobuf enum's values, such as "CONNECTIVITY_MODE_"."""
    return str(descriptor.values_by_number[0].name).removesuffix("UNSPECIFIED")


def enum_name(descriptor: Any, number: int) -> str:
    """Returns the name of a protobuf enum value without its prefix, such as "LIVE".

    Returns an empty string for the unspecified value, and the number for an unknown value from a newer release.
    """
    value = descriptor.values_by_number.get(number)
    if value is None:
        return str(number)
    return str(value.name).removeprefix(enum_prefix(descriptor)) if number else ""


def enum_field_name(message: Any, field: str) -> str:
    """Returns the `enum_name` of a message's enum field."""
    return enum_name(message.DESCRIPTOR.fields_by_name[field].enum_type, getattr(message, field))


def format_build(build: Any) -> str:
    """Formats a `Build`, as in "0.1.0, level 1", or returns "unknown" for an empty message."""
    if not build.feature_level:
        return "unknown"
    return f"{build.version or 'version unknown'}, level {build.feature_level}"


def format_node_verification(component: Any) -> str:
    """Describes how a node verified a component's release signature, including the pinned signers that it used."""
    if not component.HasField("verification"):
        return "unknown"
    verification = component.verification
    if verification.problem:
        return f"invalid signer pins: {verification.problem}"
    if not verification.pinned:
        return "not verified: no signer is pinned"
    result = {
        "NONE": "running release not verified",
        "SIGNATURE": f"signature by {verification.signer}",
        "STATEMENT": f"statement by {verification.signer}, counter {verification.counter}",
    }.get(enum_field_name(verification, "grade"), "unknown")
    return f"{result} (pins {verification.pins}, generation {verification.generation})"


def is_linked(link: Any) -> bool:
    """Returns whether a `LinkState` shows that the node is currently connected.

    While a node is connected, its `last_seen_time` does not reflect its most recent contact.
    """
    mode = enum_field_name(link, "mode")
    has_scheduled_connection = mode == "EDGE_CACHED" and not link.HasField("return_time")
    return has_scheduled_connection or mode in ("LIVE", "DELAYED", "RETURNING", "REPLAYING")


def is_node_unreachable(connectivity: Any) -> bool:
    """Returns whether a `Connectivity` shows that the node is offline or its controller is unreachable."""
    link = connectivity.link
    return bool(connectivity.HasField("last_known") or (link.mode and not is_linked(link)))


def aggregate_health(counts: Any) -> Any:
    """Combines per-state edge counts into one health state, which is OK or DOWN only if all edges agree."""
    states = {enum_field_name(count, "state") for count in counts}
    if "DEGRADED" in states or states >= {"OK", "DOWN"}:
        return "EDGE_HEALTH_STATE_DEGRADED"
    return f"EDGE_HEALTH_STATE_{states.pop() if states in ({'OK'}, {'DOWN'}) else 'UNKNOWN'}"
