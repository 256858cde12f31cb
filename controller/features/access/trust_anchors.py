"""Publishes the certificate authorities (trust anchors) of domains, and follows their files.

Callers are authenticated against them in `controller/auth/client_identity.py`. If a file holds an authority and its
successor, certificates of both are accepted, as long as both are in the file.
"""

from __future__ import annotations

import asyncio
import hashlib
from functools import partial

from controller.pki.authority_files import (
    AuthorityFile,
    authority_files,
    position_of,
    read_authorities,
)
from controller.replica.children import refused_children
from controller.replica.journal import Journal
from controller.replica.reconciler import Outcome, Reconciler
from controller.replica.replica import Replica
from controller.replica.writes import write_audit
from federation.events.aspects import CERTIFICATE_AUTHORITY
from federation.events.identifiers import Key
from federation.writes.proposal import Proposal
from souverix.internal.v1 import facts_pb2
from souverix.trust.files import stamp_of
from souverix.v1 import audit_pb2

#: Seconds between two checks of the files. A check takes microseconds, and a replaced file is published within this
#: time.
POLL_INTERVAL_S = 1.0


class TrustAnchors(Reconciler[AuthorityFile]):
    """The trust anchors that one replica publishes. While a file is unusable, what was published before stays valid."""

    def __init__(self, replica: Replica) -> None:
        super().__init__(replica)
        self._files = list(authority_files(replica.config))
        #: The files whose content is published.
        self._stamps: dict[AuthorityFile, object] = {}

    def begin(self) -> None:
        """Adds all files."""
        for file in self._files:
            self.queue.add(file)

    async def publish_all(self, journal: Journal) -> None:
        """Publishes the authorities that are not published yet. Raises `ConfigError` and journal errors."""
        for file in filter(self._is_published, self._files):
            certificates = await self._read(file)
            await journal.submit(
                partial(self._write, domain=file.domain, certificates=certificates)
            )

    async def reconcile(self, key: AuthorityFile) -> Outcome:
        """See `Reconciler.reconcile`."""
        stamp = stamp_of(key.path)
        if (key in self._stamps and stamp == self._stamps[key]) or not self._is_published(key):
            return POLL_INTERVAL_S
        certificates = await self._read(key)
        published = self.state.winner(_key_of(key.domain))
        if published is None or tuple(published.body().certificates) != certificates:
            return partial(self._write, domain=key.domain, certificates=certificates)
        self._stamps[key] = stamp
        return POLL_INTERVAL_S

    def _is_published(self, file: AuthorityFile) -> bool:
        """Tells whether a file is to be published. A refused child must not replace the authority of the domain that
        owns its id.
        """
        if file.domain in self.state.authority.retired:
            return False
        config = self.replica.config
        refused = refused_children(config, self.state)
        return all(c.domain != file.domain for c in config.children if c.controller in refused)

    async def _read(self, file: AuthorityFile) -> tuple[bytes, ...]:
        credentials, own = self.replica.credentials, self.replica.config.controller.domain
        # Without TLS, there are no trusted certificates to verify the authority against.
        place = (
            position_of(file.domain, own, credentials, self.state)
            if credentials is not None
            else None
        )
        return await asyncio.to_thread(read_authorities, file, place)

    def _write(self, proposal: Proposal, domain: str, certificates: tuple[bytes, ...]) -> None:
        """Writes the authorities of a domain if they differ from the published ones."""
        key = _key_of(domain)
        published = proposal.winner(key)
        if published is not None and tuple(published.body().certificates) == certificates:
            return
        fact = facts_pb2.CertificateAuthority(domain=domain, certificates=certificates)
        proposal.write(*key, fact, principal=self.principal)
        record = audit_pb2.AuditRecord(
            principal=self.principal,
            action="certificate_authority.stated",
            resource=key.subject,
            source="configuration",
            outcome=audit_pb2.AUDIT_OUTCOME_ALLOWED,
            details={"fingerprints": " ".join(hashlib.sha256(c).hexdigest() for c in certificates)},
        )
        write_audit(proposal, record, domain=self.replica.config.controller.domain)


def _key_of(domain: str) -> Key[facts_pb2.CertificateAuthority]:
    return Key(domain, f"domains/{domain}", CERTIFICATE_AUTHORITY)
