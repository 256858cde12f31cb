"""Computes a node's trust score. Each concern caps the score, and the lowest cap applies.

For example, a node that has never attested (0.5) and is disconnected (0.75) scores 0.5.

A set of concerns is a bitmask. `TrustEvidence` contains the concerns derived from the node's own records, and is stored
in the node's read model row. Concerns that depend on time, releases or CAs are evaluated at read time.
"""

import enum
import functools
from typing import Any, Final, NamedTuple

from controller.fleet.attestation.bindings import binding_if_active
from controller.fleet.attestation.record import get_recorded_integrity
from controller.fleet.attestation.states import Integrity
from controller.fleet.enrollment.hardware import expects_tpms, get_current_tpm_evidence
from controller.fleet.enrollment.trust_chain import get_latest_bound_quote
from controller.fleet.held_reports import find_latest_report
from controller.fleet.lifecycle.stages import ISOLATED, get_lifecycle_stage
from controller.fleet.revocation.nodes import get_node_certificate_issuer, is_issuer_revoked, is_node_revoked
from controller.fleet.state_view import Bodies, StateView, get_effective_ms
from controller.fleet.supply.hardware import check_hardware, has_serial_vanished
from controller.fleet.supply.installed import InstalledComponent, list_installed_components, verify_component
from controller.fleet.supply.policy_evaluator import SupplyPolicyEvaluator
from controller.fleet.twin.connectivity import get_reported_until_ms
from controller.fleet.twin.freshness import Freshness
from federation.events.aspects import (
    ACTUAL_STATE,
    ATTESTATION,
    INVENTORY,
    LIFECYCLE,
    NODE_SPEC,
    RECONNECT_INCIDENT,
    TPM_BINDING,
    TRUST_CHAIN,
)
from federation.events.identifiers import Key
from souverix.v1 import attestation_pb2, node_pb2, supply_chain_pb2

#: After a day without contact, a node's certificate has expired and its state is unknown.
UNHEARD_AFTER_MS: Final = 86_400_000

#: Fraction of its lifetime after which a verification is considered old. A healthy node renews it at the halfway point.
OLD_ATTESTATION_FRACTION: Final = 0.75

#: Sentinel for a node with no score. Sorts before every real score.
NO_SCORE: Final = -1.0


class TrustConcern(enum.Enum):
    """A reason to distrust a node, most severe first. Each value is a (score cap, description) pair."""

    ATTESTATION_FAILED = 0.0, "the node's measurements failed attestation"
    CERTIFICATE_REVOKED = 0.0, "the node's latest certificate is revoked"
    AUTHORITY_REVOKED = 0.0, "a CA in the node's certificate chain is revoked or withdrawn"
    ISOLATED = 0.0, "the node is quarantined, retired, or undergoing emergency decommissioning"
    AGENT_REJECTED = (
        0.25,
        ("an agent claiming to be this node was rejected (duplicate agent, wrong key or altered backlog)"),
    )
    HARDWARE_MISMATCH = 0.25, "the reported hardware does not match the expected hardware"
    SERIAL_VANISHED = 0.25, "the node has stopped reporting its serial number"
    SOFTWARE_UNVERIFIED = 0.25, "a component is not a verified release"
    ATTESTATION_INVALID = (
        0.25,
        "the attestation has expired, the node did not answer a challenge, or no attestation policy applies",
    )
    BOOT_LOG_CHANGED = 0.25, "the boot log does not match the TPM's measurements"
    UNHEARD = 0.25, "this controller has had no data from the node for more than a day"
    NOT_ATTESTED = 0.5, "the node has never been attested"
    NOT_REPORTED = 0.5, "the node has never reported its state"
    SOFTWARE_UNKNOWN = 0.5, "a component's installed content has not been measured"
    ATTESTATION_OLD = 0.75, "the attestation is in the last quarter of its validity period"
    HARDWARE_UNKNOWN = 0.75, "no serial number has been received from the node"
    NOT_CURRENT = 0.75, "the node or its controller is disconnected or not in sync"
    KEYS_IN_FILES = 0.75, "the node stores its keys in files, although its domain uses TPMs"
    TPM_UNPROVED = (0.75, "the TPM is not registered, certified by a trusted manufacturer, or approved by an operator")
    BOOT_UNPROVED = 0.9, "the node's boot has not been verified by its TPM"

    def __init__(self, limit: float, text: str) -> None:
        self.limit, self.text = limit, text
        self.bit = 1 << len(type(self).__members__)


