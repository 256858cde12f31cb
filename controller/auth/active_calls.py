"""Tracks long-running RPCs and aborts them when the caller's certificate or token is no longer valid."""

import asyncio
import contextlib
from collections.abc import AsyncIterator, Callable
from datetime import datetime

from controller.auth.identities import ClientIdentity
from controller.errors.exceptions import ServiceError
from controller.scheduling.sliced_scan import SlicedScan


class ClientRejected(ServiceError):
    """The caller has no valid certificate or token, or claims a different identity. Audited for every method.

    `client` is set if the certificate itself is valid but a later check rejected the caller.
    """

    client: ClientIdentity | None = None


class _ActiveCall[P]:
    """An RPC in progress."""

    def __init__(self, identity: P, scope: asyncio.Timeout) -> None:
        self.identity = identity
        self.rejection: ClientRejected | None = None
        self._scope = scope

    def abort(self, rejection: ClientRejected) -> None:
        """Aborts the RPC immediately with the status of `rejection`."""
        if self.rejection is None and not self._scope.expired():
            self.rejection = rejection
            self._scope.reschedule(asyncio.get_running_loop().time())


class ActiveCalls[P]:
    """The long-running RPCs of one listener.

    `check` must raise `ClientRejected` if a caller's credentials are no longer valid.
    """

    def __init__(self, now: Callable[[], datetime], check: Callable[[P], object]) -> None:
        self._now = now
        self._check = check
        self._scan = SlicedScan(self._recheck_call)
        self._calls: set[_ActiveCall[P]] = set()
        #: Incremented when an RPC starts or ends.
        self.version = 0

    @contextlib.asynccontextmanager
    async def track(self, identity: P, not_after: datetime, expiry_error: ClientRejected) -> AsyncIterator[None]:
        """Tracks an RPC for the duration of the block, and aborts it if the caller's credentials become invalid.

        Raises:
            ClientRejected: `expiry_error` when `not_after` is reached, or the error from a failed `recheck`.
        """
        remaining_s = (not_after - self._now()).total_seconds()
        call: _ActiveCall[P] | None = None
        try:
            async with asyncio.timeout(max(0.0, remaining_s)) as scope:
                call = _ActiveCall(identity, scope)
                self._calls.add(call)
                self.version += 1
                yield
        except TimeoutError as error:
            if call is None or not scope.expired():
                raise
            raise call.rejection or expiry_error from error
        finally:
            if call is not None:
                self._calls.discard(call)
                self.version += 1

    def identities(self) -> list[P]:
        """Returns the caller identity of every active RPC."""
        return [call.identity for call in self._calls]

    def recheck(self, only: Callable[[P], bool] = lambda _: True) -> None:
        """Schedules a background recheck of the callers that match `only`. RPCs of rejected callers are aborted."""
        self._scan.add(call for call in self._calls if only(call.identity))

    def _recheck_call(self, call: _ActiveCall[P]) -> None:
        if call not in self._calls:  # The RPC finished while its recheck was queued.
            return
        try:
            self._check(call.identity)
        except ClientRejected as rejection:
            call.abort(rejection)
