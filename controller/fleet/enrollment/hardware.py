"""Reads what domains say about TPMs: lists of endorsement keys, trusted manufacturers, and the demand for hardware keys.

An entry of a list is a fact of the domain in which its node is placed. Manufacturers and the demand also hold in all domains
below theirs (docs/decisions/0172).
"""

from __future__ import annotations

import functools
from collections.abc import Iterator
from datetime import UTC, datetime
from itertools import islice
from typing import Final, NamedTuple

from cryptography.hazmat.primitives.asymmetric.types import PublicKeyTypes

from controller.fleet.domain_rules import demanding_domain, path_to
from controller.fleet.facts import Facts, authority_in, domains_of, exists, state_of
from controller.fleet.twin.domain import is_known
from federation.events.aspects import (
    DOMAIN_SPEC,
    ENDORSEMENT_KEY,
    EXISTENCE,
    TPM_BINDING,
    TPM_MANUFACTURER,
)
from federation.events.identifiers import Key
from federation.state.state import State
from souverix.internal.v1.event_pb2 import Event
from souverix.tpm.endorsement import ManufacturerAuthorities
from souverix.v1 import tpm_pb2
from souverix.v1.endorsement_pb2 import EndorsementKeySpec
from souverix.v1.node_pb2 import NodeSpec

#: The collections of entries and of manufacturers.
ENTRIES: Final = "endorsement-keys"
MANUFACTURERS: Final = "tpm-manufacturers"

#: Digits of a fingerprint that are the id of its entry. An id cannot have all 64, so readers compare the rest.
ID_DIGITS: Final = 20

#: Manufacturers whose parsed certificates are kept. The world has about ten, which several domains may declare.
CACHED_MANUFACTURERS: Final = 256


class Listed(NamedTuple):
    """The name, domain and node spec that a list gives to a TPM."""

    domain: str
    node: str
    node_spec: NodeSpec


class Manufacturer(NamedTuple):
    """The manufacturer that vouches for a TPM."""

    id: str
    #: SHA-256 of the certificate of its root, hexadecimal.
    root: str


def subject_of(fingerprint: str) -> str:
    """Returns the subject of the entry of an endorsement key."""
    return f"{ENTRIES}/{fingerprint[:ID_DIGITS]}"


def entry_at(facts: Facts, domain: str, subject: str) -> EndorsementKeySpec | None:
    """Returns an entry of a domain's list, or None if it does not exist."""
    return ENDORSEMENT_KEY.read(facts, domain, subject) if exists(facts, domain, subject) else None


def node_spec_of(entry: EndorsementKeySpec) -> NodeSpec:
    """Returns the spec of the node that a list entry creates."""
    return NodeSpec(tags=entry.tags, labels=entry.labels)


def listings(facts: Facts, fingerprint: str) -> Iterator[Listed]:
    """Yields the entries of an endorsement key in all domains that are known here."""
    subject = subject_of(fingerprint)
    for domain in domains_of(facts, subject):
        entry = entry_at(facts, domain, subject)
        if entry is not None and entry.fingerprint == fingerprint and is_known(facts, domain):
            yield Listed(domain, entry.node, node_spec_of(entry))


def listed(facts: Facts, own_domain: str, fingerprint: str) -> Listed | None:
    """Returns the entry by which the controller of `own_domain` admits a TPM.

    None: there is none, or there are several, as controllers can write them during a cut.
    """
    entries = listings(facts, fingerprint)
    found = [each for each in entries if enrolling_domain(facts, each.domain) == own_domain]
    return found[0] if len(found) == 1 else None


def manufacturer_of(
    facts: Facts, domain: str, certificate: bytes, key: PublicKeyTypes, now_ms: int
) -> Manufacturer | None:
    """Returns the manufacturer that has certified an endorsement key, if `domain` trusts it. `certificate` is in DER."""
    now = datetime.fromtimestamp(now_ms / 1000, UTC)
    for manufacturer_id, authorities in _manufacturers(facts, domain):
        if root := authorities.root_of(certificate, key, now):
            return Manufacturer(manufacturer_id, root)
    return None


def trusts_root(facts: Facts, domain: str, root: str) -> bool:
    """Tells whether a domain trusts the root of a manufacturer, given as in `Manufacturer`."""
    return bool(root) and any(root in each.roots for _, each in _manufacturers(facts, domain))