#: The concerns for a node with no data at all.
_NOTHING_KNOWN: Final = (
    TrustConcern.NOT_ATTESTED.bit | TrustConcern.NOT_REPORTED.bit | TrustConcern.HARDWARE_UNKNOWN.bit
)

#: The concerns that a node can acquire by age alone. Only a write or a controller's return clears them.
AGE_CONCERNS: Final = TrustConcern.ATTESTATION_OLD.bit | TrustConcern.ATTESTATION_INVALID.bit | TrustConcern.UNHEARD.bit

_HARDWARE_CONCERNS: Final = {
    supply_chain_pb2.HARDWARE_STATE_DIFFERENT: TrustConcern.HARDWARE_MISMATCH.bit,
    supply_chain_pb2.HARDWARE_STATE_UNKNOWN: TrustConcern.HARDWARE_UNKNOWN.bit,
}
_BOOT_LOG_CONCERNS: Final = {
    attestation_pb2.BOOT_LOG_STATE_MATCHES: 0,
    attestation_pb2.BOOT_LOG_STATE_PARTIAL: 0,
    attestation_pb2.BOOT_LOG_STATE_CHANGED: TrustConcern.BOOT_LOG_CHANGED.bit,
    attestation_pb2.BOOT_LOG_STATE_SHORTENED: TrustConcern.BOOT_LOG_CHANGED.bit,
}
_SOFTWARE_CONCERNS: Final = {
    supply_chain_pb2.COMPONENT_VERDICT_UNVERIFIED: TrustConcern.SOFTWARE_UNVERIFIED.bit,
    supply_chain_pb2.COMPONENT_VERDICT_UNKNOWN: TrustConcern.SOFTWARE_UNKNOWN.bit,
}

#: The node aspects that `trust_evidence` reads.
TRUST_ASPECTS: Final = (
    *(ATTESTATION, LIFECYCLE, TRUST_CHAIN, RECONNECT_INCIDENT),
    *(NODE_SPEC, INVENTORY, ACTUAL_STATE, TPM_BINDING),
)


class TrustEvidence(NamedTuple):
    """The trust inputs derived from a node's own records, its certificate revocations and its TPM endorsement."""

    doubts: int
    #: The issuer of the node's certificate, as "{domain}/{CA key hash}".
    issuer: str
    #: When the node's verification becomes old, in milliseconds since the epoch, or 0 if the node is not verified.
    attestation_old_ms: int
    key_storage: supply_chain_pb2.KeyStorage


