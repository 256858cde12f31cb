"""The signers that a domain trusts, and its requirements, from the supply policies along its path.

Policies are combined from the root downwards. The strictest enforcement mode applies. Requirements and signers add up.
A domain can close the list of signers; domains below it then cannot add any. So a lower domain can always require more,
but can trust more signers only if no domain above has closed the list.
"""

from __future__ import annotations

import re
from dataclasses import dataclass
from fnmatch import fnmatchcase
from functools import lru_cache
from typing import Final

from cryptography import x509
from cryptography.exceptions import UnsupportedAlgorithm
from cryptography.hazmat.primitives.serialization import load_pem_public_key

from controller.fleet.facts import Facts, state_of
from controller.fleet.supply.certificates import BadChain, accepted_key
from federation.events.aspects import SUPPLY_POLICY
from federation.events.identifiers import Key
from souverix.internal.v1 import event_pb2
from souverix.trust.certificates import parse_pem
from souverix.trust.documents import sha256_digest
from souverix.trust.errors import CertificateRefused
from souverix.trust.evidence.keys import PublicKey
from souverix.v1 import artifact_pb2

#: Size of the cache of combined policies, keyed by their events. Every write of a desired version needs one.
MERGE_CACHE_SIZE: Final = 1024

#: Always required. Without a signature, the admission policy would have no meaning.
BASE_REQUIREMENTS: Final = frozenset({artifact_pb2.REQUIREMENT_SIGNATURE})

#: Most keys or roots of one signer: the present one and earlier ones. Each is tried with each signature.
MAX_ANCHORS: Final = 16

_PEM_BLOCK: Final = re.compile(r"-----BEGIN ([A-Z0-9 ]+)-----.*?-----END \1-----", re.DOTALL)


class BadAnchor(ValueError):
    """The author of the policy must correct a key or a certificate."""


@dataclass(frozen=True, slots=True)
class Signer:
    """A trusted signer, identified by any of several keys or roots."""

    name: str
    keys: tuple[PublicKey, ...]
    roots: tuple[x509.Certificate, ...]
    uses: frozenset[int]
    components: tuple[str, ...]
    builder_ids: frozenset[str]
    slsa_build_level: int
    #: When the trust ends. None: never.
    expire_ms: int | None

    def speaks_for(self, component: str, now_ms: int) -> bool:
        """Returns whether the signer is trusted for a component now."""
        if self.expire_ms is not None and now_ms >= self.expire_ms:
            return False
        return not self.components or any(fnmatchcase(component, p) for p in self.components)


@dataclass(frozen=True, slots=True)
class Trust:
    """The effective trust policy of a domain."""

    domain: str
    signers: tuple[Signer, ...]
    requirements: frozenset[int]
    min_slsa_build_level: int
    #: Digest of the policy without its enforcement mode, as "sha256:" and hexadecimal digits.
    digest: str


def effective_policy(facts: Facts, domain: str) -> artifact_pb2.SupplyPolicySpec:
    """Returns the combined policies along a domain's path. The result is cached, so callers must not change it."""
    return _merged(policy_events_along(facts, domain))


def policy_events_along(facts: Facts, domain: str) -> tuple[bytes, ...]:
    """Returns the events with the supply policies along a domain's path, from the root downwards."""
    path = state_of(facts).authority.path_of(domain) or (domain,)
    winners = (
        facts.winner(Key(ancestor, f"domains/{ancestor}", SUPPLY_POLICY)) for ancestor in path
    )
    return tuple(winner.raw for winner in winners if winner is not None)


@lru_cache(MERGE_CACHE_SIZE)
def _merged(events: tuple[bytes, ...]) -> artifact_pb2.SupplyPolicySpec:
    """Combines the policies in these events, given from the root downwards."""
    merged = artifact_pb2.SupplyPolicySpec(enforcement=artifact_pb2.ENFORCEMENT_MODE_OFF)
    requirements = set(BASE_REQUIREMENTS)
    for event in events:
        spec = event_pb2.Event.FromString(event).supply_policy
        merged.enforcement = max(merged.enforcement, spec.enforcement)
        requirements.update(spec.requirements)
        merged.min_slsa_build_level = max(merged.min_slsa_build_level, spec.min_slsa_build_level)
        if limits := [each.severity_limit for each in (merged, spec) if each.severity_limit]:
            merged.severity_limit = min(limits)
        if not merged.closed:
            merged.signers.extend(spec.signers)
            merged.closed = spec.closed
    merged.requirements.extend(sorted(requirements))
    return merged


def trust_digest(policy: artifact_pb2.SupplyPolicySpec) -> str:
    """Returns the digest of an effective policy. Leaves out the enforcement mode, which does not affect verdicts."""
    relevant = artifact_pb2.SupplyPolicySpec()
    relevant.CopyFrom(policy)
    relevant.enforcement = artifact_pb2.ENFORCEMENT_MODE_UNSPECIFIED
    relevant.ClearField("severity_limit")
    return sha256_digest(relevant.SerializeToString(deterministic=True))


def trust_of(facts: Facts, domain: str) -> Trust:
    """Returns the effective trust policy of a domain with parsed keys. Signers with unreadable ones are left out."""
    policy = effective_policy(facts, domain)
    signers = []
    for declared in policy.signers:
        try:
            signers.append(read_signer(declared))
        except BadAnchor:
            continue
    return Trust(
        domain,
        tuple(signers),
        frozenset(policy.requirements),
        policy.min_slsa_build_level,
        trust_digest(policy),
    )


def read_signer(declared: artifact_pb2.TrustedSigner) -> Signer:
    """Parses the keys or certificates of a signer. Raises `BadAnchor`."""
    keys: tuple[PublicKey, ...] = ()
    roots: tuple[x509.Certificate, ...] = ()
    if declared.WhichOneof("anchor") == "public_key_pem":
        keys = _read_keys(declared.public_key_pem)
    elif declared.WhichOneof("anchor") == "root_certificate_pem":
        roots = _read_roots(declared.root_certificate_pem)
    else:
        raise BadAnchor("a signer needs a public key or a root certificate")
    if len(keys) + len(roots) > MAX_ANCHORS:
        raise BadAnchor(
            f"it has more than {MAX_ANCHORS} keys or certificates; name several signers"
        )
    expire = declared.expire_time.ToMilliseconds() if declared.HasField("expire_time") else None
    return Signer(
        declared.name,
        keys,
        roots,
        frozenset(declared.uses),
        tuple(declared.components),
        frozenset(declared.builder_ids),
        declared.slsa_build_level,
        expire,
    )


def _read_keys(pem: str) -> tuple[PublicKey, ...]:
    # The library reads only the first key of a text, so the text is split.
    blocks = [match[0] for match in _PEM_BLOCK.finditer(pem)] or [pem]
    try:
        return tuple(accepted_key(load_pem_public_key(each.encode())) for each in blocks)
    except (ValueError, TypeError, UnsupportedAlgorithm) as error:
        text = str(error) if isinstance(error, BadChain) else "it is no public key in PEM"
        raise BadAnchor(text) from error


def _read_roots(pem: str) -> tuple[x509.Certificate, ...]:
    try:
        roots = parse_pem(pem.encode(), MAX_ANCHORS)
        for root in roots:
            accepted_key(root.public_key())
    except (CertificateRefused, ValueError, UnsupportedAlgorithm) as error:
        raise BadAnchor(str(error)) from error
    return roots
