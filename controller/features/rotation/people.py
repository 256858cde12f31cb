"""Remembers the people of the own domain who call with a certificate, so that a rotation does not lock them out.

Certificates of people can be issued offline, so the log does not know them. The list is a record beside the log: it
survives a restart and a fail-over, and is no event that every controller would keep.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Iterator

from google.protobuf.message import DecodeError

from controller.auth.identities import ClientIdentity
from controller.eventlog.errors import LogError
from controller.eventlog.port import Leadership
from controller.replica.journal import Journal
from controller.replica.replica import Replica
from controller.scheduling.steady_clock import wall_clock_ms
from souverix.internal.v1.facts_pb2 import KnownUser, KnownUsers
from souverix.trust.identity import Kind
from souverix.trust.succession import bounded
from souverix.v1.trust_pb2 import InstalledTrust

#: The name of the record.
RECORD = "people"

#: Most people that are remembered. Each takes about 150 bytes of the record.
MAX_PEOPLE = 4_096

#: Shortest time between two writes of the record, in seconds.
WRITE_INTERVAL_S = 1.0


class People:
    """The people that one controller has seen, each with the certificate that was issued last."""

    def __init__(self, replica: Replica) -> None:
        self._replica = replica
        self._domain = replica.config.controller.domain
        self._people: dict[str, KnownUser] = {}
        #: The certificate that each has called with last. It spares most calls the comparison.
        self._last_seen: dict[str, str] = {}
        self._changed = asyncio.Event()
        #: Set while the list includes the record.
        self.is_complete = False

    def note(self, client: ClientIdentity, held: InstalledTrust | None = None) -> None:
        """Notes a caller, and what it has told about its roots and authorities."""
        if client.identity.kind is not Kind.USER or client.domain != self._domain:
            return
        name = client.principal
        if held is None and self._last_seen.get(name) == client.fingerprint:
            return
        person = KnownUser(issuer_key=client.issuer_key)
        person.issue_time.FromDatetime(client.issue_time)
        person.expire_time.FromDatetime(client.not_after)
        if held is not None:
            person.held.CopyFrom(bounded(held))
        self._keep(name, person)
        self._last_seen[name] = client.fingerprint

    def valid(self) -> Iterator[tuple[str, KnownUser]]:
        """Yields those whose certificate has not expired, and who are not revoked."""
        now_ms, revocations = wall_clock_ms(), self._replica.revocations
        for name, person in sorted(self._people.items()):
            if person.expire_time.ToMilliseconds() > now_ms and not revocations.find(
                (), self._domain, name, person.issue_time.seconds, ()
            ):
                yield name, person

    async def run(self, journal: Journal) -> None:
        """Reads the record, and writes it after each change, until cancelled."""
        log = self._replica.log
        with contextlib.suppress(DecodeError):
            for name, person in KnownUsers.FromString(await log.get_record(RECORD)).users.items():
                seen = self._people.pop(name, None)
                self._people[name] = person
                if seen is not None:
                    self._keep(name, seen)
        self.is_complete = True
        try:
            while True:
                await self._changed.wait()
                self._changed.clear()
                record = KnownUsers(users=dict(self.valid())).SerializeToString()
                try:
                    await log.put_record(Leadership(journal.fencing_token), RECORD, record)
                except LogError:
                    self._changed.set()  # The replica reports a log that takes nothing.
                await asyncio.sleep(WRITE_INTERVAL_S)
        finally:
            self.is_complete = False

    def _keep(self, name: str, person: KnownUser) -> None:
        known = self._people.get(name)
        if known is not None:
            if known.issue_time.seconds > person.issue_time.seconds:
                return
            is_same = (known.issue_time, known.issuer_key) == (person.issue_time, person.issuer_key)
            if is_same and not person.HasField("held"):
                return
        elif len(self._people) >= MAX_PEOPLE:
            first = min(self._people, key=lambda each: self._people[each].expire_time.seconds)
            del self._people[first]
            self._last_seen.pop(first, None)
        if person != known:
            self._people[name] = person
            self._changed.set()
