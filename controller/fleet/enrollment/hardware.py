"""Reads a domain's TPM trust settings: endorsement key lists, trusted manufacturers and the hardware key requirement.

A list entry is stored in the domain where its node will be placed. Subdomains inherit trusted manufacturers and the
hardware key requirement.
"""

import functools
from collections.abc import Iterator, Sequence
from datetime import UTC, datetime
from itertools import islice
from typing import Final, NamedTuple

from cryptography.hazmat.primitives.asymmetric.types import PublicKeyTypes

from controller.fleet.domain_rules import find_domain_requiring_hardware_keys, path_to
from controller.fleet.state_view import StateView, committed_state, exists, get_authority_table, get_subject_domains
from controller.fleet.twin.domain import is_known_domain
from federation.events.aspects import DOMAIN_SPEC, ENDORSEMENT_KEY, EXISTENCE, TPM_BINDING, TPM_MANUFACTURER
from federation.events.features import is_understood
from federation.events.identifiers import Key
from federation.state.state import FederationState
from souverix.internal.v1.event_pb2 import Event
from souverix.pkix.certificates import CertificateError, Problem
from souverix.tpm.certificates import TpmCertificate
from souverix.tpm.endorsement import ManufacturerCas, parse_endorsement_certificate
from souverix.v1 import tpm_pb2
from souverix.v1.endorsement_pb2 import EndorsementKeySpec
from souverix.v1.node_pb2 import NodeSpec

#: The collections that store endorsement key entries and TPM manufacturers.
ENTRIES: Final = "endorsement-keys"
MANUFACTURERS: Final = "tpm-manufacturers"

#: Number of fingerprint digits in an entry's ID. All 64 do not fit in an ID, so readers must compare the full
#: fingerprint.
ID_DIGITS: Final = 20

#: Size of the cache of parsed manufacturer certificates. There are about ten manufacturers, but several domains may
#: declare each.
MANUFACTURER_CACHE_SIZE: Final = 256


class TpmListing(NamedTuple):
    """The domain, node name and node spec that an endorsement key allowlist assigns to a TPM."""

    domain: str
    node: str
    node_spec: NodeSpec
    #: False if the entry has fields from a later release, which could restrict it. It then admits no TPM.
    is_supported: bool = True


class ManufacturerVerdict(NamedTuple):
    """The manufacturer that certified a TPM, or the reason that the TPM's certificate was rejected."""

    id: str = ""
    #: Hex-encoded SHA-256 of the manufacturer's root certificate.
    root: str = ""
    error: str = ""


def get_entry_subject(fingerprint: str) -> str:
    """Returns the subject under which an endorsement key's allowlist entry is stored."""
    return f"{ENTRIES}/{fingerprint[:ID_DIGITS]}"


def read_key_entry(state_view: StateView, domain: str, subject: str) -> EndorsementKeySpec | None:
    """Returns an entry from a domain's endorsement key allowlist, or None if the entry does not exist."""
    return ENDORSEMENT_KEY.read(state_view, domain, subject) if exists(state_view, domain, subject) else None


def build_entry_node_spec(entry: EndorsementKeySpec) -> NodeSpec:
    """Returns the spec for a node that is created from an allowlist entry."""
    return NodeSpec(tags=entry.tags, labels=entry.labels)


def iter_listings(state_view: StateView, fingerprint: str) -> Iterator[TpmListing]:
    """Yields an endorsement key's allowlist entries from all known domains."""
    subject = get_entry_subject(fingerprint)
    for domain in get_subject_domains(state_view, subject):
        entry = read_key_entry(state_view, domain, subject)
        if entry is not None and entry.fingerprint == fingerprint and is_known_domain(state_view, domain):
            yield TpmListing(domain, entry.node, build_entry_node_spec(entry), is_understood(entry))


