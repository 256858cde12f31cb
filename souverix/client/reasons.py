"""What calls tell the audit log about themselves: why they are made, and by which program."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Literal
from urllib.parse import quote

from souverix.client.errors import BadInput

#: Longest reason. Encoded, it must fit into the 8 KiB of a call's metadata, beside a token.
MAX_REASON_BYTES = 1024

#: The metadata that the calls of this thread or task carry.
STATED: ContextVar[tuple[tuple[str, str], ...]] = ContextVar("stated", default=())


@contextmanager
def audit_reason(
    reason: str, client: Literal["", "command-line", "console"] = ""
) -> Iterator[None]:
    """Gives the reason for all calls that this thread or task makes in the block. Their audit entries have it.

    Souverix's own programs name themselves as `client`. Raises `BadInput` for more than 1024 bytes.
    """
    encoded = reason.encode(errors="replace")
    if len(encoded) > MAX_REASON_BYTES:
        raise BadInput(
            f"the reason has {len(encoded)} bytes", f"shorten it to {MAX_REASON_BYTES} bytes"
        )
    token = STATED.set((("souverix-reason", quote(encoded)), ("souverix-client", client)))
    try:
        yield
    finally:
        STATED.reset(token)
