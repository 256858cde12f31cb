"""W3C trace contexts, and the current task's trace context.

A context is represented as a `traceparent` header value, which is how RPCs, events and commands carry it. An empty
string means that there is no trace.
"""

import re
import secrets
from collections.abc import Iterable
from contextvars import ContextVar

#: Name of the metadata entries and fields that carry a context.
TRACEPARENT = "traceparent"

_TRACEPARENT_PATTERN = re.compile(r"([0-9a-f]{2})(-(?!0{32})[0-9a-f]{32}-(?!0{16})[0-9a-f]{16}-[0-9a-f]{2})(-.*)?")

#: The current task's trace context. Set when a `Span` is entered.
CURRENT: ContextVar[str] = ContextVar("souverix_trace", default="")


def parse(text: str) -> str:
    """Normalizes a traceparent header to version 00. Returns an empty string if the header is invalid."""
    match = _TRACEPARENT_PATTERN.fullmatch(text)
    if match is None or match[1] == "ff" or (match[1] == "00" and match[3]):
        return ""
    return f"00{match[2]}"


def new_trace() -> str:
    """Returns the context for a new sampled trace."""
    return f"00-{secrets.token_hex(16)}-{secrets.token_hex(8)}-01"


def extract_trace_context(metadata: Iterable[tuple[str, str | bytes]] | None) -> str:
    """Extracts the trace context from RPC metadata."""
    return parse(str(dict(metadata or ()).get(TRACEPARENT, "")))


def current() -> str:
    """Returns the current task's trace context."""
    return CURRENT.get()


def log_fields() -> dict[str, str]:
    """Returns the current trace and span IDs as log fields, or an empty dict outside a span."""
    context = CURRENT.get()
    return {"trace_id": context[3:35], "span_id": context[36:52]} if context else {}
