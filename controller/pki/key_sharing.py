"""Distributes the private keys that the leader generates to all replicas of a controller.

Invariant: the leader has every private key that the event log requires.

The leader stores the encrypted keys in a record next to the log. The record is not part of any commit, so it is never
synced to peers. It is written before any event relies on a new key, and every replica reads it before becoming the
leader.

For example, r1 generates key B, writes it to the record, and crashes. r2 decrypts the record with the storage key
before taking over. It signs with key A until the grant for B arrives.

Each replica also copies the keys to its local key store, from which the leader recreates the record after the log is
moved or restored. This design is specific to Souverix.
"""

import asyncio
import logging
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, suppress
from typing import Protocol

from controller.config.sections import ControllerSection
from controller.eventlog.errors import LogError
from controller.eventlog.port import Leadership, Log
from controller.pki.key_envelope import unwrap_keys, wrap_keys
from controller.pki.key_store import CA_ENTRY, NEXT_SIGNING_KEY, SharedKeys, ca_to_pem
from controller.pki.signing import Ed25519Signer
from controller.pki.signing_keys import SigningKeys
from controller.scheduling.tasks import run_uninterrupted
from federation.events.identifiers import Origin
from federation.rules.keys import KEY_UNKNOWN
from federation.state.state import FederationState
from federation.writes.signing_blocked import blocked_reason, signing_blocked_error
from souverix.trust.ca import IssuingCa
from souverix.trust.errors import TrustError

_log = logging.getLogger(__name__)

#: The name of the log backend record that contains the encrypted keys.
RECORD_NAME = "keys"

#: Polling interval for the record. A new key reaches all replicas within seconds.
POLL_INTERVAL_S = 2.0


class LeaderJournal(Protocol):
    """The part of the leader's journal that key sharing needs."""

    @property
    def fencing_token(self) -> int:
        """The fencing token of the current leadership."""


