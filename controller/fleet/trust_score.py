"""The trust score of a node (decision 156). Each doubt sets a limit, and the score is the lowest of them.

A set of doubts is a number with one bit for each. `TrustEvidence` has those that follow from the node's own facts, and
is kept in its row. Those that depend on the time, on releases or on authorities are found when somebody reads.
"""

from __future__ import annotations

import enum
import functools
from typing import Any, Final, NamedTuple

from controller.fleet.attestation.bindings import binding_if_active
from controller.fleet.attestation.record import recorded_integrity
from controller.fleet.attestation.states import Integrity
from controller.fleet.enrollment.hardware import current_tpm_evidence, expects_tpms
from controller.fleet.enrollment.trust_chain import latest_bound_quote
from controller.fleet.facts import Bodies, Facts, effective_ms
from controller.fleet.lifecycle.stages import ISOLATED, get_lifecycle_stage
from controller.fleet.revocation.nodes import (
    is_issuer_revoked,
    is_node_revoked,
    node_certificate_issuer,
)
from controller.fleet.supply.admission_policy import AdmissionPolicy
from controller.fleet.supply.hardware import check_hardware, has_serial_vanished
from controller.fleet.supply.installed import Installed, installed_on, verdict_on
from controller.fleet.twin.connectivity import reported_until_ms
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

#: After a day, the certificate of a node has expired, and anything may have happened to it.
UNHEARD_AFTER_MS: Final = 86_400_000

#: Share of its validity after which a verification is old. A healthy node's is recorded again after half of it.
OLD_SHARE: Final = 0.75

#: Stands for no score. It sorts before all scores.
NO_SCORE: Final = -1.0


class Doubt(enum.Enum):
    """What speaks against a node, the worst first: the highest score that it leaves, and a text for people."""

    ATTESTATION_FAILED = 0.0, "its measurements are not as expected"
    CERTIFICATE_REVOKED = 0.0, "the last certificate that it presented is revoked"
    AUTHORITY_REVOKED = 0.0, "an authority behind its certificate is revoked or withdrawn"
    ISOLATED = 0.0, "it is quarantined, decommissioned in an emergency, or retired"
    AGENT_REFUSED = 0.25, "a second agent, a wrong key or a changed backlog was refused in its name"
    HARDWARE_MISMATCH = 0.25, "it reports other hardware than expected"
    SERIAL_VANISHED = 0.25, "it has reported a serial number, and no longer does"
    SOFTWARE_UNVERIFIED = 0.25, "a component is not a verified release"
    ATTESTATION_INVALID = (
        0.25,
        "its attestation has expired, was not answered, or has no policy to compare with",
    )
    BOOT_LOG_CHANGED = 0.25, "its boot log is not what its TPM has measured"
    UNHEARD = 0.25, "nothing is known of it here for more than a day"
    NOT_ATTESTED = 0.5, "it was never attested"
    NOT_REPORTED = 0.5, "it has never reported what it runs"
    SOFTWARE_UNKNOWN = 0.5, "the content of a component is not measured"
    ATTESTATION_OLD = 0.75, "its attestation is in the last quarter of its validity"
    HARDWARE_UNKNOWN = 0.75, "no serial number that it has reported is known here"
    NOT_CURRENT = 0.75, "it, or its controller, is not connected and in sync now"
    KEYS_IN_FILES = 0.75, "its keys are in files, in a domain that uses TPMs"
    TPM_UNPROVED = 0.75, "no list, manufacturer or person vouches for its TPM"
    BOOT_UNPROVED = 0.9, "its TPM has not proved how it has booted"

    def __init__(self, limit: float, text: str) -> None:
        self.limit, self.text = limit, text
        self.bit = 1 << len(type(self).__members__)


#: The doubts about a node of which nothing is known.
_NOTHING_KNOWN: Final = Doubt.NOT_ATTESTED.bit | Doubt.NOT_REPORTED.bit | Doubt.HARDWARE_UNKNOWN.bit

