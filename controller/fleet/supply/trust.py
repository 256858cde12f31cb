"""Derives a domain's trusted signers and requirements from its own and its ancestors' supply policies.

Policies are merged from the root down. The strictest enforcement mode applies, and requirements and signers accumulate.
A subdomain can always add requirements, but can only add signers if no ancestor has closed the signer list.
"""

import re
from collections.abc import Iterable
from dataclasses import dataclass
from fnmatch import fnmatchcase
from functools import lru_cache
from typing import Final

from cryptography import x509
from cryptography.exceptions import UnsupportedAlgorithm
from cryptography.hazmat.primitives.serialization import load_pem_public_key

from controller.fleet.state_view import StateView, committed_state
from controller.fleet.supply.certificates import BadChain, require_supported_key
from federation.events.aspects import SUPPLY_POLICY
from federation.events.features import is_understood
from federation.events.identifiers import Key
from souverix.internal.v1 import event_pb2
from souverix.trust.certificates import parse_pem
from souverix.trust.documents import sha256_digest
from souverix.trust.errors import CertificateRejected
from souverix.trust.evidence.keys import PublicKey
from souverix.unknown_fields import serialize_canonical
from souverix.v1 import artifact_pb2, supply_chain_pb2

#: Size of the merged policy cache, which is keyed by the policy events. Every write of a desired version reads it.
MERGE_CACHE_SIZE: Final = 1024

#: A signature is always required, because the supply policy is meaningless without one.
BASE_REQUIREMENTS: Final = frozenset({artifact_pb2.REQUIREMENT_SIGNATURE})

#: Stands for the settings of a later release in a merged policy. No artifact can meet this requirement. It also changes
#: the trust digest, so artifacts are verified again after the controller's upgrade.
_UNKNOWN_REQUIREMENT: Final = artifact_pb2.REQUIREMENT_UNSPECIFIED

UNSUPPORTED_POLICY: Final = "the supply policy has settings that the controller is too old to enforce"

#: Maximum number of current and former keys or roots per signer. Every signature is checked against all of them.
MAX_ANCHORS: Final = 16

_PEM_BLOCK: Final = re.compile(r"-----BEGIN ([A-Z0-9 ]+)-----.*?-----END \1-----", re.DOTALL)


class BadAnchor(ValueError):
    """A signer's public key or root certificate in a supply policy is invalid."""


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
    #: When the signer stops being trusted, or None if there is no expiry.
    expire_ms: int | None

    def is_trusted_for(self, component: str, now_ms: int) -> bool:
        """Returns whether the signer is trusted for a component at `now_ms`."""
        if self.expire_ms is not None and now_ms >= self.expire_ms:
            return False
        return not self.components or any(fnmatchcase(component, pattern) for pattern in self.components)


@dataclass(frozen=True, slots=True)
class SupplyTrust:
    """The effective trust policy of a domain."""

    domain: str
    signers: tuple[Signer, ...]
    requirements: frozenset[int]
    min_slsa_build_level: int
    #: The policy's `trust_digest`, as "sha256:<hex>".
    digest: str


def effective_policy(state_view: StateView, domain: str) -> artifact_pb2.SupplyPolicySpec:
    """Returns a domain's merged supply policy. The result is cached, so callers must not modify it."""
    return _merge_policies(get_policy_events_on_path(state_view, domain))


def get_policy_events_on_path(state_view: StateView, domain: str) -> tuple[bytes, ...]:
    """Returns the encoded supply policy events of a domain and its ancestors, from the root down."""
    path = committed_state(state_view).authority.get_path(domain) or (domain,)
    winners = (state_view.winner(Key(ancestor, f"domains/{ancestor}", SUPPLY_POLICY)) for ancestor in path)
    return tuple(winner.raw for winner in winners if winner is not None)


@lru_cache(MERGE_CACHE_SIZE)
def _merge_policies(events: tuple[bytes, ...]) -> artifact_pb2.SupplyPolicySpec:
    """Merges encoded supply policy events, ordered from the root down."""
    merged_policy = artifact_pb2.SupplyPolicySpec(enforcement=artifact_pb2.ENFORCEMENT_MODE_OFF)
    requirements = set(BASE_REQUIREMENTS)
    specs = [event_pb2.Event.FromString(event).supply_policy for event in events]
    if limiting_specs := list(filter(has_severity_limit, specs)):
        merged_policy.allow_unknown_severity = all(spec.allow_unknown_severity for spec in limiting_specs)
        merged_policy.allow_incomplete_scan = all(spec.allow_incomplete_scan for spec in limiting_specs)
    for spec in specs:
        merged_policy.enforcement = max(merged_policy.enforcement, spec.enforcement)
        requirements.update(spec.requirements)
        merged_policy.min_slsa_build_level = max(merged_policy.min_slsa_build_level, spec.min_slsa_build_level)
        if limits := [policy.severity_limit for policy in (merged_policy, spec) if policy.severity_limit]:
            merged_policy.severity_limit = min(limits)
        if not merged_policy.closed:
            merged_policy.signers.extend(spec.signers)
            merged_policy.closed = spec.closed
    if not all(map(is_understood, specs)):
        requirements.add(_UNKNOWN_REQUIREMENT)
        merged_policy.enforcement = min(merged_policy.enforcement, artifact_pb2.ENFORCEMENT_MODE_ENFORCE)
    merged_policy.requirements.extend(sorted(requirements))
    return merged_policy


