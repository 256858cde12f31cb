"""A master's part in rotations: its own authority, the authorities of its children, and its report.

Each step follows from the facts and from the key store, so the next master goes on where this one has stopped.
"""

from __future__ import annotations

import time
from copy import deepcopy
from functools import partial

from cryptography import x509

from controller.features.rotation import phases
from controller.features.rotation.status import report_key, request_of
from controller.features.rotation.stragglers import StragglerSearch
from controller.fleet.audit.entries import write_audit
from controller.fleet.revocation.targets import Issued
from controller.fleet.trust import (
    DomainTrust,
    audit_record,
    chain_above,
    has_rotated,
    trust_along,
    trust_key,
    trust_of,
)
from controller.pki.issuing import Issuer
from controller.pki.key_store import AUTHORITY, authority_pem
from controller.replica.reconciler import Outcome, Reconciler
from controller.replica.replica import Replica
from federation.events.aspects import CERTIFICATE_AUTHORITY, TRUST_REPORT
from federation.state.state import Applied
from federation.writes.proposal import Proposal
from souverix.internal.v1.facts_pb2 import CertificateAuthority, TrustReport
from souverix.trust.authority import Authority, new_request, requested_key
from souverix.trust.certificates import fingerprint, identity_of, issuer_among, key_hash_of, to_der
from souverix.trust.keys import TlsKey, new_tls_key, public_key_hash, read_tls_key, to_pem

#: The start of the names in the key store of the keys that a running rotation may need: the next and the previous one.
SPARE = "spare-authority-key/"

#: Shortest time between two searches for stragglers, in seconds, and as a multiple of the time that the last one took.
SEARCH_INTERVAL_S = 1.0
SEARCH_PAUSE_FACTOR = 10

#: The keys of the work on the own domain. All other keys are the domains of children, which have no slash.
OWN_AUTHORITY, REPORT = "own/authority", "own/report"


