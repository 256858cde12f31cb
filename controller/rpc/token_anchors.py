"""Ties resume tokens and the event log's page tokens to the log's history, so that a restore invalidates them.

A restored log reuses offsets. If a client has seen commits up to 120, and a log that was restored to 100 grows to 130,
resuming at 120 would skip 20 new commits and keep 20 lost ones. Every token therefore ends with an anchor: a suffix
with the incarnation, length and chain hash of the log when the token was sent. These values are the same on all
replicas, so tokens remain valid across failovers and restarts.

The hash also distinguishes the histories before and after an undetected disk rollback. The anchor describes the
log head rather than the token's own position, because even a lagging watch sends the latest state of each item.

If the caller's roles limit a watch to several subtrees, its tokens also start with a digest of those subtrees. A
resumed watch would otherwise omit the unchanged items of a subtree that the caller has gained.
"""

import hashlib
import re
from collections.abc import AsyncGenerator, Callable
from contextlib import aclosing
from typing import Any

from controller.auth.caller import Caller
from controller.auth.methods import is_unscoped_list, method_for_request
from controller.eventlog.errors import HashUnknown
from controller.eventlog.port import Head
from controller.replica.replica import Replica
from controller.rpc.paging import build_invalid_token_error
from controller.rpc.watches import SUBTREES_CHANGED, build_token_expired_error

_ANCHORED_TOKEN = re.compile(r"([^.]*[^.:])\.([0-9a-z.-]{1,64}\.([0-9]{1,20})\.[0-9a-f]+)")

#: The anchor is not a security mechanism, so a short hash prefix is enough.
_HASH_PREFIX_BYTES = 8


class TokenAnchors:
    """Adds anchors to outgoing resume tokens and verifies the anchors of incoming tokens."""

    def __init__(self, replica: Replica) -> None:
        self._replica = replica
        self._cached: tuple[Head, str] | None = None

    async def watch(
        self, handler: Callable[[Any, Caller], AsyncGenerator[Any]], request: Any, caller: Caller
    ) -> AsyncGenerator[Any]:
        """Wraps a watch handler, verifying the log anchor of the incoming resume token and adding one to outgoing
        tokens.

        Raises `InvalidField` for a malformed token, `ServiceError` for a token from a different log history or for
        other subtrees, or `LogError`.
        """
        prefix = self._build_subtree_prefix(request, caller)
        if request.resume_token:
            token = await self.remove(request.resume_token, "resume_token")
            if token is None:
                raise build_token_expired_error("the event log was restored or replaced, or resume_token is too old")
            token_prefix, separator, request.resume_token = token.rpartition(":")
            if token_prefix + separator != prefix:
                raise build_token_expired_error(SUBTREES_CHANGED)
        async with aclosing(handler(request, caller)) as responses:
            async for response in responses:
                token_message = response if hasattr(response, "resume_token") else response.bookmark
                if token_message.resume_token:
                    token_message.resume_token = self.add(prefix + token_message.resume_token)
                yield response

    def add(self, token: str) -> str:
        """Returns a token with the log's current anchor."""
        return f"{token}.{self._get_current_anchor()}"

    async def remove(self, token: str, field: str) -> str | None:
        """Returns a token without its anchor, or None if the anchor does not belong to this log's history.

        Raises `InvalidField` for the request's `field` if the token is malformed, or `LogError`.
        """
        match = _ANCHORED_TOKEN.fullmatch(token)
        if match is None:
            raise build_invalid_token_error(field)
        position, anchor, next_offset = match.groups()
        if anchor != self._get_current_anchor() and anchor != await self._find_anchor(int(next_offset)):
            return None
        return position

    def _build_subtree_prefix(self, request: Any, caller: Caller) -> str:
        method, authorizer = method_for_request(request), self._replica.authorizer
        subtrees = authorizer.find_listed_subtrees(method, caller) if is_unscoped_list(method, request) else None
        if subtrees is None:
            return ""
        return f"{hashlib.sha256(' '.join(subtrees).encode()).digest()[:_HASH_PREFIX_BYTES].hex()}:"

    def _get_current_anchor(self) -> str:
        head = self._replica.continuity.applied_head
        if self._cached is None or self._cached[0] is not head:
            self._cached = head, self._anchor(head.next_offset, head.hash)
        return self._cached[1]

    async def _find_anchor(self, next_offset: int) -> str | None:
        """Returns the anchor of an offset in this log, or None if the log does not contain the offset."""
        replica = self._replica
        if next_offset > replica.state.next_offset:
            await replica.freshness.wait_until_current()  # Another replica may have been ahead.
        if next_offset > replica.state.next_offset:
            return None
        try:
            return self._anchor(next_offset, await replica.log.hash_before(next_offset))
        except HashUnknown, IndexError:
            return None

    def _anchor(self, next_offset: int, log_hash: bytes) -> str:
        incarnation = self._replica.state.get_own_incarnation()
        return f"{incarnation}.{next_offset}.{log_hash[:_HASH_PREFIX_BYTES].hex()}"