def is_enforceable(requirements: Iterable[int]) -> bool:
    """Returns whether this build understands all policies from which the effective `requirements` were merged."""
    return _UNKNOWN_REQUIREMENT not in requirements


def has_severity_limit(policy: artifact_pb2.SupplyPolicySpec) -> bool:
    """Returns whether a policy has a severity limit that a vulnerability can exceed."""
    return policy.severity_limit not in (
        supply_chain_pb2.VULNERABILITY_SEVERITY_UNSPECIFIED,
        supply_chain_pb2.VULNERABILITY_SEVERITY_CRITICAL,
    )


def trust_digest(policy: artifact_pb2.SupplyPolicySpec) -> str:
    """Returns an effective policy's digest, excluding the enforcement mode and severity limit, which do not affect
    verdicts.
    """
    hashed_fields = artifact_pb2.SupplyPolicySpec()
    hashed_fields.CopyFrom(policy)
    hashed_fields.enforcement = artifact_pb2.ENFORCEMENT_MODE_UNSPECIFIED
    hashed_fields.ClearField("severity_limit")
    hashed_fields.allow_unknown_severity = hashed_fields.allow_incomplete_scan = False
    return sha256_digest(serialize_canonical(hashed_fields))


def load_supply_trust(state_view: StateView, domain: str) -> SupplyTrust:
    """Returns a domain's effective trust policy with parsed keys. Signers with invalid keys are skipped."""
    policy = effective_policy(state_view, domain)
    signers = []
    for signer_spec in policy.signers:
        try:
            signers.append(read_signer(signer_spec))
        except BadAnchor:
            continue
    return SupplyTrust(
        domain, tuple(signers), frozenset(policy.requirements), policy.min_slsa_build_level, trust_digest(policy)
    )


def read_signer(signer_spec: artifact_pb2.TrustedSigner) -> Signer:
    """Parses a signer's public keys or root certificates. Raises `BadAnchor` if they are missing or invalid."""
    keys: tuple[PublicKey, ...] = ()
    roots: tuple[x509.Certificate, ...] = ()
    if signer_spec.WhichOneof("anchor") == "public_key_pem":
        keys = _read_keys(signer_spec.public_key_pem)
    elif signer_spec.WhichOneof("anchor") == "root_certificate_pem":
        roots = _read_roots(signer_spec.root_certificate_pem)
    else:
        raise BadAnchor("a signer needs a public key or a root certificate")
    if len(keys) + len(roots) > MAX_ANCHORS:
        raise BadAnchor(
            f"a signer can have at most {MAX_ANCHORS} keys or certificates; split them across several signers"
        )
    expire_ms = signer_spec.expire_time.ToMilliseconds() if signer_spec.HasField("expire_time") else None
    return Signer(
        signer_spec.name,
        keys,
        roots,
        frozenset(signer_spec.uses),
        tuple(signer_spec.components),
        frozenset(signer_spec.builder_ids),
        signer_spec.slsa_build_level,
        expire_ms,
    )


def _read_keys(pem: str) -> tuple[PublicKey, ...]:
    # `load_pem_public_key` reads only the first PEM block, so split the input.
    blocks = [match[0] for match in _PEM_BLOCK.finditer(pem)] or [pem]
    try:
        return tuple(require_supported_key(load_pem_public_key(block.encode())) for block in blocks)
    except (ValueError, TypeError, UnsupportedAlgorithm) as error:
        text = str(error) if isinstance(error, BadChain) else "not a valid PEM public key"
        raise BadAnchor(text) from error


def _read_roots(pem: str) -> tuple[x509.Certificate, ...]:
    try:
        roots = parse_pem(pem.encode(), MAX_ANCHORS)
        for root in roots:
            require_supported_key(root.public_key())
    except (CertificateRejected, ValueError, UnsupportedAlgorithm) as error:
        raise BadAnchor(str(error)) from error
    return roots
