"""A leader's part in rotations: its own authority, the authorities of its children, and its report.

Each step follows from the facts and from the key store, so the next leader goes on where this one has stopped.
"""

from __future__ import annotations

import asyncio
import hashlib
import logging
import time
from copy import deepcopy
from functools import partial

from cryptography import x509

from controller.features.rotation import phases
from controller.features.rotation.status import report_key, request_of
from controller.features.rotation.stragglers import StragglerSearch
from controller.fleet.audit.entries import write_audit
from controller.fleet.revocation.targets import CertificateRef
from controller.fleet.trust import (
    DomainTrust,
    audit_record,
    has_rotated,
    read_domain_trust,
    resolve_issuer_chain,
    trust_key,
    trust_on_path,
)
from controller.pki.issuing import Issuer
from controller.pki.key_placement import find_leftover_key_file, is_in_token, move_to_token
from controller.pki.key_store import CA_ENTRY, ca_to_pem
from controller.replica.journal import Journal
from controller.replica.reconciler import Reconciler, ReconcileResult
from controller.replica.replica import Replica
from federation.events.aspects import CERTIFICATE_AUTHORITY, LOG_ROLLED_BACK, TRUST_REPORT
from federation.state.applied import AppliedCommit
from federation.writes.proposal import Proposal
from souverix.internal.v1.facts_pb2 import CertificateAuthority, TrustReport
from souverix.pkcs11.keys import (
    Pkcs11Key,
    ensure_ca_key,
    read_ca_key,
)
from souverix.trust.authority import Authority, new_csr, verify_csr
from souverix.trust.certificates import fingerprint, identity_of, issuer_among, key_hash_of, to_der
from souverix.trust.errors import KeyUnavailable
from souverix.trust.keys import TlsKey, new_tls_key, public_key_hash, to_pem

_log = logging.getLogger(__name__)

#: The start of the names in the key store of the keys that a running rotation may need: the next and the previous one.
SPARE = "spare-authority-key/"

#: Shortest time between two searches for stragglers, in seconds, and as a multiple of the time that the last one took.
SEARCH_INTERVAL_S = 1.0
SEARCH_PAUSE_FACTOR = 10

#: The keys of the work on the own domain. All other keys are the domains of children, which have no slash.
OWN_KEYS, OWN_AUTHORITY, REPORT = "own/keys", "own/authority", "own/report"