class RotationReconciler(Reconciler[str]):
    """`issuer` is None if the controller holds no authority. It then only reports."""

    def __init__(self, replica: Replica, issuer: Issuer | None, search: StragglerSearch) -> None:
        super().__init__(replica)
        self._issuer = issuer
        self._search = search
        self._domain = replica.config.controller.domain
        self._next_search_s = 0.0

    def begin(self) -> None:
        """Adds all work."""
        self._next_search_s = 0.0
        self.queue.add_all([OWN_AUTHORITY, *self.state.authority.children_of(self._domain), REPORT])

    def note(self, applied: Applied) -> None:
        """Adds all work after a change of an authority, and a child after its report."""
        if applied.authority_changed or applied.of(CERTIFICATE_AUTHORITY):
            self.begin()
        children = self.state.authority.children_of
        self.queue.add_all(
            key.domain for key in applied.of(TRUST_REPORT) if key.domain in children(self._domain)
        )

    async def reconcile(self, key: str) -> Outcome:
        """See `Reconciler.reconcile`."""
        if not has_rotated(self.state, self._domain if key in (OWN_AUTHORITY, REPORT) else key):
            return None
        if key == REPORT:
            return await self._report()
        if self._issuer is None:
            return None
        if key == OWN_AUTHORITY:
            await self._hold_authority(self._issuer.authority())
            return None
        return self._sign_child(self._issuer, key)

    # The own authority.

    async def _hold_authority(self, current: Authority) -> None:
        """Makes the key of the next authority, puts the right one to use, and deletes withdrawn keys."""
        trust, spares = trust_of(self.state, self._domain), self._spares()
        if trust is None:
            return
        changes: dict[str, bytes | None] = {}
        published = set(map(key_hash_of, trust.certificates))
        is_new = trust.awaits_signature and SPARE + trust.rotation.id not in spares
        for name, key in spares.items():
            key_hash = public_key_hash(key.public_key())
            if key_hash not in published and (is_new or key_hash in trust.withdrawn):
                changes[name] = None
        if is_new:
            changes[SPARE + trust.rotation.id] = to_pem(new_tls_key())
        wanted = self._wanted(trust, current)
        if wanted is not None and wanted.certificates != current.certificates:
            changes[AUTHORITY] = authority_pem(wanted)
            previous = key_hash_of(current.certificate)
            if previous != key_hash_of(wanted.certificate) and previous in published:
                changes[SPARE + previous.hex()] = to_pem(current.key)
        if changes:
            await self.replica.keys.share(self.replica.journal(), changes)
            self.begin()

    def _wanted(self, trust: DomainTrust, current: Authority) -> Authority | None:
        """Returns the first published authority whose key is here; None if there is none, or it has no root yet."""
        for certificate in trust.certificates:
            if (key := self._key_of(certificate, current)) is not None:
                chain = (certificate, *chain_above(self.state, certificate, current.certificates))
                return Authority(key, chain) if identity_of(chain[-1]).is_root else None
        return None

    def _key_of(self, certificate: x509.Certificate, current: Authority) -> TlsKey | None:
        keys = (current.key, *self._spares().values())
        return next((key for key in keys if key.public_key() == certificate.public_key()), None)

    def _spares(self) -> dict[str, TlsKey]:
        entries = self.replica.keys.store.shared.entries
        return {name: read_tls_key(pem) for name, pem in entries.items() if name.startswith(SPARE)}

    # The authorities of children.

    def _sign_child(self, issuer: Issuer, domain: str) -> Outcome:
        """Signs a child's new authority, and signs its present ones again if the own authority has another key."""
        trust, own = trust_of(self.state, domain), trust_of(self.state, self._domain)
        authority = issuer.authority()
        if trust is None or not trust.certificates:
            return None
        if own is not None and own.is_withdrawn(authority.certificate):
            return None
        fact = deepcopy(trust.fact)
        if request := request_of(self.state, trust):
            like = trust.certificates[0]
            successor = authority.issue_successor(requested_key(request), like, issuer.now())
            fact = phases.signed(trust, successor)
        elif own is not None and own.rotation.id:
            fact.certificates[:] = [
                to_der(
                    each
                    if issuer_among(each, [authority.certificate]) or self._is_refused(trust, each)
                    else authority.issue_successor(each.public_key(), each, issuer.now())
                )
                for each in trust.certificates
            ]
        return None if fact == trust.fact else partial(self._publish, before=trust, fact=fact)

    def _is_refused(self, trust: DomainTrust, certificate: x509.Certificate) -> bool:
        issued = Issued(self._domain, fingerprint(certificate), f"{certificate.serial_number:x}")
        revoked = self.replica.revocations.find([issued], self._domain, "", 0)
        return revoked is not None or trust.is_withdrawn(certificate)

    def _publish(self, proposal: Proposal, before: DomainTrust, fact: CertificateAuthority) -> None:
        present = trust_of(proposal, fact.domain)
        if present is not None and present.fact == before.fact:
            proposal.write(*trust_key(fact.domain), fact, principal=self.principal)
            write_audit(
                proposal, audit_record(fact, self.principal, "rotation"), domain=self._domain
            )

    # The report.

    async def _report(self) -> Outcome:
        began_s = time.monotonic()
        if began_s < self._next_search_s:
            return self._next_search_s - began_s
        if not self._search.people.is_complete:
            return SEARCH_INTERVAL_S
        key = report_key(self._domain)
        along = [trust for trust in trust_along(self.state, self._domain) if trust.rotation.id]
        report, reported = TrustReport(), key.read(self.state)
        for trust in along:
            rotation = trust.rotation
            progress = report.rotations.add(
                id=rotation.id, phase=rotation.phase, signed=rotation.signed
            )
            if not (trust.is_rotating and trust.certificates):
                continue
            is_own = trust.fact.domain == self._domain
            found = await self._search.find(trust, lacks_key=is_own and self._lacks_key(trust))
            progress.stragglers.CopyFrom(found)
            if is_own and trust.awaits_signature:
                progress.request = request_of(self.state, trust) or self._request(trust)
        pause_s = max(SEARCH_INTERVAL_S, SEARCH_PAUSE_FACTOR * (time.monotonic() - began_s))
        self._next_search_s = time.monotonic() + pause_s
        if report != reported:
            return partial(self._write_report, report=report)
        return pause_s if any(trust.is_rotating for trust in along) else None

    def _request(self, trust: DomainTrust) -> bytes:
        key = self._spares().get(SPARE + trust.rotation.id)
        return b"" if key is None else new_request(key)

    def _lacks_key(self, trust: DomainTrust) -> bool:
        if self._issuer is None or not trust.rotation.signed:
            return False
        is_preparing = phases.Phase(trust.rotation.phase) is phases.Phase.PREPARING
        certificate = trust.certificates[-1 if is_preparing else 0]
        return self._key_of(certificate, self._issuer.authority()) is None

    def _write_report(self, proposal: Proposal, report: TrustReport) -> None:
        proposal.write(*report_key(self._domain), report, principal=self.principal)
