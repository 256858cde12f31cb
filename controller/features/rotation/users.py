"""Tracks the local domain's users who authenticate with certificates, so that a rotation does not lock them out.

User certificates can be issued offline, so the event log does not list them all. The list is persisted alongside the
log, so it survives restarts and failovers without being replicated to other controllers.
"""

import asyncio
from collections.abc import Iterator

from controller.auth.identities import ClientIdentity
from controller.eventlog.errors import LogError
from controller.eventlog.port import Leadership
from controller.replica.durable_record import parse_record
from controller.replica.journal import Journal
from controller.replica.replica import Replica
from controller.scheduling.steady_clock import wall_clock_ms
from souverix.internal.v1.records_pb2 import KnownUser, KnownUsers
from souverix.trust.identity import Kind
from souverix.trust.root_ca_rotation import truncate_installed_trust
from souverix.v1.trust_pb2 import InstalledTrust

#: Name of the persisted record.
RECORD_NAME = "people"

#: Maximum number of tracked users. A user takes about 150 bytes in the record.
MAX_USERS = 4_096

#: Minimum interval between writes of the record, in seconds.
WRITE_INTERVAL_S = 1.0


class UserTracker:
    """Tracks the most recently issued certificate that each user has presented to this controller."""

    def __init__(self, replica: Replica) -> None:
        self._replica = replica
        self._domain = replica.config.controller.domain
        self._users: dict[str, KnownUser] = {}
        #: The certificate fingerprint that each user last presented, which lets most RPCs skip the update.
        self._last_seen: dict[str, str] = {}
        self._changed = asyncio.Event()
        #: Whether the persisted record has been loaded and is being maintained.
        self.is_loaded = False

    def record_client(self, client: ClientIdentity, installed_trust: InstalledTrust | None = None) -> None:
        """Records a user's certificate and, if the client reported them, its installed roots and CAs."""
        if client.identity.kind is not Kind.USER or client.domain != self._domain:
            return
        name = client.principal
        if installed_trust is None and self._last_seen.get(name) == client.fingerprint:
            return
        user = KnownUser(issuer_key=client.issuer_key)
        user.issue_time.FromDatetime(client.issue_time)
        user.expire_time.FromDatetime(client.not_after)
        if installed_trust is not None:
            user.held.CopyFrom(truncate_installed_trust(installed_trust))
        self._store_if_newer(name, user)
        self._last_seen[name] = client.fingerprint

    def iter_active_users(self) -> Iterator[tuple[str, KnownUser]]:
        """Yields the users whose certificates are neither expired nor revoked."""
        now_ms, revocations = wall_clock_ms(), self._replica.revocations
        for name, user in sorted(self._users.items()):
            if user.expire_time.ToMilliseconds() > now_ms and not revocations.find(
                (), self._domain, name, user.issue_time.seconds, ()
            ):
                yield name, user

    async def run(self, journal: Journal) -> None:
        """Loads the persisted record, then saves it after every change until cancelled."""
        log = self._replica.log
        for name, user in parse_record(KnownUsers, RECORD_NAME, await log.get_record(RECORD_NAME)).users.items():
            recent_entry = self._users.pop(name, None)
            self._users[name] = user
            if recent_entry is not None:
                self._store_if_newer(name, recent_entry)
        self.is_loaded = True
        try:
            while True:
                await self._changed.wait()
                self._changed.clear()
                record = KnownUsers(users=dict(self.iter_active_users())).SerializeToString()
                try:
                    await log.put_record(Leadership(journal.fencing_token), RECORD_NAME, record)
                except LogError:
                    self._changed.set()  # Retry. Log store failures are reported elsewhere.
                await asyncio.sleep(WRITE_INTERVAL_S)
        finally:
            self.is_loaded = False

    def _store_if_newer(self, name: str, user: KnownUser) -> None:
        existing_user = self._users.get(name)
        if existing_user is not None:
            if existing_user.issue_time.seconds > user.issue_time.seconds:
                return
            is_same = (existing_user.issue_time, existing_user.issuer_key) == (user.issue_time, user.issuer_key)
            if is_same and not user.HasField("held"):
                return
        elif len(self._users) >= MAX_USERS:
            first_to_expire = min(self._users, key=lambda principal: self._users[principal].expire_time.seconds)
            del self._users[first_to_expire]
            self._last_seen.pop(first_to_expire, None)
        if user != existing_user:
            self._users[name] = user
            self._changed.set()
