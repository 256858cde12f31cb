"""W3C trace contexts, and the trace context of the running task.

A context is the text of a `traceparent` header, because calls, events and commands carry it in this form. It is empty
if there is no trace.
"""

from __future__ import annotations

import re
import secrets
from collections.abc import Iterable
from contextvars import ContextVar

#: Name of the metadata entries and fields that carry a context.
TRACEPARENT = "traceparent"

_HEADER = re.compile(
    r"([0-9a-f]{2})(-(?!0{32})[0-9a-f]{32}-(?!0{16})[0-9a-f]{16}-[0-9a-f]{2})(-.*)?"
)

#: The current span of the running task. The spans set it.
CURRENT: ContextVar[str] = ContextVar("souverix_trace", default="")


def parse(text: str) -> str:
    """Returns the context in a header, without additions of later versions. Empty if the header is invalid."""
    found = _HEADER.fullmatch(text)
    if found is None or found[1] == "ff" or (found[1] == "00" and found[3]):
        return ""
    return f"00{found[2]}"


def begin() -> str:
    """Starts a new trace that is recorded."""
    return f"00-{secrets.token_hex(16)}-{secrets.token_hex(8)}-01"


def of_metadata(metadata: Iterable[tuple[str, str | bytes]] | None) -> str:
    """The trace context in a call's metadata."""
    return parse(str(dict(metadata or ()).get(TRACEPARENT, "")))


def current() -> str:
    """The current span of the running task."""
    return CURRENT.get()


def log_fields() -> dict[str, str]:
    """The ids of the current trace and span, for a log line. Empty outside of spans."""
    context = CURRENT.get()
    return {"trace_id": context[3:35], "span_id": context[36:52]} if context else {}