def find_listing(
    state_view: StateView, own_domain: str, fingerprint: str, *, include_unsupported: bool = False
) -> TpmListing | None:
    """Returns a TPM's allowlist entry, searching the domains whose nodes enroll at the controller of `own_domain`.

    Returns None unless exactly one entry matches. Controllers can create duplicate entries during a partition.
    """
    entries = iter_listings(state_view, fingerprint)
    matches = [entry for entry in entries if enrolling_domain(state_view, entry.domain) == own_domain]
    return matches[0] if len(matches) == 1 and (include_unsupported or matches[0].is_supported) else None


def verify_manufacturer(
    state_view: StateView,
    domain: str,
    certificate: bytes,
    intermediates: Sequence[TpmCertificate],
    key: PublicKeyTypes,
    now_ms: int,
) -> ManufacturerVerdict:
    """Verifies an endorsement key's certificate. The verdict is empty if the domain trusts no manufacturer.

    Args:
        state_view: The replicated state.
        domain: The domain whose trusted manufacturers apply.
        certificate: The DER certificate, or b"" if the TPM has none.
        intermediates: The untrusted CA certificates from the TPM.
        key: The endorsement key that the TPM has proved to possess.
        now_ms: The time at which the chain must be valid.
    """
    manufacturers = list(_iter_trusted_manufacturers(state_view, domain))
    if not manufacturers:
        return ManufacturerVerdict()
    try:
        leaf = parse_endorsement_certificate(certificate, key)
    except CertificateError as error:
        return ManufacturerVerdict(error=str(error))
    now, reason = datetime.fromtimestamp(now_ms / 1000, UTC), ""
    for manufacturer_id, cas in manufacturers:
        try:
            return ManufacturerVerdict(manufacturer_id, cas.verify(leaf, intermediates, now))
        except CertificateError as error:
            # A manufacturer that knows the issuer has the more useful reason.
            if not reason or error.problem is not Problem.UNKNOWN_ISSUER:
                reason = str(error)
    return ManufacturerVerdict(error=reason)


def trusts_root(state_view: StateView, domain: str, root: str) -> bool:
    """Returns whether a domain trusts the manufacturer root certificate whose hex SHA-256 is `root`."""
    return bool(root) and any(root in cas.roots for _, cas in _iter_trusted_manufacturers(state_view, domain))


def admits_tpms(state_view: StateView, own_domain: str) -> bool:
    """Returns whether TPMs may request enrollment without a token.

    This requires at least one trusted manufacturer or allowlisted endorsement key.
    """
    return any(_iter_trusted_manufacturers(state_view, own_domain)) or any(
        exists(state_view, domain, subject)
        for domain in get_authority_table(state_view).list_subtree(own_domain)
        if enrolling_domain(state_view, domain) == own_domain and is_known_domain(state_view, domain)
        for subject in committed_state(state_view).iter_subjects(domain, ENTRIES)
    )


def expects_tpms(state_view: StateView, domain: str) -> bool:
    """Returns whether a domain's nodes are expected to use TPMs.

    This is the case if the domain or an ancestor requires hardware keys, or has ever had an allowlisted endorsement key
    or a trusted manufacturer.
    """
    return bool(find_domain_requiring_hardware_keys(state_view, domain)) or any(
        state_view.winner(Key(ancestor, subject, EXISTENCE))
        for ancestor in path_to(state_view, domain)
        for subject in _tpm_config_subjects(committed_state(state_view), ancestor)
    )


def domain_keys(state: FederationState, domain: str) -> Iterator[Key]:
    """Yields the domain-level state keys that this module reads, so that a point-in-time view can preload them."""
    yield Key(domain, f"domains/{domain}", DOMAIN_SPEC)
    for subject in _tpm_config_subjects(state, domain):
        yield from (Key(domain, subject, aspect) for aspect in state.table.peek(domain, subject))


