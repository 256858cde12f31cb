"""Tracks long-running calls, and ends them when the caller's certificate or token is no longer valid."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator, Callable
from datetime import datetime
from typing import Generic, TypeVar

from controller.auth.identities import ClientIdentity
from controller.errors.exceptions import ServiceError
from controller.scheduling.sliced_scan import SlicedScan

P = TypeVar("P")


class ClientRefused(ServiceError):
    """The caller has no valid certificate or token, or is not who it claims to be. Always audited, whatever the method.

    `client` is set if the certificate itself is valid and a later check refused it.
    """

    client: ClientIdentity | None = None


class _ActiveCall(Generic[P]):
    """A call in progress."""

    def __init__(self, identity: P, scope: asyncio.Timeout) -> None:
        self.identity = identity
        self.refusal: ClientRefused | None = None
        self._scope = scope

    def end(self, refusal: ClientRefused) -> None:
        """Ends the call now, with the status of `refusal`."""
        if self.refusal is None and not self._scope.expired():
            self.refusal = refusal
            self._scope.reschedule(asyncio.get_running_loop().time())


class ActiveCalls(Generic[P]):
    """The long-running calls of one listener. `check` raises `ClientRefused` for a caller that is no longer valid."""

    def __init__(self, now: Callable[[], datetime], check: Callable[[P], object]) -> None:
        self._now = now
        self._check = check
        self._scan = SlicedScan(self._recheck_call)
        self._calls: set[_ActiveCall[P]] = set()

    @contextlib.asynccontextmanager
    async def track(
        self, identity: P, not_after: datetime, expiry_error: ClientRefused
    ) -> AsyncIterator[None]:
        """Lets the block run until `not_after` at most. Raises `expiry_error` then, or a refusal of `recheck`."""
        remaining_s = (not_after - self._now()).total_seconds()
        call: _ActiveCall[P] | None = None
        try:
            async with asyncio.timeout(max(0.0, remaining_s)) as scope:
                call = _ActiveCall(identity, scope)
                self._calls.add(call)
                yield
        except TimeoutError as error:
            if call is None or not scope.expired():
                raise
            raise call.refusal or expiry_error from error
        finally:
            if call is not None:
                self._calls.discard(call)

    def identities(self) -> list[P]:
        """Returns the certificates or tokens of the callers, one for each active call."""
        return [call.identity for call in self._calls]

    def recheck(self, only: Callable[[P], bool] = lambda _: True) -> None:
        """Rechecks the callers that `only` selects, in slices, and ends the calls of those that are rejected."""
        self._scan.add(call for call in self._calls if only(call.identity))

    def _recheck_call(self, call: _ActiveCall[P]) -> None:
        if call not in self._calls:  # It finished while it was queued.
            return
        try:
            self._check(call.identity)
        except ClientRefused as refusal:
            call.end(refusal)
