"""Builds a script's result: masks secrets first, and then keeps the start and the end of the output.

The order matters, because half of a secret would not be recognized. The supervisor has to cut endless output before it
is masked, so the bytes next to that cut, which may be part of a secret, are dropped too.
"""

import json
import math
from collections.abc import Collection
from dataclasses import dataclass
from typing import Any, Final

import rfc8785
from google.protobuf import struct_pb2

from souverix.node.clock import duration
from souverix.node.scripts.protocol import Capture, Outcome
from souverix.node.storage.node_secrets import MASK, WITHHELD
from souverix.protojson import parse_message
from souverix.v1 import script_pb2

MIN_RESULT_BYTES: Final = 1024
MAX_RESULT_BYTES: Final = 64 * 1024

MAX_JSON_DEPTH: Final = 16
"""Protobuf parsers accept 100 levels of messages. A JSON object needs three, and events wrap the result in more."""

_MARKER: Final = "\n[... {} bytes truncated ...]\n"

_MAX_CHARACTER_BYTES: Final = 4
_CONTINUATION_BYTES: Final = bytes(range(0x80, 0xC0))

_STREAM_OVERHEAD_BYTES: Final = 16
"""The most that the tags, length and dropped byte count of one stream add to the encoded result."""


class _Masker:
    """Replaces the printed forms of secrets. Overlapping secrets are replaced together, so no part of them remains."""

    def __init__(self, secrets: Collection[str]) -> None:
        self.secrets = {secret.encode(errors="replace") for secret in secrets if secret}
        #: The most bytes of a secret that can be on one side of a cut.
        self.margin_bytes = max(map(len, self.secrets), default=1) - 1

    def mask(self, data: bytes, start: int = 0, end: int | None = None) -> bytes:
        """Returns `data[start:end]` with its secrets masked, including those that extend beyond that range."""
        end = len(data) if end is None else end
        parts: list[bytes] = []
        position = start
        for secret_start, secret_end in sorted(self._find(data)):
            if secret_start < end and secret_end > position:
                if secret_start >= position or not parts:
                    parts += [data[position:secret_start], MASK.encode()]
                position = secret_end
        return b"".join(parts) + data[position:end]

    def _find(self, data: bytes) -> list[tuple[int, int]]:
        spans = []
        for secret in self.secrets:
            start = -1
            while (start := data.find(secret, start + 1)) >= 0:
                spans.append((start, start + len(secret)))
        return spans


@dataclass(frozen=True, slots=True)
class _Stream:
    """The masked start and end of an output stream, as valid UTF-8. Without a gap, `head` is the whole stream."""

    head: bytes
    gap_bytes: int = 0
    tail: bytes = b""

    @classmethod
    def from_capture(cls, capture: Capture, masker: _Masker) -> _Stream:
        head, tail = capture.head.encode("latin-1"), capture.tail.encode("latin-1")
        if not capture.gap_bytes:
            return cls(_repair(masker.mask(head + tail)))
        head_end = _find_character(head, max(0, len(head) - masker.margin_bytes - _MAX_CHARACTER_BYTES))
        tail_start = _find_character(tail, min(len(tail), masker.margin_bytes))
        gap_bytes = len(head) - head_end + capture.gap_bytes + tail_start
        return cls(_repair(masker.mask(head, 0, head_end)), gap_bytes, _repair(masker.mask(tail, tail_start)))

    @property
    def size_bytes(self) -> int:
        return len(self.head) + self.gap_bytes + len(self.tail)

    def cut(self, limit_bytes: int) -> tuple[str, int]:
        """Returns a text of at most `limit_bytes`, and the number of bytes that it lacks."""
        if not self.gap_bytes and len(self.head) <= limit_bytes:
            return self.head.decode(), 0
        half_bytes = (limit_bytes - len(_MARKER.format(self.size_bytes))) // 2
        # Ignoring errors drops a character that the cut has split.
        start = self.head[:half_bytes].decode(errors="ignore")
        end = (self.tail if self.gap_bytes else self.head)[-half_bytes:].decode(errors="ignore")
        dropped_bytes = self.size_bytes - len(start.encode()) - len(end.encode())
        return start + _MARKER.format(dropped_bytes) + end, dropped_bytes


