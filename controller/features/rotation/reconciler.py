"""The leader's rotation tasks: managing its own CA keys, signing its children's CAs, and reporting progress.

Every step is derived from the event log and the key store, so a new leader resumes where the previous leader stopped.
"""

import asyncio
import hashlib
import logging
import time
from collections.abc import Iterable
from contextlib import suppress
from copy import deepcopy
from functools import partial

from cryptography import x509

from controller.features.rotation import alternate_keys, orphans, phases
from controller.features.rotation.status import read_pending_csr, report_key
from controller.features.rotation.stragglers import StragglerSearch
from controller.fleet.audit.entries import write_audit
from controller.fleet.enrollment.errors import CaUnavailable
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
from federation.state.applied import AppliedCommit, Topic, listens_to
from federation.state.recovery import Action
from federation.writes.proposal import Proposal
from souverix.internal.v1.records_pb2 import CertificateAuthority, TrustReport
from souverix.pkcs11.keys import Pkcs11Key, ensure_ca_key, read_ca_key
from souverix.trust.ca import IssuingCa, new_csr, verify_csr
from souverix.trust.certificates import (
    certificate_identity,
    compute_certificate_key_hash,
    find_issuer,
    fingerprint,
    to_der,
)
from souverix.trust.errors import KeyUnavailable
from souverix.trust.generations import get_alternate_keys
from souverix.trust.keys import TlsKey, new_tls_key, public_key_hash, to_pem

_log = logging.getLogger(__name__)

#: Key store prefix for the inactive CA keys that a rotation may need: the next key and the previous key.
SPARE_KEY_PREFIX = "spare-authority-key/"

#: Minimum interval between straggler searches, both in seconds and as a multiple of the previous search's duration.
SEARCH_INTERVAL_S = 1.0
SEARCH_PAUSE_FACTOR = 10

#: Work queue keys for the local domain. All other keys are child domain IDs, which cannot contain a slash.
OWN_KEYS, OWN_CA, REPORT = "own/keys", "own/authority", "own/report"

#: Retry delay after a PKCS#11 error, in seconds.
KEY_RETRY_S = 5.0