def trust_evidence(state_view: StateView, domain: str, subject: str, bodies: Bodies) -> TrustEvidence:
    """Collects a node's trust evidence. `bodies` contains the node's values for `TRUST_ASPECTS`, where they exist."""
    inventory, incident = bodies.get(INVENTORY), bodies.get(RECONNECT_INCIDENT)
    concerns, attestation_old_ms = TrustConcern.HARDWARE_UNKNOWN.bit, 0
    if inventory is not None:
        spec = bodies.get(NODE_SPEC) or node_pb2.NodeSpec()
        concerns = _HARDWARE_CONCERNS.get(check_hardware(spec, inventory).state, 0)
        if has_serial_vanished(spec, inventory):
            concerns = concerns & ~TrustConcern.HARDWARE_UNKNOWN.bit | TrustConcern.SERIAL_VANISHED.bit
    if (attestation := bodies.get(ATTESTATION)) is None:
        concerns |= TrustConcern.NOT_ATTESTED.bit
    elif get_recorded_integrity(attestation) is Integrity.VERIFIED:
        verified_ms = attestation.last_verified_time.ToMilliseconds()
        attestation_old_ms = max(
            1, verified_ms + int(OLD_ATTESTATION_FRACTION * (attestation.expire_time.ToMilliseconds() - verified_ms))
        )
    elif get_recorded_integrity(attestation) is Integrity.FAILED:
        concerns |= TrustConcern.ATTESTATION_FAILED.bit
    else:
        concerns |= TrustConcern.ATTESTATION_INVALID.bit
    if ACTUAL_STATE not in bodies:
        concerns |= TrustConcern.NOT_REPORTED.bit
    if get_lifecycle_stage(bodies.get(LIFECYCLE)) in ISOLATED:
        concerns |= TrustConcern.ISOLATED.bit
    if incident is not None and not incident.HasField("resolve_time"):
        concerns |= TrustConcern.AGENT_REJECTED.bit
    chain = bodies.get(TRUST_CHAIN)
    issuer = get_node_certificate_issuer(state_view, domain, subject, chain)
    if is_node_revoked(state_view, issuer.partition("/")[0] or domain, subject, chain):
        concerns |= TrustConcern.CERTIFICATE_REVOKED.bit
    key_storage, tpm_concerns = _get_key_evidence(state_view, domain, subject, bodies)
    return TrustEvidence(concerns | tpm_concerns, issuer, attestation_old_ms, key_storage)


def _get_key_evidence(
    state_view: StateView, domain: str, subject: str, bodies: Bodies
) -> tuple[supply_chain_pb2.KeyStorage, int]:
    """Returns where a node stores its keys, and the bitmask of concerns about its TPM."""
    binding = binding_if_active(bodies.get(TPM_BINDING))
    if binding is None:
        if TRUST_CHAIN in bodies or ACTUAL_STATE in bodies:
            return supply_chain_pb2.KEY_STORAGE_FILES, 0
        return supply_chain_pb2.KEY_STORAGE_UNSPECIFIED, 0
    concerns = TrustConcern.BOOT_UNPROVED.bit
    if quote := get_latest_bound_quote(binding, bodies.get(ATTESTATION)):
        concerns = _BOOT_LOG_CONCERNS.get(quote.boot.log_state, concerns)
        if quote.HasField("counter_regression"):
            return supply_chain_pb2.KEY_STORAGE_UNPROVED_TPM, concerns
    if get_current_tpm_evidence(state_view, domain, subject.partition("/")[2], binding):
        return supply_chain_pb2.KEY_STORAGE_HARDWARE, concerns
    return supply_chain_pb2.KEY_STORAGE_UNPROVED_TPM, concerns | TrustConcern.TPM_UNPROVED.bit


class ConcernEvaluator:
    """Evaluates the concerns that depend on time, releases and CAs. Results are cached, so create an instance per
    request.
    """

    def __init__(self, state_view: StateView, now_ms: int) -> None:
        self._state_view, self._now_ms = state_view, now_ms
        self._verify_component = functools.cache(
            functools.partial(verify_component, SupplyPolicyEvaluator(state_view, now_ms))
        )
        self._is_revoked = functools.cache(functools.partial(is_issuer_revoked, state_view))

    def software_concerns(self, domain: str, installed_components: tuple[InstalledComponent, ...]) -> int:
        """Returns the `TrustConcern` bitmask for a node's installed components."""
        return sum(
            {
                _SOFTWARE_CONCERNS.get(self._verify_component(domain, component)[0], 0)
                for component in installed_components
            }
        )

    def issuer_concerns(self, issuer: str) -> int:
        """Returns the `TrustConcern` bitmask for the CAs in a node's certificate chain."""
        return TrustConcern.AUTHORITY_REVOKED.bit * self._is_revoked(issuer)

    def get_key_file_concerns(self, domain: str) -> int:
        """Returns the `TrustConcern` bitmask for a node that stores its keys in files.

        File-based keys lower the trust score only in domains that use TPMs, because rollouts can select nodes by score.
        """
        return TrustConcern.KEYS_IN_FILES.bit * expects_tpms(self._state_view, domain)

    def add_age_concerns(self, concerns: Any, old_ms: Any, attested_until_ms: Any, known_until_ms: Any) -> Any:
        """Returns `concerns` with the time-dependent concerns added.

        Each argument is a number for one node or an array for many. Times are in milliseconds since the epoch.

        Args:
            concerns: The bitmask of concerns found so far.
            old_ms: When the verification becomes old, or 0 if the node is not verified.
            attested_until_ms: When the verification expires.
            known_until_ms: The latest time at which the node's reported state was known to be current.
        """
        now_ms, is_verified = self._now_ms, old_ms > 0
        has_reported = (concerns & TrustConcern.NOT_REPORTED.bit) == 0
        is_old = is_verified & (old_ms <= now_ms) & (now_ms < attested_until_ms)
        return (
            concerns
            | TrustConcern.ATTESTATION_OLD.bit * is_old
            | TrustConcern.ATTESTATION_INVALID.bit * (is_verified & (attested_until_ms <= now_ms))
            | TrustConcern.NOT_CURRENT.bit * (has_reported & (known_until_ms < now_ms))
            | TrustConcern.UNHEARD.bit * (has_reported & (known_until_ms < now_ms - UNHEARD_AFTER_MS))
        )