def iter_entry_keys(state: FederationState, node_subject: str) -> Iterator[Key]:
    """Yields the state keys of the allowlist entries for a node's current and former TPMs."""
    for node_domain in get_subject_domains(state, node_subject):
        if binding := TPM_BINDING.read(state, node_domain, node_subject):
            for subject in map(get_entry_subject, (binding.endorsement_key, *binding.former_endorsement_keys)):
                for domain in get_subject_domains(state, subject):
                    yield from (Key(domain, subject, EXISTENCE), Key(domain, subject, ENDORSEMENT_KEY))


def listing_domain(state_view: StateView, domain: str, node: str, fingerprint: str) -> str:
    """Returns the domain whose allowlist contains the TPM of a node in `domain`, or an empty string.

    Only the allowlists that the node's controller can see are searched: those of the node's domain, its ancestors, and
    the node's former domains under the same controller.
    """
    for listing in iter_listings(state_view, fingerprint):
        if (
            listing.node == node
            and listing.is_supported
            and (
                listing.domain in path_to(state_view, domain)
                or (
                    listing.domain in get_subject_domains(state_view, f"nodes/{node}")
                    and enrolling_domain(state_view, listing.domain) == enrolling_domain(state_view, domain)
                )
            )
        ):
            return listing.domain
    return ""


def get_current_tpm_evidence(
    state_view: StateView, domain: str, node: str, binding: tpm_pb2.TpmBinding
) -> tpm_pb2.TpmEvidence:
    """Returns the evidence that a node's TPM is genuine, according to the current key lists and trusted manufacturers.

    Args:
        state_view: The replicated state.
        domain: The node's domain.
        node: The node ID.
        binding: The node's active TPM binding. The evidence recorded in it at enrollment is ignored.
    """
    if listing_domain(state_view, domain, node, binding.endorsement_key):
        return tpm_pb2.TPM_EVIDENCE_LISTED
    if trusts_root(state_view, domain, binding.manufacturer_root):
        return tpm_pb2.TPM_EVIDENCE_MANUFACTURER
    if binding.approve_principal:
        return tpm_pb2.TPM_EVIDENCE_APPROVED
    return tpm_pb2.TPM_EVIDENCE_UNSPECIFIED


def read_manufacturer_cas(state_view: StateView, domain: str, subject: str) -> ManufacturerCas | None:
    """Returns a manufacturer's CA certificates, or None if the manufacturer is missing or its certificates are
    invalid.
    """
    write = state_view.winner(Key(domain, subject, TPM_MANUFACTURER))
    return _parse_manufacturer_cas(write.raw) if write and exists(state_view, domain, subject) else None


@functools.lru_cache(maxsize=MANUFACTURER_CACHE_SIZE)
def _parse_manufacturer_cas(raw: bytes) -> ManufacturerCas | None:
    spec = Event.FromString(raw).tpm_manufacturer
    try:
        return ManufacturerCas(spec.certificates) if is_understood(spec) else None
    except ValueError:
        return None  # Written by a controller with different validation rules.


def _tpm_config_subjects(state: FederationState, domain: str) -> list[str]:
    """Returns the subjects of a domain's TPM manufacturers and of its first allowlist entry.

    One entry is enough to tell that the domain has an allowlist.
    """
    return [*state.iter_subjects(domain, MANUFACTURERS), *islice(state.iter_subjects(domain, ENTRIES), 1)]


def _iter_trusted_manufacturers(state_view: StateView, domain: str) -> Iterator[tuple[str, ManufacturerCas]]:
    for ancestor in path_to(state_view, domain):
        for subject in sorted(committed_state(state_view).iter_subjects(ancestor, MANUFACTURERS)):
            if cas := read_manufacturer_cas(state_view, ancestor, subject):
                yield subject.partition("/")[2], cas


def enrolling_domain(state_view: StateView, domain: str) -> str:
    """Returns `domain` if it has a controller, otherwise its nearest ancestor that does."""
    records = get_authority_table(state_view).records
    ancestors = reversed(path_to(state_view, domain))
    return next((name for name in ancestors if name in records and records[name].controller), domain)
