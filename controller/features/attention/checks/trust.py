"""Nodes that cannot be trusted: by their identity, their software or their measurements."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from functools import partial

from controller.features.attention.conditions import AttentionKind, Condition
from controller.features.attention.node_check import (
    IN_SERVICE,
    MEASUREMENTS_AND_POLICIES,
    CheckedNode,
    Fleet,
    Mask,
    Members,
    node_check,
)
from controller.fleet.attention.rules import Severity
from controller.fleet.attestation.policy import resolve_attestation_policy
from controller.fleet.attestation.record import format_findings, integrity_at, recorded_integrity
from controller.fleet.attestation.states import Integrity
from controller.fleet.desired.effective import get_declared_versions
from controller.fleet.facts import Facts, effective_ms, subject_domains
from controller.fleet.lifecycle.stages import LifecycleStage
from controller.fleet.supply.admission_policy import AdmissionPolicy
from controller.fleet.supply.hardware import check_hardware
from controller.fleet.supply.installed import list_installed_components, verify_component
from controller.fleet.trust_score import TrustConcern
from controller.fleet.twin.measurements import NodeChange
from controller.readmodel.column_types import NEVER
from federation.events.aspects import (
    ATTESTATION,
    INVENTORY,
    NODE_SPEC,
    PLACEMENT,
    RECONNECT_INCIDENT,
)
from federation.events.identifiers import Key
from souverix.formatting import enum_name
from souverix.v1 import (
    artifact_pb2,
    attention_pb2,
    attestation_pb2,
    reconnect_pb2,
    supply_chain_pb2,
)

NODE_CLAIMED_TWICE = AttentionKind(
    attention_pb2.ATTENTION_KIND_NODE_CLAIMED_TWICE,
    weight=15,
    title="{id} is claimed by two domains",
    group="{count} nodes of {domain} are claimed by two domains",
)


@node_check(candidates=lambda fleet: fleet.column("conflicted"), ignores=MEASUREMENTS_AND_POLICIES)
def check_placement(node: CheckedNode) -> Iterator[Condition]:
    """Finds a node that two domains claim. The problem began with the later claim."""
    if not node.at.home.disputed:
        return
    keys = (
        Key(domain, node.subject, PLACEMENT) for domain in subject_domains(node.facts, node.subject)
    )
    claims_ms = [
        effective_ms(node.facts, key, write)
        for key in keys
        if (write := node.facts.winner(key)) is not None
    ]
    message = (
        "two domains claim it: controllers that were cut off from each other have both moved it"
    )
    since_ms = max(claims_ms, default=0)
    yield node.condition(NODE_CLAIMED_TWICE, since_ms, message, severity=Severity.HIGH)


NODE_AGENT_REJECTED = AttentionKind(
    attention_pb2.ATTENTION_KIND_NODE_AGENT_REJECTED,
    weight=15,
    title="An agent was refused as {id}",
    group="{count} nodes of {domain} have had an agent refused",
)


@node_check(candidates=lambda fleet: fleet.column("incident"), ignores=MEASUREMENTS_AND_POLICIES)
def check_incident(node: CheckedNode) -> Iterator[Condition]:
    """Finds an unresolved incident with an agent that claimed to be this node's."""
    incident, since_ms = node.dated_value(RECONNECT_INCIDENT, "time")
    if since_ms and not incident.HasField("resolve_time"):
        kind = enum_name(reconnect_pb2.IncidentKind.DESCRIPTOR, incident.kind)
        message = f"an agent that claimed to be this node was refused: {kind}, {incident.evidence}"
        yield node.condition(NODE_AGENT_REJECTED, since_ms, message, severity=Severity.HIGH)


HARDWARE_MISMATCH = AttentionKind(
    attention_pb2.ATTENTION_KIND_HARDWARE_MISMATCH,
    weight=12,
    title="{id} reports other hardware than expected",
    group="{count} nodes of {domain} report other hardware than expected",
    dated=False,
)


@node_check(
    stages=set(LifecycleStage) - {LifecycleStage.RETIRED},
    candidates=lambda fleet: (fleet.column("doubts") & TrustConcern.HARDWARE_MISMATCH.bit) > 0,
    ignores=MEASUREMENTS_AND_POLICIES,
)
def check_reported_hardware(node: CheckedNode) -> Iterator[Condition]:
    """Finds other hardware. The item names no value, because it can leave a domain that keeps its observations."""
    spec, inventory = node.value(NODE_SPEC), node.value(INVENTORY)
    if spec and inventory and (differences := check_hardware(spec, inventory).differences):
        fields = " and ".join(each.field for each in differences)
        message = f"its hardware has another {fields} than expected"
        step = f"describe node {node.id}"
        yield node.condition(HARDWARE_MISMATCH, node.now_ms, message, step, Severity.HIGH)


SUPPLY_CHAIN_VIOLATION = AttentionKind(
    attention_pb2.ATTENTION_KIND_SUPPLY_CHAIN_VIOLATION,
    weight=12,
    title="{id} runs, or is to run, unverified software",
    group="{count} nodes of {domain} run, or are to run, unverified software",
    dated=False,
)