def admits_tpms(facts: Facts, own_domain: str) -> bool:
    """Tells whether the controller of `own_domain` has a manufacturer or an entry, so that TPMs may ask without a token."""
    return any(_manufacturers(facts, own_domain)) or any(
        exists(facts, domain, subject)
        for domain in authority_in(facts).subtree_of(own_domain)
        if enrolling_domain(facts, domain) == own_domain and is_known(facts, domain)
        for subject in state_of(facts).subjects_of(domain, ENTRIES)
    )


def expects_tpms(facts: Facts, domain: str) -> bool:
    """Tells whether a domain or one above it demands hardware keys, or has ever had an entry or a manufacturer."""
    return bool(demanding_domain(facts, domain)) or any(
        facts.winner(Key(each, subject, EXISTENCE))
        for each in path_to(facts, domain)
        for subject in _signs_of_tpms(state_of(facts), each)
    )


def domain_keys(state: State, domain: str) -> Iterator[Key]:
    """Yields the keys of a domain that this module reads for all of its nodes, so that their past can be loaded."""
    yield Key(domain, f"domains/{domain}", DOMAIN_SPEC)
    for subject in _signs_of_tpms(state, domain):
        yield from (Key(domain, subject, each) for each in state.table.peek(domain, subject))


def entry_keys(state: State, node_subject: str) -> Iterator[Key]:
    """Yields the keys of the entries of all TPMs that a node has had."""
    for home in domains_of(state, node_subject):
        if binding := TPM_BINDING.read(state, home, node_subject):
            for subject in map(
                subject_of, (binding.endorsement_key, *binding.former_endorsement_keys)
            ):
                for domain in domains_of(state, subject):
                    yield from (
                        Key(domain, subject, EXISTENCE),
                        Key(domain, subject, ENDORSEMENT_KEY),
                    )


def listing_domain(facts: Facts, domain: str, node: str, fingerprint: str) -> str:
    """Returns the domain whose list vouches for the TPM of a node that lives in `domain`. Empty: none.

    Lists along its path count, and those of its earlier domains in the same site: its own controller knows no others.
    """
    for each in listings(facts, fingerprint):
        if each.node == node and (
            each.domain in path_to(facts, domain)
            or (
                each.domain in domains_of(facts, f"nodes/{node}")
                and enrolling_domain(facts, each.domain) == enrolling_domain(facts, domain)
            )
        ):
            return each.domain
    return ""


def evidence_now(
    facts: Facts, domain: str, node: str, binding: tpm_pb2.TpmBinding
) -> tpm_pb2.TpmEvidence:
    """Returns why the bound TPM of a node is believed to be real, by the lists and the manufacturers as they are now."""
    if listing_domain(facts, domain, node, binding.endorsement_key):
        return tpm_pb2.TPM_EVIDENCE_LISTED
    if trusts_root(facts, domain, binding.manufacturer_root):
        return tpm_pb2.TPM_EVIDENCE_MANUFACTURER
    if binding.approve_principal:
        return tpm_pb2.TPM_EVIDENCE_APPROVED
    return tpm_pb2.TPM_EVIDENCE_UNSPECIFIED


def authorities_at(facts: Facts, domain: str, subject: str) -> ManufacturerAuthorities | None:
    """Returns the certificates of a manufacturer. None: it does not exist, or they cannot be used."""
    write = facts.winner(Key(domain, subject, TPM_MANUFACTURER))
    return _authorities_in(write.raw) if write and exists(facts, domain, subject) else None


@functools.lru_cache(maxsize=CACHED_MANUFACTURERS)
def _authorities_in(raw: bytes) -> ManufacturerAuthorities | None:
    try:
        return ManufacturerAuthorities(Event.FromString(raw).tpm_manufacturer.certificates)
    except ValueError:
        return None  # Another controller has written it, with other checks.


def _signs_of_tpms(state: State, domain: str) -> list[str]:
    """Returns the subjects of a domain's manufacturers, and of one entry that stands for its list."""
    return [
        *state.subjects_of(domain, MANUFACTURERS),
        *islice(state.subjects_of(domain, ENTRIES), 1),
    ]


def _manufacturers(facts: Facts, domain: str) -> Iterator[tuple[str, ManufacturerAuthorities]]:
    for each in path_to(facts, domain):
        for subject in sorted(state_of(facts).subjects_of(each, MANUFACTURERS)):
            if authorities := authorities_at(facts, each, subject):
                yield subject.partition("/")[2], authorities


def enrolling_domain(facts: Facts, domain: str) -> str:
    """Returns the nearest domain at or above `domain` that has a controller."""
    records = authority_in(facts).records
    upwards = reversed(path_to(facts, domain))
    return next((each for each in upwards if each in records and records[each].controller), domain)
