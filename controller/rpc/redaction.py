"""Removes encrypted secrets from watch responses and from the events that the event log API returns.

Watches feed external systems that keep data indefinitely, where a ciphertext could outlive the secrecy of its key. A
resource's get and list responses keep their ciphertexts, because clients edit the resource and write it back.
"""

from collections.abc import AsyncGenerator, Callable, Mapping
from contextlib import aclosing
from typing import Any

from google.protobuf.message import Message

from controller.auth.caller import Caller
from souverix.trust.secret_values import PREFIX, redact_ciphertexts

_ENCODED_PREFIX = PREFIX.encode()


async def redact_watch(
    handler: Callable[[Any, Caller], AsyncGenerator[Message]], request: Any, caller: Caller
) -> AsyncGenerator[Message]:
    """Wraps a watch handler, replacing every ciphertext in its responses with a placeholder."""
    async with aclosing(handler(request, caller)) as responses:
        async for response in responses:
            redact_secrets(response)
            yield response


def redact_secrets(message: Message) -> None:
    """Replaces every ciphertext in a message with a placeholder, in place."""
    if _ENCODED_PREFIX not in message.SerializeToString():
        return
    for field, value in message.ListFields():
        if field.is_repeated:
            _redact_items(value)
        elif isinstance(value, Message):
            redact_secrets(value)
        elif isinstance(value, str):
            setattr(message, field.name, redact_ciphertexts(value))


def _redact_items(items: Any) -> None:
    keys = list(items) if isinstance(items, Mapping) else range(len(items))
    for key in keys:
        item = items[key]
        if isinstance(item, Message):
            redact_secrets(item)
        elif isinstance(item, str):
            items[key] = redact_ciphertexts(item)