def build_result(outcome: Outcome, secrets: Collection[str] | None, max_result_bytes: int) -> script_pb2.ScriptResult:
    """Returns the result to report for a script.

    Args:
        outcome: How the script ended, and its unmasked output.
        secrets: The printed forms of the node's secrets. If None, they are unknown, and the output is withheld.
        max_result_bytes: The limit for the encoded result, which is adjusted to the supported range. 0 is the maximum.
    """
    limit_bytes = min(max(max_result_bytes or MAX_RESULT_BYTES, MIN_RESULT_BYTES), MAX_RESULT_BYTES)
    result = script_pb2.ScriptResult(
        exit_code=outcome.exit_code,
        signal=outcome.signal,
        timed_out=outcome.timed_out,
        duration=duration(outcome.duration_s),
    )
    if secrets is None:
        result.stdout, result.json_error = WITHHELD, WITHHELD.strip() if outcome.json.head else ""
        return result
    masker = _Masker(secrets)
    if outcome.json.head:
        try:
            # JSON cannot be cut, so it comes first. A quarter of the limit remains for the streams.
            result.json.CopyFrom(_build_json(outcome.json, masker, limit_bytes * 3 // 4))
        except ValueError as error:
            result.json_error = str(error)
    stdout, stderr = (_Stream.from_capture(capture, masker) for capture in (outcome.stdout, outcome.stderr))
    free_bytes = limit_bytes - result.ByteSize() - 2 * _STREAM_OVERHEAD_BYTES
    # Each stream gets half of the space, and whatever the other does not need.
    result.stderr, result.stderr_dropped_bytes = stderr.cut(max(free_bytes // 2, free_bytes - stdout.size_bytes))
    result.stdout, result.stdout_dropped_bytes = stdout.cut(free_bytes - len(result.stderr.encode()))
    return result


def _find_character(data: bytes, position: int) -> int:
    """Returns the first position from `position` on that does not split a UTF-8 character."""
    following = data[position : position + _MAX_CHARACTER_BYTES - 1]
    return position + len(following) - len(following.lstrip(_CONTINUATION_BYTES))


def _repair(data: bytes) -> bytes:
    return data.decode(errors="replace").encode()


def _build_json(capture: Capture, masker: _Masker, limit_bytes: int) -> struct_pb2.Value:
    """Parses and masks a structured result. Raises ValueError, whose message contains none of the output."""
    too_large = f"the JSON result is larger than {limit_bytes} bytes"
    if capture.gap_bytes:
        raise ValueError(too_large)

    def parse_number(text: str) -> float | str:
        if masker.mask(text.encode()) != text.encode():
            return MASK
        if not math.isfinite(number := float(text)):
            raise ValueError("the JSON result contains a number that is not finite")
        return number

    try:
        text = (capture.head + capture.tail).encode("latin-1").decode()
        document = json.loads(text, parse_int=parse_number, parse_float=parse_number, parse_constant=parse_number)
        value = parse_message(_mask_json(document, masker, MAX_JSON_DEPTH), struct_pb2.Value())
    except json.JSONDecodeError as error:
        raise ValueError(f"the result is not valid JSON: line {error.lineno}, column {error.colno}") from error
    except UnicodeError as error:
        raise ValueError("the JSON result is not valid UTF-8") from error
    except RecursionError as error:
        raise ValueError(f"the JSON result is nested more than {MAX_JSON_DEPTH} levels deep") from error
    if value.ByteSize() > limit_bytes:
        raise ValueError(too_large)
    return value


def _mask_json(value: Any, masker: _Masker, levels_left: int) -> Any:
    """Masks a parsed document, in which escaping can no longer hide a secret. Raises RecursionError, UnicodeError."""
    if isinstance(value, str):
        return masker.mask(value.encode()).decode()
    if not isinstance(value, dict | list):
        return value
    if not levels_left:
        raise RecursionError
    if isinstance(value, list):
        value = [_mask_json(item, masker, levels_left - 1) for item in value]
    else:
        value = {_mask_json(key, masker, 0): _mask_json(item, masker, levels_left - 1) for key, item in value.items()}
    # A secret can itself be a list or an object.
    return MASK if masker.secrets and rfc8785.dumps(value) in masker.secrets else value
