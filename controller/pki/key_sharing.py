"""Brings the private keys that a leader makes to all replicas of its controller.

The leader stores them, encrypted, as a record beside the log. So they are in no commit, and no peer gets them. It does
this before the log puts them to use, and every replica reads the record before it becomes leader: a leader always has
the keys that its log demands. Each replica also keeps them in its own key store, from which a leader puts the record
back after the log was moved or restored.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, suppress
from typing import Protocol

from controller.config.sections import ControllerSection
from controller.eventlog.errors import LogError
from controller.eventlog.port import Leadership, Log
from controller.pki.key_envelope import seal, unseal
from controller.pki.key_store import AUTHORITY, SharedKeys, authority_pem
from controller.pki.signing_keys import SigningKeys
from controller.scheduling.tasks import run_uninterrupted
from federation.events.identifiers import Origin
from federation.state.state import FederationState
from federation.writes.signing_blocked import blocked_reason, key_not_in_force
from souverix.trust.authority import Authority
from souverix.trust.errors import TrustError

_log = logging.getLogger(__name__)

#: The name of the record.
RECORD = "keys"

#: Seconds between two looks at the record and at the operator's files. So a new key is everywhere within seconds.
POLL_INTERVAL_S = 2.0


class LeaderJournal(Protocol):
    """The journal of a leader."""

    @property
    def fencing_token(self) -> int:
        """The token of its leadership."""


class KeySharing:
    """The shared keys of one replica. `incarnation` returns the one under which it writes."""

    def __init__(
        self,
        log: Log,
        signer: SigningKeys,
        state: FederationState,
        identity: ControllerSection,
        incarnation: Callable[[], int],
    ) -> None:
        self.store = signer.store
        self._listeners: list[Callable[[], None]] = []
        self._log = log
        self._signer = signer
        self._state = state
        self._domain = identity.domain
        self._origin: Callable[[], Origin] = lambda: Origin(identity.id, incarnation())
        self._lock = asyncio.Lock()
        #: The record as this replica saw it last, and the version in it; 0 if it cannot be read.
        self._record, self._record_version = b"", 0
        self._logged_problem = ""

    @property
    def signing_blocked(self) -> str:
        """Why this controller may not sign now; empty when it may."""
        return blocked_reason(self._state, self._origin(), self._domain, self._signer.key_id)

    @contextmanager
    def listen(self, listener: Callable[[], None]) -> Iterator[None]:
        """Calls `listener` whenever this replica has stored new keys, until the block ends."""
        self._listeners.append(listener)
        try:
            yield
        finally:
            self._listeners.remove(listener)

    def follow(self) -> None:
        """Switches to the signing key that is in force according to the log, if this replica has it."""
        self._signer.follow(self._state, self._origin(), self._domain)

    async def fetch(self) -> None:
        """Stores the keys in the record, if they are newer. Raises `LogUnavailable`; other failures are logged."""
        async with self._lock:
            record = await self._log.get_record(RECORD)
            self.follow()  # A key that was granted from above is the only one that opens the record.
            try:
                if record != self._record:
                    await self._take(record)
                self._logged_problem = ""
            except TrustError as error:
                if str(error) != self._logged_problem:
                    self._logged_problem = str(error)
                    _log.error("failed to fetch the shared keys", extra={"error": str(error)})
            self.follow()

    async def follow_leader(self) -> None:
        """Fetches the keys again and again, until cancelled. A standby does this."""
        while True:
            await asyncio.sleep(POLL_INTERVAL_S)
            with suppress(OSError, TrustError):  # The leader reports files that cannot be used.
                await asyncio.to_thread(self._signer.reload)
            with suppress(LogError):  # Following the log reports these.
                await self.fetch()

    async def share(self, journal: LeaderJournal, changes: Mapping[str, bytes | None]) -> None:
        """Changes entries for all replicas, all or none; None removes one. Call it before the log needs them.

        Raises `KeyNotInForce`, `TrustError`, `LogError`. After an error, the next leader may have them nevertheless.
        """
        async with self._lock:
            if why := self.signing_blocked:
                raise key_not_in_force(why)
            if (
                self._record_version > self.store.shared.version
            ):  # The disk has refused them before.
                await self._take(await self._log.get_record(RECORD))
            shared = self.store.shared.changed(self._signer.current, changes)
            await self._put(journal, shared)
            await self._keep(shared)

    async def export(self, journal: LeaderJournal, authority: Authority | None) -> bytes:
        """Returns the keys for `KeyStore.install` on a new replica, not encrypted. Raises what `share` raises.

        `authority` is the one in use. The new replica gets it even if it is only in the files of the settings so far.
        """
        if authority is not None and self.store.get(AUTHORITY) is None:
            await self.share(journal, {AUTHORITY: authority_pem(authority)})
        elif not self.store.shared.has_signed_with(self._signer.current):
            await self.share(journal, {})
        return self.store.shared.encode()

    async def settle(self, journal: LeaderJournal) -> None:
        """Notes the signing key in force, and puts the record back if it is lost. Raises what `share` raises."""
        if self._logged_problem:
            await self.fetch()
        if not self.store.shared.version or self.signing_blocked:
            return
        if not self.store.shared.has_signed_with(self._signer.current):
            await self.share(journal, {})
        async with self._lock:
            if self._record_version < self.store.shared.version:
                await self._put(journal, self.store.shared)

    async def _take(self, record: bytes) -> None:
        own = self.store.shared
        self._record, self._record_version = b"", 0
        if record:
            found = unseal(record, (self._signer.current, *own.signing_keys[::-1]))
            self._record_version = found.version
            if found.version > own.version:
                await self._keep(found)
            self._record = record

    async def _put(self, journal: LeaderJournal, shared: SharedKeys) -> None:
        record = seal(shared)
        self._record, self._record_version = b"", 0  # The outcome may be unknown.
        await self._log.put_record(Leadership(journal.fencing_token), RECORD, record)
        self._record, self._record_version = record, shared.version

    async def _keep(self, shared: SharedKeys) -> None:
        await run_uninterrupted(asyncio.to_thread(self.store.replace, shared))
        for listener in self._listeners:
            listener()