class KeySharing:
    """Keeps a replica's shared keys in sync. `incarnation` returns the controller's current incarnation."""

    def __init__(
        self,
        log: Log,
        signer: SigningKeys,
        state: FederationState,
        identity: ControllerSection,
        incarnation: Callable[[], str],
    ) -> None:
        self.store = signer.store
        self._listeners: list[Callable[[], None]] = []
        self._log = log
        self._signer = signer
        self._state = state
        self._domain = identity.domain
        self._origin: Callable[[], Origin] = lambda: Origin(identity.id, incarnation())
        self._lock = asyncio.Lock()
        #: The last record seen, and its version. The version is 0 if the record is unreadable.
        self._record, self._record_version = b"", 0
        self._logged_problem = ""

    @property
    def signing_blocked(self) -> str:
        """The reason why this controller may not sign events, or "" if it may."""
        return blocked_reason(self._state, self._origin(), self._domain, self._signer.key_id)

    @property
    def is_record_current(self) -> bool:
        """Whether the record is known to contain the keys in this replica's key store."""
        return not self._logged_problem and self._record_version >= self.store.shared.version

    @contextmanager
    def listen(self, listener: Callable[[], None]) -> Iterator[None]:
        """Calls `listener` whenever this replica has stored new keys, until the block ends."""
        self._listeners.append(listener)
        try:
            yield
        finally:
            self._listeners.remove(listener)

    def select_active_key(self) -> None:
        """Switches to the signing key that the event log marks as active, if this replica has that key."""
        self._signer.select_active_key(self._state, self._origin(), self._domain)

    async def fetch(self) -> None:
        """Fetches the shared keys from the log backend, and stores them if they are newer than the local keys. Raises
        `LogUnavailable`; other errors are logged.
        """
        async with self._lock:
            record = await self._log.get_record(RECORD_NAME)
            try:
                if record != self._record:
                    await self._import_record(record)
                self._logged_problem = ""
            except TrustError as error:
                if str(error) != self._logged_problem:
                    self._logged_problem = str(error)
                    _log.error("failed to fetch the shared keys", extra={"error": str(error)})
            self.select_active_key()

    async def follow_leader(self) -> None:
        """Polls for new keys until cancelled. Runs on standbys."""
        while True:
            await asyncio.sleep(POLL_INTERVAL_S)
            with suppress(LogError):  # The log follower reports these errors.
                await self.fetch()

    async def share(self, journal: LeaderJournal, changes: Mapping[str, bytes | None]) -> None:
        """Atomically updates key store entries for all replicas. A value of None removes the entry.

        Call this before committing an event that relies on the entries. Raises `SigningKeyNotActive`, `TrustError` or
        `LogError`, in which case the next leader may still see the update.
        """
        async with self._lock:
            if reason := self.signing_blocked:
                raise signing_blocked_error(reason)
            await self._update(journal, changes)

    def get_key_to_grant(self) -> Ed25519Signer | None:
        """Returns the signing key that is waiting for a grant, or None. This is the current key if it has no grant."""
        if self.signing_blocked == KEY_UNKNOWN:
            return self._signer.current
        key = self.store.shared.next_signing_key
        is_granted = key is not None and self._state.keys.has_key(self._state.controller, key.key_id)
        return None if is_granted else key

    async def prepare_next_key(self, journal: LeaderJournal) -> Ed25519Signer:
        """Returns the key to grant, first generating and sharing it if necessary. Raises `TrustError` or `LogError`."""
        async with self._lock:
            key = self.get_key_to_grant()
            if key is None:
                key = Ed25519Signer.generate()
                await self._update(journal, {NEXT_SIGNING_KEY: key.pem})
            return key

    async def _update(self, journal: LeaderJournal, changes: Mapping[str, bytes | None]) -> None:
        if self._record_version > self.store.shared.version:  # An earlier local write failed.
            await self._import_record(await self._log.get_record(RECORD_NAME))
        shared_keys = self.store.shared.with_changes(self._signer.current, changes)
        await self._write_record(journal, shared_keys)
        await self._store_locally(shared_keys)

    async def export(self, journal: LeaderJournal, ca: IssuingCa | None) -> bytes:
        """Returns the plaintext keys for `KeyStore.install` on a new replica. Raises the same errors as `share`.

        `ca` is the CA in use. It is added to the shared keys if it only exists in the configured files.
        """
        if ca is not None and self.store.get(CA_ENTRY) is None:
            await self.share(journal, {CA_ENTRY: ca_to_pem(ca)})
        elif not self.store.shared.is_active(self._signer.current):
            await self.share(journal, {})
        return self.store.shared.encode()

    async def reconcile(self, journal: LeaderJournal) -> None:
        """Stores the active signing key in the shared keys, and rewrites the record if it is missing or outdated.

        Raises the same errors as `share`.
        """
        if self._logged_problem:
            await self.fetch()
        if not self.store.shared.version or self.signing_blocked:
            return
        if not self.store.shared.is_active(self._signer.current):
            await self.share(journal, {})
        async with self._lock:
            if self._record_version < self.store.shared.version:
                await self._write_record(journal, self.store.shared)

    async def _import_record(self, record: bytes) -> None:
        """Decrypts the shared keys in `record`, and stores them if they are newer than the local keys."""
        local_keys = self.store.shared
        self._record, self._record_version = b"", 0
        if record:
            record_keys = unwrap_keys(record, self._signer.storage_key)
            self._record_version = record_keys.version
            if record_keys.version > local_keys.version:
                await self._store_locally(record_keys)
            self._record = record

    async def _write_record(self, journal: LeaderJournal, shared_keys: SharedKeys) -> None:
        record = wrap_keys(shared_keys)
        self._record, self._record_version = b"", 0  # A failed write has an unknown outcome.
        await self._log.put_record(Leadership(journal.fencing_token), RECORD_NAME, record)
        self._record, self._record_version = record, shared_keys.version

    async def _store_locally(self, shared_keys: SharedKeys) -> None:
        await run_uninterrupted(asyncio.to_thread(self.store.replace, shared_keys))
        for listener in self._listeners:
            listener()
