"""Attaches an audit reason and a client name to RPCs."""

from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Literal
from urllib.parse import quote

from souverix.client.errors import BadInput

#: After percent-encoding, the reason and a token must fit in gRPC's 8 KiB metadata limit.
MAX_REASON_BYTES = 1024

#: The audit metadata for RPCs made by the current thread or task.
AUDIT_METADATA: ContextVar[tuple[tuple[str, str], ...]] = ContextVar("stated", default=())


@contextmanager
def audit_reason(
    reason: str, client: Literal["", "command-line", "console", "apply", "apply-take-over"] = ""
) -> Iterator[None]:
    """Records `reason` in the audit entries of all RPCs that the current thread or task makes inside the block.

    `client` identifies the CLI, the console or `apply`. Raises `BadInput` if the reason exceeds 1024 bytes.
    """
    reason_bytes = reason.encode(errors="replace")
    if len(reason_bytes) > MAX_REASON_BYTES:
        raise BadInput(f"the reason is too long ({len(reason_bytes)} bytes)", f"shorten it to {MAX_REASON_BYTES} bytes")
    token = AUDIT_METADATA.set((("souverix-reason", quote(reason_bytes)), ("souverix-client", client)))
    try:
        yield
    finally:
        AUDIT_METADATA.reset(token)