_OF_HARDWARE: Final = {
    supply_chain_pb2.HARDWARE_STATE_DIFFERENT: Doubt.HARDWARE_MISMATCH.bit,
    supply_chain_pb2.HARDWARE_STATE_UNKNOWN: Doubt.HARDWARE_UNKNOWN.bit,
}
_OF_BOOT_LOG: Final = {
    attestation_pb2.BOOT_LOG_STATE_MATCHES: 0,
    attestation_pb2.BOOT_LOG_STATE_CHANGED: Doubt.BOOT_LOG_CHANGED.bit,
    attestation_pb2.BOOT_LOG_STATE_SHORTENED: Doubt.BOOT_LOG_CHANGED.bit,
}
_OF_SOFTWARE: Final = {
    supply_chain_pb2.COMPONENT_VERDICT_UNVERIFIED: Doubt.SOFTWARE_UNVERIFIED.bit,
    supply_chain_pb2.COMPONENT_VERDICT_UNKNOWN: Doubt.SOFTWARE_UNKNOWN.bit,
}

#: The aspects of a node that `trust_evidence` needs.
TRUST_ASPECTS: Final = (
    *(ATTESTATION, LIFECYCLE, TRUST_CHAIN, RECONNECT_INCIDENT),
    *(NODE_SPEC, INVENTORY, ACTUAL_STATE, TPM_BINDING),
)


class TrustEvidence(NamedTuple):
    """What follows from the facts of a node, the revocations of its certificates, and who vouches for its TPM."""

    doubts: int
    #: From `node_certificate_issuer`.
    issuer: str
    #: When its verification becomes old, in milliseconds since the epoch. 0: it is not verified.
    attestation_old_ms: int
    key_storage: supply_chain_pb2.KeyStorage


def trust_evidence(facts: Facts, domain: str, subject: str, bodies: Bodies) -> TrustEvidence:
    """Returns the evidence about a node. `bodies` has those of `TRUST_ASPECTS` that were written."""
    inventory, incident = bodies.get(INVENTORY), bodies.get(RECONNECT_INCIDENT)
    doubts, old_ms = Doubt.HARDWARE_UNKNOWN.bit, 0
    if inventory is not None:
        spec = bodies.get(NODE_SPEC) or node_pb2.NodeSpec()
        doubts = _OF_HARDWARE.get(check_hardware(spec, inventory).state, 0)
        if has_serial_vanished(spec, inventory):
            doubts = doubts & ~Doubt.HARDWARE_UNKNOWN.bit | Doubt.SERIAL_VANISHED.bit
    if (attested := bodies.get(ATTESTATION)) is None:
        doubts |= Doubt.NOT_ATTESTED.bit
    elif recorded_integrity(attested) is Integrity.VERIFIED:
        begin_ms = attested.last_verified_time.ToMilliseconds()
        old_ms = max(
            1, begin_ms + int(OLD_SHARE * (attested.expire_time.ToMilliseconds() - begin_ms))
        )
    elif recorded_integrity(attested) is Integrity.FAILED:
        doubts |= Doubt.ATTESTATION_FAILED.bit
    else:
        doubts |= Doubt.ATTESTATION_INVALID.bit
    if ACTUAL_STATE not in bodies:
        doubts |= Doubt.NOT_REPORTED.bit
    if get_lifecycle_stage(bodies.get(LIFECYCLE)) in ISOLATED:
        doubts |= Doubt.ISOLATED.bit
    if incident is not None and not incident.HasField("resolve_time"):
        doubts |= Doubt.AGENT_REFUSED.bit
    chain = bodies.get(TRUST_CHAIN)
    issuer = node_certificate_issuer(facts, domain, subject, chain)
    if is_node_revoked(facts, issuer.partition("/")[0] or domain, subject, chain):
        doubts |= Doubt.CERTIFICATE_REVOKED.bit
    key_storage, of_tpm = _key_evidence(facts, domain, subject, bodies)
    return TrustEvidence(doubts | of_tpm, issuer, old_ms, key_storage)


def _key_evidence(
    facts: Facts, domain: str, subject: str, bodies: Bodies
) -> tuple[supply_chain_pb2.KeyStorage, int]:
    """Returns where the keys of a node are, and the doubts about its TPM."""
    binding = binding_if_active(bodies.get(TPM_BINDING))
    if binding is None:
        if TRUST_CHAIN in bodies or ACTUAL_STATE in bodies:
            return supply_chain_pb2.KEY_STORAGE_FILES, 0
        return supply_chain_pb2.KEY_STORAGE_UNSPECIFIED, 0
    doubts = Doubt.BOOT_UNPROVED.bit
    if quote := latest_bound_quote(binding, bodies.get(ATTESTATION)):
        doubts = _OF_BOOT_LOG.get(quote.boot.log_state, doubts)
        if quote.HasField("counter_regression"):
            return supply_chain_pb2.KEY_STORAGE_UNPROVED_TPM, doubts
    if current_tpm_evidence(facts, domain, subject.partition("/")[2], binding):
        return supply_chain_pb2.KEY_STORAGE_HARDWARE, doubts
    return supply_chain_pb2.KEY_STORAGE_UNPROVED_TPM, doubts | Doubt.TPM_UNPROVED.bit