#: Seconds until work is tried again that has failed in a PKCS#11 token.
KEY_RETRY_S = 5.0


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
        self.queue.add_all(
            [OWN_KEYS, OWN_AUTHORITY, *self.state.authority.children_of(self._domain), REPORT]
        )

    def note(self, applied: AppliedCommit) -> None:
        """Adds all work after a change of an authority or of recovery mode, and a child after its report."""
        if applied.authority_changed or applied.of(CERTIFICATE_AUTHORITY, LOG_ROLLED_BACK):
            self.begin()
        children = self.state.authority.children_of
        self.queue.add_all(
            key.domain for key in applied.of(TRUST_REPORT) if key.domain in children(self._domain)
        )

    async def reconcile(self, key: str) -> ReconcileResult:
        """See `Reconciler.reconcile`."""
        problems = self._issuer.key_problems if self._issuer is not None else {}
        try:
            outcome = await (self._place_keys() if key == OWN_KEYS else self._rotate(key))
        except KeyUnavailable as error:
            effect = "ca.key is not in full effect" if key == OWN_KEYS else "a rotation waits"
            problems[key] = f"{effect}: {error}"
            return KEY_RETRY_S
        problems.pop(key, None)
        return outcome

    async def run(self, journal: Journal) -> None:
        """See `Reconciler.run`. The problems of its work end with the leadership."""
        try:
            await super().run(journal)
        finally:
            if self._issuer is not None:
                self._issuer.key_problems.clear()

    async def _rotate(self, key: str) -> ReconcileResult:
        if not has_rotated(self.state, self._domain if key in (OWN_AUTHORITY, REPORT) else key):
            return None
        if key == REPORT:
            return await self._report()
        if self._issuer is None:
            return None
        if key == OWN_AUTHORITY:
            await self._hold_authority(self._issuer)
            return None
        return await self._sign_child(self._issuer, key)

    # The own authority.

    async def _place_keys(self) -> ReconcileResult:
        """Moves all keys to where `ca.key` says. It is done here, so that no rotation changes them meanwhile."""
        section = self.replica.config.ca
        if self._issuer is None or section is None or (uri := self._issuer.key_uri) is None:
            return None
        current, changes = self._issuer.authority(), {}
        if not is_in_token(current.key, uri):
            placed = await asyncio.to_thread(move_to_token, current.key, uri)
            current = Authority(placed, current.certificates)
            changes[CA_ENTRY] = ca_to_pem(current)
        for name, key in self._spares().items():
            if is_in_token(key, uri):
                continue
            if key.public_key() == current.key.public_key():
                changes[name] = to_pem(current.key)
            else:
                beside = uri.sibling(public_key_hash(key.public_key())[:8].hex())
                changes[name] = to_pem(await asyncio.to_thread(move_to_token, key, beside))
        if changes:
            await self.replica.keys.share(self.replica.journal(), changes)
            _log.info("moved the authority's key into a PKCS#11 token", extra={"key": uri.name})
        if file := find_leftover_key_file(section):
            raise KeyUnavailable(
                f"{file} still holds a key: remove ca.directory, restart, and erase the file"
            )
        return None

    async def _hold_authority(self, issuer: Issuer) -> None:
        """Makes the key of the next authority, puts the right one to use, and deletes withdrawn keys."""
        trust, spares = read_domain_trust(self.state, self._domain), self._spares()
        if trust is None:
            return
        current = issuer.authority()
        changes: dict[str, bytes | None] = {}
        published = set(map(key_hash_of, trust.certificates))
        is_new = trust.awaits_signature and SPARE + trust.rotation.id not in spares
        for name, key in spares.items():
            key_hash = public_key_hash(key.public_key())
            if key_hash not in published and (is_new or key_hash in trust.withdrawn):
                changes[name] = None
        if is_new:
            changes[SPARE + trust.rotation.id] = to_pem(await _next_key(issuer, trust))
        wanted = self._wanted(trust, current)
        if wanted is not None and wanted.certificates != current.certificates:
            changes[CA_ENTRY] = ca_to_pem(wanted)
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
                chain = (
                    certificate,
                    *resolve_issuer_chain(self.state, certificate, current.certificates),
                )
                return Authority(key, chain) if identity_of(chain[-1]).is_root else None
        return None

    def _key_of(self, certificate: x509.Certificate, current: Authority) -> TlsKey | None:
        keys = (current.key, *self._spares().values())
        return next((key for key in keys if key.public_key() == certificate.public_key()), None)

    def _spares(self) -> dict[str, TlsKey]:
        entries = self.replica.keys.store.shared.entries
        return {name: read_ca_key(pem) for name, pem in entries.items() if name.startswith(SPARE)}

    # The authorities of children.

    async def _sign_child(self, issuer: Issuer, domain: str) -> ReconcileResult:
        """Signs a child's new authority, and signs its present ones again if the own authority has another key."""
        trust, own = (
            read_domain_trust(self.state, domain),
            read_domain_trust(self.state, self._domain),
        )
        authority = issuer.authority()
        if trust is None or not trust.certificates or self.replica.is_recovering:
            return None
        if own is not None and own.is_withdrawn(authority.certificate):
            return None
        fact = deepcopy(trust.fact)
        if request := request_of(self.state, trust):
            like = trust.certificates[0]
            successor = await issuer.sign(
                authority.issue_successor, verify_csr(request), like, issuer.now()
            )
            fact = phases.signed(trust, successor)
        elif own is not None and own.rotation.id:
            fact.certificates[:] = [
                to_der(
                    each
                    if issuer_among(each, [authority.certificate]) or self._is_refused(trust, each)
                    else await issuer.sign(
                        authority.issue_successor, each.public_key(), each, issuer.now()
                    )
                )
                for each in trust.certificates
            ]
        return None if fact == trust.fact else partial(self._publish, before=trust, fact=fact)

    def _is_refused(self, trust: DomainTrust, certificate: x509.Certificate) -> bool:
        issued = CertificateRef(
            self._domain, fingerprint(certificate), f"{certificate.serial_number:x}"
        )
        revoked = self.replica.revocations.find([issued], self._domain, "", 0)
        return revoked is not None or trust.is_withdrawn(certificate)

    def _publish(self, proposal: Proposal, before: DomainTrust, fact: CertificateAuthority) -> None:
        present = read_domain_trust(proposal, fact.domain)
        if present is not None and present.fact == before.fact:
            proposal.write(*trust_key(fact.domain), fact, principal=self.principal)
            write_audit(
                proposal, audit_record(fact, self.principal, "rotation"), domain=self._domain
            )

    # The report.

    async def _report(self) -> ReconcileResult:
        began_s = time.monotonic()
        if began_s < self._next_search_s:
            return self._next_search_s - began_s
        if not self._search.people.is_complete:
            return SEARCH_INTERVAL_S
        key = report_key(self._domain)
        along = [trust for trust in trust_on_path(self.state, self._domain) if trust.rotation.id]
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
                progress.request = request_of(self.state, trust) or await self._request(trust)
        pause_s = max(SEARCH_INTERVAL_S, SEARCH_PAUSE_FACTOR * (time.monotonic() - began_s))
        self._next_search_s = time.monotonic() + pause_s
        if report != reported:
            return partial(self._write_report, report=report)
        return pause_s if any(trust.is_rotating for trust in along) else None

    async def _request(self, trust: DomainTrust) -> bytes:
        key = self._spares().get(SPARE + trust.rotation.id)
        return b"" if key is None else await asyncio.to_thread(new_csr, key)

    def _lacks_key(self, trust: DomainTrust) -> bool:
        if self._issuer is None or not trust.rotation.signed:
            return False
        is_preparing = phases.Phase(trust.rotation.phase) is phases.Phase.PREPARING
        certificate = trust.certificates[-1 if is_preparing else 0]
        return self._key_of(certificate, self._issuer.authority()) is None

    def _write_report(self, proposal: Proposal, report: TrustReport) -> None:
        proposal.write(*report_key(self._domain), report, principal=self.principal)


async def _next_key(issuer: Issuer, trust: DomainTrust) -> TlsKey:
    """Returns a new key: in a PKCS#11 token, if the present one is or shall be in one. Raises `KeyUnavailable`."""
    present = issuer.authority().key
    uri = issuer.key_uri or (present.uri if isinstance(present, Pkcs11Key) else None)
    if uri is None:
        return new_tls_key()
    # The same label at each attempt, so that failures do not fill the PKCS#11 token. But never that of a withdrawn
    # key, which is still there, even if a request's id is used again.
    seed = b"".join((trust.rotation.id.encode(), *sorted(trust.withdrawn)))
    suffix = hashlib.sha256(seed).hexdigest()[:16]
    return await asyncio.to_thread(ensure_ca_key, uri.sibling(suffix))