class RotationReconciler(Reconciler[str]):
    """Carries out CA rotations. If `issuer` is None, the controller has no CA and only reports progress."""

    def __init__(self, replica: Replica, issuer: Issuer | None, search: StragglerSearch) -> None:
        super().__init__(replica)
        self._issuer = issuer
        self._search = search
        self._domain = replica.config.controller.domain
        self._next_search_s = 0.0

    def enqueue_initial(self) -> None:
        """Queues the tasks for the local domain and all child domains."""
        self._enqueue_related([self._domain])

    @listens_to(Topic.AUTHORITY_CHANGES, CERTIFICATE_AUTHORITY, LOG_ROLLED_BACK, TRUST_REPORT)
    def on_commit(self, applied: AppliedCommit) -> None:
        """Queues the tasks affected by a CA, domain tree or recovery mode change, or by a child's progress report."""
        keys = applied.select_keys(CERTIFICATE_AUTHORITY, LOG_ROLLED_BACK)
        if keys or applied.authority_changed:
            self._enqueue_related(applied.authority_domains.union(key.domain for key in keys))
        for key in applied.select_keys(TRUST_REPORT):
            if self._is_child(key.domain):
                self.queue.add(key.domain)

    def _enqueue_related(self, changed_domains: Iterable[str]) -> None:
        self._next_search_s = 0.0
        children = filter(self._is_child, self.state.authority.list_related(changed_domains))
        self.queue.add_all([OWN_KEYS, OWN_CA, *children, REPORT])

    def _is_child(self, domain: str) -> bool:
        record = self.state.authority.records.get(domain)
        return record is not None and record.parent == self._domain

    async def reconcile(self, key: str) -> ReconcileResult:
        """Runs one CA rotation task, and schedules a retry if the CA key is unavailable."""
        problems = self._issuer.key_problems if self._issuer is not None else {}
        try:
            outcome = await (self._move_keys_to_token() if key == OWN_KEYS else self._rotate(key))
        except KeyUnavailable as error:
            effect = "the ca.key setting has not been fully applied" if key == OWN_KEYS else "a CA rotation is blocked"
            problems[key] = f"{effect}: {error}"
            return KEY_RETRY_S
        problems.pop(key, None)
        return outcome

    async def run(self, journal: Journal) -> None:
        """Runs the reconciler, and clears its key errors when this replica stops being the leader."""
        try:
            await super().run(journal)
        finally:
            if self._issuer is not None:
                self._issuer.key_problems.clear()

    async def _rotate(self, key: str) -> ReconcileResult:
        """Dispatches a queue key to its task: reporting progress, updating the local CA, or signing a child's CA."""
        if not has_rotated(self.state, self._domain if key in (OWN_CA, REPORT) else key):
            return None
        if key == REPORT:
            return await self._report()
        if self._issuer is None:
            return None
        if key == OWN_CA:
            await self._reconcile_own_ca(self._issuer)
            return None
        return await self._sign_child(self._issuer, key)

    # The local CA.

    async def _move_keys_to_token(self) -> ReconcileResult:
        """Moves all CA keys into the PKCS#11 token given by `ca.key`.

        This runs in the rotation reconciler so that a rotation cannot change the keys concurrently.
        """
        ca_settings = self.replica.config.ca
        if self._issuer is None or ca_settings is None or (uri := self._issuer.key_uri) is None:
            return None
        current_ca, changes = self._issuer.current_ca(), {}
        if not is_in_token(current_ca.key, uri):
            token_key = await asyncio.to_thread(move_to_token, current_ca.key, uri)
            current_ca = IssuingCa(token_key, current_ca.certificates)
            changes[CA_ENTRY] = ca_to_pem(current_ca)
        for name, key in self._load_spare_keys().items():
            if is_in_token(key, uri):
                continue
            if key.public_key() == current_ca.key.public_key():
                changes[name] = to_pem(current_ca.key)
            else:
                spare_uri = uri.sibling(public_key_hash(key.public_key())[:8].hex())
                changes[name] = to_pem(await asyncio.to_thread(move_to_token, key, spare_uri))
        if changes:
            await self.replica.keys.share(self.replica.journal(), changes)
            _log.info("moved the CA key into a PKCS#11 token", extra={"key": uri.name})
        if file := find_leftover_key_file(ca_settings):
            raise KeyUnavailable(
                f"{file} still contains a CA key; remove the ca.directory setting, restart the "
                "controller, and erase the file"
            )
        return None

    async def _reconcile_own_ca(self, issuer: Issuer) -> None:
        """Generates the next CA key, activates the CA for the current phase, and deletes withdrawn keys."""
        trust, spare_keys = read_domain_trust(self.state, self._domain), self._load_spare_keys()
        if trust is None:
            return
        current_ca = issuer.current_ca()
        changes: dict[str, bytes | None] = {}
        published_keys = set(map(compute_certificate_key_hash, trust.certificates))
        needs_new_key = trust.awaits_signature and SPARE_KEY_PREFIX + trust.rotation.id not in spare_keys
        for name, key in spare_keys.items():
            key_hash = public_key_hash(key.public_key())
            if key_hash not in published_keys and (needs_new_key or key_hash in trust.withdrawn):
                changes[name] = None
        if needs_new_key:
            changes[SPARE_KEY_PREFIX + trust.rotation.id] = to_pem(await _generate_next_key(issuer, trust))
        desired_ca = self._get_desired_ca(trust, current_ca)
        if desired_ca is not None and desired_ca.certificates != current_ca.certificates:
            changes[CA_ENTRY] = ca_to_pem(desired_ca)
            previous_key_hash = compute_certificate_key_hash(current_ca.certificate)
            if (
                previous_key_hash != compute_certificate_key_hash(desired_ca.certificate)
                and previous_key_hash in published_keys
            ):
                changes[SPARE_KEY_PREFIX + previous_key_hash.hex()] = to_pem(current_ca.key)
        if changes:
            await self.replica.keys.share(self.replica.journal(), changes)
            self.enqueue_initial()

    def _get_desired_ca(self, trust: DomainTrust, current_ca: IssuingCa) -> IssuingCa | None:
        """Returns the first published CA whose private key is available.

        Returns None if no key is available, the CA's certificate chain is incomplete, or the current CA is orphaned.
        """
        if orphans.is_orphaned(self.state, self._domain, current_ca.certificate):
            return None
        for certificate in trust.certificates:
            if (key := self._find_private_key(certificate, current_ca)) is not None:
                chain = (certificate, *resolve_issuer_chain(self.state, certificate, current_ca.certificates))
                return IssuingCa(key, chain) if certificate_identity(chain[-1]).is_root else None
        return None

    def _find_private_key(self, certificate: x509.Certificate, current_ca: IssuingCa) -> TlsKey | None:
        keys = (current_ca.key, *self._load_spare_keys().values())
        return next((key for key in keys if key.public_key() == certificate.public_key()), None)

    def _load_spare_keys(self) -> dict[str, TlsKey]:
        """Returns the inactive CA keys (next and previous) from the key store, by entry name."""
        entries = self.replica.keys.store.shared.entries
        return {name: read_ca_key(pem) for name, pem in entries.items() if name.startswith(SPARE_KEY_PREFIX)}

    # Child CAs.

    async def _sign_child(self, issuer: Issuer, domain: str) -> ReconcileResult:
        """Signs a child's new or orphaned CA, or re-signs its existing CAs after the local CA's key has changed."""
        trust, own_trust = read_domain_trust(self.state, domain), read_domain_trust(self.state, self._domain)
        ca = issuer.current_ca()
        if trust is None or not trust.certificates or self.replica.recovery.forbids(Action.SIGN_CHILD_CA):
            return None
        if own_trust is not None and own_trust.is_withdrawn(ca.certificate):
            return None
        ca_record = deepcopy(trust.record)
        if orphan := orphans.read_orphaned_ca(self.state, domain):
            now = issuer.now()
            successor = await issuer.sign(
                partial(ca.issue_successor, supersedes=trust.known_cas), orphan.public_key(), trust.certificates[0], now
            )
            ca_record = orphans.build_adopted_record(trust, orphan, successor, int(now.timestamp() * 1000))
        elif csr := read_pending_csr(self.state, trust):
            template = trust.certificates[0]
            superseded_cas = trust.certificates if trust.is_withdrawn(template) else ()
            successor = await issuer.sign(
                partial(ca.issue_successor, supersedes=superseded_cas), verify_csr(csr), template, issuer.now()
            )
            ca_record = phases.add_signed_ca(trust, successor)
        elif own_trust is not None and own_trust.rotation.id:
            ca_record.certificates[:] = [
                to_der(await self._sign_again(issuer, ca, trust, cert)) for cert in trust.certificates
            ]
        return None if ca_record == trust.record else partial(self._publish, expected=trust, ca_record=ca_record)

    async def _sign_again(
        self, issuer: Issuer, ca: IssuingCa, trust: DomainTrust, certificate: x509.Certificate
    ) -> x509.Certificate:
        """Re-signs a child's valid CA, unless `ca` has already issued it with the correct alternate keys."""
        is_issued = find_issuer(certificate, [ca.certificate]) is not None
        keys = (
            list(map(bytes.fromhex, get_alternate_keys(certificate)))
            if is_issued
            else alternate_keys.list_recorded_keys(trust, certificate)
        )
        corrected_keys = alternate_keys.correct_keys(self.state, trust, certificate, keys)
        is_current = is_issued and corrected_keys == keys
        if is_current or self._is_revoked_or_withdrawn(trust, certificate):
            return certificate
        return await issuer.sign(
            partial(ca.issue_successor, alternate_keys=corrected_keys),
            certificate.public_key(),
            certificate,
            issuer.now(),
        )

    def _is_revoked_or_withdrawn(self, trust: DomainTrust, certificate: x509.Certificate) -> bool:
        reference = CertificateRef(self._domain, fingerprint(certificate), f"{certificate.serial_number:x}")
        revocation = self.replica.revocations.find([reference], self._domain, "", 0)
        return revocation is not None or trust.is_withdrawn(certificate)

    def _publish(self, proposal: Proposal, expected: DomainTrust, ca_record: CertificateAuthority) -> None:
        """Writes a child's CA record, unless the record has changed since it was read."""
        current_trust = read_domain_trust(proposal, ca_record.domain)
        if current_trust is not None and current_trust.record == expected.record:
            proposal.write(*trust_key(ca_record.domain), ca_record, principal=self.principal)
            write_audit(proposal, audit_record(ca_record, self.principal, "rotation"), domain=self._domain)

    # Progress reporting.

    async def _report(self) -> ReconcileResult:
        """Reports this controller's progress in each CA rotation, including the clients that are not ready yet."""
        start_s = time.monotonic()
        if start_s < self._next_search_s:
            return self._next_search_s - start_s
        if not self._search.users.is_loaded:
            return SEARCH_INTERVAL_S
        key = report_key(self._domain)
        trust_records = [trust for trust in trust_on_path(self.state, self._domain) if trust.rotation.id]
        report, previous_report = TrustReport(), key.read(self.state)
        own_ca = None
        with suppress(CaUnavailable):
            own_ca = self._issuer.current_ca().certificate if self._issuer else None
        if own_ca and orphans.is_orphaned(self.state, self._domain, own_ca):
            report.orphaned_ca = to_der(own_ca)
        report.used_ca_keys[:] = alternate_keys.list_used_keys(self.state, self._domain, own_ca)
        for trust in trust_records:
            rotation = trust.rotation
            progress = report.rotations.add(id=rotation.id, phase=rotation.phase, signed=rotation.signed)
            if not (trust.is_rotating and trust.certificates):
                continue
            is_local_domain = trust.record.domain == self._domain
            stragglers = await self._search.find(trust, is_key_missing=is_local_domain and self._is_key_missing(trust))
            progress.stragglers.CopyFrom(stragglers)
            if is_local_domain and trust.awaits_signature:
                progress.request = read_pending_csr(self.state, trust) or await self._create_csr(trust)
        pause_s = max(SEARCH_INTERVAL_S, SEARCH_PAUSE_FACTOR * (time.monotonic() - start_s))
        self._next_search_s = time.monotonic() + pause_s
        if report != previous_report:
            return partial(self._write_report, report=report)
        return pause_s if any(trust.is_rotating for trust in trust_records) else None

    async def _create_csr(self, trust: DomainTrust) -> bytes:
        key = self._load_spare_keys().get(SPARE_KEY_PREFIX + trust.rotation.id)
        return b"" if key is None else await asyncio.to_thread(new_csr, key)

    def _is_key_missing(self, trust: DomainTrust) -> bool:
        """Returns whether this controller is missing the private key of the CA that it must switch to."""
        if self._issuer is None or not trust.rotation.signed:
            return False
        is_preparing = phases.RotationPhase(trust.rotation.phase) is phases.RotationPhase.PREPARING
        certificate = trust.certificates[-1 if is_preparing else 0]
        return self._find_private_key(certificate, self._issuer.current_ca()) is None

    def _write_report(self, proposal: Proposal, report: TrustReport) -> None:
        proposal.write(*report_key(self._domain), report, principal=self.principal)


async def _generate_next_key(issuer: Issuer, trust: DomainTrust) -> TlsKey:
    """Generates the next CA key, in a PKCS#11 token if one is configured or in use.

    Raises `KeyUnavailable` if the token fails.
    """
    current_key = issuer.current_ca().key
    uri = issuer.key_uri or (current_key.uri if isinstance(current_key, Pkcs11Key) else None)
    if uri is None:
        return new_tls_key()
    # Use a deterministic label so that retries do not fill the token with unused keys. Including the withdrawn keys
    # ensures that a reused request ID cannot select one of them, as they remain in the token.
    seed = b"".join((trust.rotation.id.encode(), *sorted(trust.withdrawn)))
    suffix = hashlib.sha256(seed).hexdigest()[:16]
    return await asyncio.to_thread(ensure_ca_key, uri.sibling(suffix))