def _under_supply_policy(fleet: Fleet) -> Mask:
    mode_in = AdmissionPolicy(fleet.facts, fleet.now_ms).mode
    return fleet.where("domain", lambda domain: mode_in(domain) > artifact_pb2.ENFORCEMENT_MODE_OFF)


@node_check(stages=IN_SERVICE, candidates=_under_supply_policy, ignores=NodeChange.MEASUREMENTS)
def check_supply_chain(node: CheckedNode) -> Iterator[Condition]:
    """Finds software that is not verified. What runs is more severe than what is only declared."""
    supply_policy, domain = node.supply_policy, node.domain
    if supply_policy.mode(domain) <= artifact_pb2.ENFORCEMENT_MODE_OFF:
        return
    effective = node.analyzer.assignments(domain).of(node.subject).desired
    held_back = (
        (version, governed_field.component)
        for (_, governed_field), version in effective.held_back.items()
    )
    declared = (
        (version, governed_field.component)
        for governed_field, version in get_declared_versions(effective.desired).items()
    )

    def first_unverified(versions: Iterable[tuple[str, str]]) -> str:
        """Describes the first version that no verified artifact covers. Each comes with its component."""
        coverages = (
            supply_policy.coverage(domain, version, component)
            for version, component in versions
            if version
        )
        return next((each.message for each in coverages if not each.is_verified), "")

    verdicts = (
        (each.component, *verify_component(supply_policy, domain, each))
        for each in list_installed_components(node.report)
    )
    running = next(
        (
            f"{component}: {reason}"
            for component, verdict, reason in verdicts
            if verdict == supply_chain_pb2.COMPONENT_VERDICT_UNVERIFIED
        ),
        "",
    )
    desired = first_unverified([*sorted(held_back), *declared])
    parts = [f"runs: {running}"] * bool(running) + [f"is to run: {desired}"] * bool(desired)
    if parts:
        message, severity = (
            f"what it {'; '.join(parts)}",
            Severity.HIGH if running else Severity.MEDIUM,
        )
        yield node.condition(
            SUPPLY_CHAIN_VIOLATION, node.now_ms, message, "get artifacts", severity
        )


ATTESTATION_FAILED = AttentionKind(
    attention_pb2.ATTENTION_KIND_ATTESTATION_FAILED,
    weight=15,
    title="{id} has failed its attestation",
    group="{count} nodes of {domain} have unexpected measurements",
)
ATTESTATION_MISSING = AttentionKind(
    attention_pb2.ATTENTION_KIND_ATTESTATION_MISSING,
    weight=8,
    title="{id} must attest, and is not verified",
    group="{count} nodes of {domain} must attest, and are not verified",
)


def _attestation_matters(facts: Facts, domain: str) -> bool:
    expected = resolve_attestation_policy(facts, domain)
    return (
        expected.has_expectations
        and expected.on_failure >= attestation_pb2.FAILURE_ACTION_ATTENTION
    )


def _attesting(fleet: Fleet) -> Mask:
    has_attested = fleet.column("integrity") > 0
    if not has_attested.any():
        return has_attested
    return has_attested & fleet.where("domain", partial(_attestation_matters, fleet.facts))


def _unverified_members(fleet: Fleet) -> Iterator[Members]:
    """All verifications of a zone expire while it is cut off. Other problems are left to the check."""
    is_verified, until_ms = (
        fleet.any_of("integrity", Integrity.VERIFIED),
        fleet.column("attested_until_ms"),
    )
    has_expired = fleet.has_lasted(is_verified, until_ms, 0)
    yield Members(ATTESTATION_MISSING, has_expired & fleet.in_stages(IN_SERVICE), until_ms)
    yield Members(ATTESTATION_FAILED, ~is_verified, NEVER)


@node_check(
    stages=set(LifecycleStage) - {LifecycleStage.RETIRED},
    candidates=_attesting,
    members=_unverified_members,
    ignores=NodeChange.MEASUREMENTS,
)
def check_attestation(node: CheckedNode) -> Iterator[Condition]:
    """Failures count during maintenance, too, because somebody who works on a node may have changed it."""
    recorded = node.value(ATTESTATION)
    if recorded is None or not _attestation_matters(node.facts, node.domain):
        return
    state = integrity_at(recorded, node.now_ms)
    since = (
        recorded.transition_time if state is recorded_integrity(recorded) else recorded.expire_time
    )
    since_ms = since.ToMilliseconds()
    if state is Integrity.FAILED:
        message = f"its attestation has failed: {format_findings(recorded)}"
        step = f"describe attestation {node.id}"
        yield node.condition(ATTESTATION_FAILED, since_ms, message, step, Severity.HIGH)
    elif state is not Integrity.VERIFIED and node.stage in IN_SERVICE:
        message = f"it must attest, and is not verified: {state.name}"
        step = f"create attestation {node.id} --wait"
        yield node.condition(ATTESTATION_MISSING, since_ms, message, step)