class PresentDoubts:
    """Finds the doubts that a node's own facts do not tell. It caches them, so use one instance for one answer."""

    def __init__(self, facts: Facts, now_ms: int) -> None:
        self._facts, self._now_ms = facts, now_ms
        self._verdict_on = functools.cache(
            functools.partial(verdict_on, AdmissionPolicy(facts, now_ms))
        )
        self._is_revoked = functools.cache(functools.partial(is_issuer_revoked, facts))

    def of_software(self, domain: str, installed: tuple[Installed, ...]) -> int:
        """Returns the doubts about all components of a node."""
        return sum({_OF_SOFTWARE.get(self._verdict_on(domain, each)[0], 0) for each in installed})

    def of_issuer(self, issuer: str) -> int:
        """Returns the doubts about the authorities behind a certificate."""
        return Doubt.AUTHORITY_REVOKED.bit * self._is_revoked(issuer)

    def of_key_files(self, domain: str) -> int:
        """Returns the doubts about a node without a TPM. Rollouts select by the score, so an upgrade must add none."""
        return Doubt.KEYS_IN_FILES.bit * expects_tpms(self._facts, domain)

    def of_age(self, doubts: Any, old_ms: Any, attested_until_ms: Any, known_until_ms: Any) -> Any:
        """Returns `doubts` with those that time brings. Takes the numbers of one node, or arrays for many."""
        now_ms, is_verified = self._now_ms, old_ms > 0
        has_reported = (doubts & Doubt.NOT_REPORTED.bit) == 0
        is_old = is_verified & (old_ms <= now_ms) & (now_ms < attested_until_ms)
        return (
            doubts
            | Doubt.ATTESTATION_OLD.bit * is_old
            | Doubt.ATTESTATION_INVALID.bit * (is_verified & (attested_until_ms <= now_ms))
            | Doubt.NOT_CURRENT.bit * (has_reported & (known_until_ms < now_ms))
            | Doubt.UNHEARD.bit * (has_reported & (known_until_ms < now_ms - UNHEARD_AFTER_MS))
        )


def score_of(doubts: int) -> float:
    """Returns the score from 0 to 1, or `NO_SCORE`."""
    if doubts == _NOTHING_KNOWN:
        return NO_SCORE
    return min((each.limit for each in Doubt if each.bit & doubts), default=1.0)


@functools.lru_cache(maxsize=256)
def trust_with(doubts: int) -> supply_chain_pb2.Trust:
    """Returns a score with its reasons. Nobody may change the message: the nodes of a list share it."""
    trust = supply_chain_pb2.Trust()
    if (score := score_of(doubts)) != NO_SCORE:
        trust.trust_score = score
    for each in Doubt:
        if each.bit & doubts:
            trust.reasons.add(reason=each.name, score_limit=each.limit, message=each.text)
    return trust


def fill_trust(node: node_pb2.Node, facts: Facts, freshness: Freshness) -> None:
    """Fills the score of a composed node, its reasons, and where its keys are."""
    bodies: Any = {
        aspect: body
        for aspect in TRUST_ASPECTS
        if (body := aspect.read(facts, node.domain, node.name)) is not None
    }
    doubts, issuer, old_ms, node.trust.key_storage = trust_evidence(
        facts, node.domain, node.name, bodies
    )
    present = PresentDoubts(facts, freshness.now_ms)
    doubts |= present.of_issuer(issuer)
    if node.trust.key_storage == supply_chain_pb2.KEY_STORAGE_FILES:
        doubts |= present.of_key_files(node.domain)
    doubts |= present.of_software(node.domain, installed_on(node.actual_state))
    key = Key(node.domain, node.name, ACTUAL_STATE)
    report_ms = effective_ms(facts, key, report) if (report := facts.winner(key)) else 0
    known_until_ms = reported_until_ms(node, report_ms, freshness)
    expire_ms = node.trust.runtime_attestation.expire_time.ToMilliseconds()
    node.trust.MergeFrom(trust_with(present.of_age(doubts, old_ms, expire_ms, known_until_ms)))
