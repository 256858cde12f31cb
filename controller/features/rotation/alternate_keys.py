"""Chooses the alternate keys that a child's re-signed CA names (see `souverix.trust.generations`).

The child's CA record is not enough, because its parent writes that record. A stolen parent can add a withdrawn key of
its own, and a revocation or restore can remove a genuine one. The child therefore reports the keys that it has used,
and the parent corrects the certificate if the report disagrees.
"""

import hashlib
from collections.abc import Sequence

from cryptography import x509

from controller.features.rotation.status import report_key
from controller.fleet.trust import MAX_WITHDRAWN, DomainTrust, read_domain_trust
from federation.state.state import FederationState
from souverix.trust.certificates import compute_certificate_key_hash
from souverix.trust.generations import get_generation

_KEY_HASH_BYTES = hashlib.sha256().digest_size


def list_used_keys(state: FederationState, domain: str, ca: x509.Certificate | None) -> list[bytes]:
    """Returns the `TrustReport.used_ca_keys` of a domain whose controller now uses `ca`, or has no usable CA."""
    keys, trust = _read_used_keys(state, domain), read_domain_trust(state, domain)
    if trust and any(key in trust.withdrawn and not trust.is_uncompromised_key(key) for key in keys):
        keys = []
    return _keep_latest([*keys, compute_certificate_key_hash(ca)]) if ca else keys


def list_recorded_keys(trust: DomainTrust, ca: x509.Certificate) -> list[bytes]:
    """Returns the hashes of the other keys in the recorded planned rotations of `ca`, including finished ones."""
    keys = {
        compute_certificate_key_hash(other) for other in trust.known_cas if get_generation(other) == get_generation(ca)
    }
    return sorted(filter(trust.is_uncompromised_key, keys - {compute_certificate_key_hash(ca)}))


def correct_keys(state: FederationState, trust: DomainTrust, ca: x509.Certificate, keys: list[bytes]) -> list[bytes]:
    """Returns the alternate `keys` of `ca`, corrected by the child's report if the child is using `ca`.

    Only recorded keys are removed, and only unrecorded keys are added, so a child cannot request endless corrections.
    """
    used_keys = _read_used_keys(state, trust.record.domain)
    if used_keys[-1:] != [compute_certificate_key_hash(ca)]:
        return keys
    kept = [key for key in keys if key in used_keys or key not in trust.withdrawn]
    added = [key for key in used_keys if trust.is_foreign_key(key) and key not in kept]
    return kept + added[: max(0, MAX_WITHDRAWN - len(kept))]


def _read_used_keys(state: FederationState, domain: str) -> list[bytes]:
    """Returns the keys that the domain's own, unrevoked controller has reported, oldest first."""
    if (record := state.authority.records.get(domain)) is None:
        return []
    revoked = state.validity.restrictions.revoked_incarnation(record.controller)
    return _keep_latest(
        [
            key
            for write in sorted(state.siblings(report_key(domain)), key=lambda write: write.dot)
            if write.origin.controller == record.controller and write.origin.incarnation > revoked
            for key in write.body().used_ca_keys[-MAX_WITHDRAWN:]
            if len(key) == _KEY_HASH_BYTES
        ]
    )


def _keep_latest(keys: Sequence[bytes]) -> list[bytes]:
    """Returns the last occurrences of up to `MAX_WITHDRAWN` keys, in order."""
    return list(reversed(dict.fromkeys(reversed(keys))))[-MAX_WITHDRAWN:]