def has_aged(start_ms: int, end_ms: int, old_ms: Any, attested_until_ms: Any, known_until_ms: Any) -> Any:
    """Returns whether `add_age_concerns`, given the last three arguments, can differ between two times."""
    earlier_ms, later_ms = sorted((start_ms, end_ms))

    def is_between(time_ms: Any, delay_ms: int = 0) -> Any:
        return (earlier_ms - delay_ms <= time_ms) & (time_ms <= later_ms - delay_ms)

    return (
        is_between(old_ms)
        | is_between(attested_until_ms)
        | is_between(known_until_ms)
        | is_between(known_until_ms, UNHEARD_AFTER_MS)
    )


def compute_trust_score(concern_bits: int) -> float:
    """Returns the score for a bitmask of concerns, from 0 to 1, or `NO_SCORE` if there is no data."""
    if concern_bits == _NOTHING_KNOWN:
        return NO_SCORE
    return min((concern.limit for concern in TrustConcern if concern.bit & concern_bits), default=1.0)


@functools.lru_cache(maxsize=256)
def build_trust_message(concern_bits: int) -> supply_chain_pb2.Trust:
    """Builds a `Trust` message with the score and its reasons. The result is cached and must not be modified."""
    trust = supply_chain_pb2.Trust()
    if (score := compute_trust_score(concern_bits)) != NO_SCORE:
        trust.trust_score = score
    for concern in TrustConcern:
        if concern.bit & concern_bits:
            trust.reasons.add(reason=concern.name, score_limit=concern.limit, message=concern.text)
    return trust


def fill_trust(node: node_pb2.Node, state_view: StateView, freshness: Freshness) -> None:
    """Populates the trust score, its reasons and the key storage type of a node twin."""
    bodies: Any = {
        aspect: body
        for aspect in TRUST_ASPECTS
        if (body := aspect.read(state_view, node.domain, node.name)) is not None
    }
    concerns, issuer, attestation_old_ms, node.trust.key_storage = trust_evidence(
        state_view, node.domain, node.name, bodies
    )
    evaluator = ConcernEvaluator(state_view, freshness.now_ms)
    concerns |= evaluator.issuer_concerns(issuer)
    if node.trust.key_storage == supply_chain_pb2.KEY_STORAGE_FILES:
        concerns |= evaluator.get_key_file_concerns(node.domain)
    concerns |= evaluator.software_concerns(node.domain, list_installed_components(node.actual_state))
    key = Key(node.domain, node.name, ACTUAL_STATE)
    report = find_latest_report(state_view, node.domain, node.name)
    report_ms = get_effective_ms(state_view, key, report) if report else 0
    known_until_ms = get_reported_until_ms(node, report_ms, freshness)
    expire_ms = node.trust.runtime_attestation.expire_time.ToMilliseconds()
    node.trust.MergeFrom(
        build_trust_message(evaluator.add_age_concerns(concerns, attestation_old_ms, expire_ms, known_until_ms))
    )
