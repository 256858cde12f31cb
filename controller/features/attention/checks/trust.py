"""Detects nodes whose identity, hardware, software or boot measurements cannot be trusted."""

from collections.abc import Iterable, Iterator
from functools import partial

import numpy as np

from controller.features.attention.conditions import AttentionKind, Condition
from controller.features.attention.node_check import (
    IN_SERVICE,
    MEASUREMENTS_AND_POLICIES,
    CheckedNode,
    GroupMembers,
    Mask,
    NodeBatch,
    node_check,
)
from controller.fleet.attention.rules import Severity
from controller.fleet.attestation.policy import resolve_attestation_policy
from controller.fleet.attestation.record import evaluate_integrity, format_findings, get_recorded_integrity
from controller.fleet.attestation.states import Integrity
from controller.fleet.desired.effective import get_declared_versions
from controller.fleet.lifecycle.stages import LifecycleStage
from controller.fleet.state_view import StateView, get_effective_ms, get_subject_domains
from controller.fleet.supply.hardware import check_hardware
from controller.fleet.supply.installed import InstalledComponent, list_installed_components, verify_component
from controller.fleet.supply.policy_evaluator import SupplyPolicyEvaluator
from controller.fleet.trust_score import TrustConcern
from controller.fleet.twin.component_views import PRIMARY_COMPONENT
from controller.fleet.twin.measurements import NodeChange
from controller.readmodel.column_types import NEVER
from federation.events.aspects import ATTESTATION, INVENTORY, NODE_SPEC, PLACEMENT, RECONNECT_INCIDENT
from federation.events.identifiers import Key
from souverix.formatting import enum_name
from souverix.v1 import artifact_pb2, attention_pb2, attestation_pb2, reconnect_pb2, supply_chain_pb2

NODE_CLAIMED_TWICE = AttentionKind(
    attention_pb2.ATTENTION_KIND_NODE_CLAIMED_TWICE,
    weight=15,
    title="{id} is claimed by two domains",
    group_title="{count} nodes in {domain} are claimed by two domains",
)


@node_check(candidates=lambda fleet: fleet.column("conflicted"), ignores=MEASUREMENTS_AND_POLICIES)
def check_placement(node: CheckedNode) -> Iterator[Condition]:
    """Checks whether two domains claim a node. The item's start time is the time of the later claim."""
    if not node.located_node.placement.disputed:
        return
    keys = (Key(domain, node.subject, PLACEMENT) for domain in get_subject_domains(node.state_view, node.subject))
    claims_ms = [
        get_effective_ms(node.state_view, key, write)
        for key in keys
        if (write := node.state_view.winner(key)) is not None
    ]
    message = "claimed by two domains: two controllers moved the node while they were disconnected from each other"
    since_ms = max(claims_ms, default=0)
    yield node.condition(NODE_CLAIMED_TWICE, since_ms, message, severity=Severity.HIGH)


NODE_AGENT_REJECTED = AttentionKind(
    attention_pb2.ATTENTION_KIND_NODE_AGENT_REJECTED,
    weight=15,
    title="An agent claiming to be {id} was rejected",
    group_title="{count} nodes in {domain} had an agent rejected",
)


@node_check(candidates=lambda fleet: fleet.column("incident"), ignores=MEASUREMENTS_AND_POLICIES)
def check_incident(node: CheckedNode) -> Iterator[Condition]:
    """Checks for an unresolved incident in which an agent using this node's identity was rejected."""
    incident, since_ms = node.value_with_time(RECONNECT_INCIDENT, "time")
    if since_ms and not incident.HasField("resolve_time"):
        kind = enum_name(reconnect_pb2.IncidentKind.DESCRIPTOR, incident.kind)
        message = f"an agent claiming to be this node was rejected: {kind}, {incident.evidence}"
        yield node.condition(NODE_AGENT_REJECTED, since_ms, message, severity=Severity.HIGH)


HARDWARE_MISMATCH = AttentionKind(
    attention_pb2.ATTENTION_KIND_HARDWARE_MISMATCH,
    weight=12,
    title="{id} reports unexpected hardware",
    group_title="{count} nodes in {domain} report unexpected hardware",
    has_start_time=False,
)


@node_check(
    stages=set(LifecycleStage) - {LifecycleStage.RETIRED},
    candidates=lambda fleet: (fleet.column("doubts") & TrustConcern.HARDWARE_MISMATCH.bit) > 0,
    ignores=MEASUREMENTS_AND_POLICIES,
)
def check_reported_hardware(node: CheckedNode) -> Iterator[Condition]:
    """Checks whether a node's reported hardware differs from its spec.

    The message lists only field names, because the item may be sent outside a domain whose observations are restricted.
    """
    spec, inventory = node.value(NODE_SPEC), node.value(INVENTORY)
    if spec and inventory and (differences := check_hardware(spec, inventory).differences):
        fields = " and ".join(difference.field for difference in differences)
        message = f"the hardware has an unexpected {fields}"
        next_step = f"describe node {node.id}"
        yield node.condition(HARDWARE_MISMATCH, node.now_ms, message, next_step, Severity.HIGH)


SUPPLY_CHAIN_VIOLATION = AttentionKind(
    attention_pb2.ATTENTION_KIND_SUPPLY_CHAIN_VIOLATION,
    weight=12,
    title="{id} is running or has been assigned unverified software",
    group_title="{count} nodes in {domain} are running or have been assigned unverified software",
    has_start_time=False,
)


def _has_supply_policy(fleet: NodeBatch) -> Mask:
    enforcement_mode = SupplyPolicyEvaluator(fleet.state_view, fleet.now_ms).mode
    return fleet.where(lambda domain: enforcement_mode(domain) > artifact_pb2.ENFORCEMENT_MODE_OFF, "domain")


def _describe_running_violation(
    supply_policy: SupplyPolicyEvaluator, domain: str, components: Iterable[InstalledComponent]
) -> str:
    """Describes the first unverified component, or returns an empty string."""
    for installed in components:
        verdict, reason = verify_component(supply_policy, domain, installed)
        if verdict == supply_chain_pb2.COMPONENT_VERDICT_UNVERIFIED:
            return f"{installed.component}: {reason}"
    return ""


def _describe_desired_violation(
    supply_policy: SupplyPolicyEvaluator, domain: str, versions: Iterable[tuple[str, str]]
) -> str:
    """Describes the first (component, version) pair without a verified artifact, or returns an empty string."""
    coverages = (
        supply_policy.coverage(domain, version, component)
        for component, version in versions
        if component != PRIMARY_COMPONENT
    )
    return next((coverage.message for coverage in coverages if not coverage.is_verified), "")


def _violating_members(fleet: NodeBatch) -> Iterator[GroupMembers]:
    """Vectorized equivalent of `check_supply_chain`."""
    policy = SupplyPolicyEvaluator(fleet.state_view, fleet.now_ms)
    is_running = fleet.where(partial(_describe_running_violation, policy), "domain", "installed")
    is_desired = fleet.where(partial(_describe_desired_violation, policy), "domain", "target_versions")
    severity = np.where(is_running, Severity.HIGH, Severity.MEDIUM)
    yield GroupMembers(SUPPLY_CHAIN_VIOLATION, is_running | is_desired, fleet.now_ms, severity)


@node_check(
    stages=IN_SERVICE, candidates=_has_supply_policy, members=_violating_members, ignores=NodeChange.MEASUREMENTS
)
def check_supply_chain(node: CheckedNode) -> Iterator[Condition]:
    """Reports unverified software. The severity is higher if the software is already running."""
    supply_policy, domain = node.supply_policy, node.domain
    if supply_policy.mode(domain) <= artifact_pb2.ENFORCEMENT_MODE_OFF:
        return
    effective_state = node.analyzer.assignments(domain).read_node(node.subject).desired
    declared_versions = (
        (governed_field.component, version)
        for governed_field, version in get_declared_versions(effective_state.desired).items()
    )
    running_violation = _describe_running_violation(supply_policy, domain, list_installed_components(node.report))
    desired_violation = _describe_desired_violation(supply_policy, domain, declared_versions)
    parts = [f"running software: {running_violation}"] * bool(running_violation) + [
        f"desired software: {desired_violation}"
    ] * bool(desired_violation)
    if parts:
        message, severity = "; ".join(parts), Severity.HIGH if running_violation else Severity.MEDIUM
        yield node.condition(SUPPLY_CHAIN_VIOLATION, node.now_ms, message, "get artifacts", severity)


ATTESTATION_FAILED = AttentionKind(
    attention_pb2.ATTENTION_KIND_ATTESTATION_FAILED,
    weight=15,
    title="{id} failed attestation",
    group_title="{count} nodes in {domain} failed attestation",
)
ATTESTATION_MISSING = AttentionKind(
    attention_pb2.ATTENTION_KIND_ATTESTATION_MISSING,
    weight=8,
    title="{id} has no valid attestation",
    group_title="{count} nodes in {domain} have no valid attestation",
    starts_at_deadline=True,
)


def _should_report_attestation(state_view: StateView, domain: str) -> bool:
    policy = resolve_attestation_policy(state_view, domain)
    return policy.has_expectations and policy.on_failure >= attestation_pb2.FAILURE_ACTION_ATTENTION


def _attestation_candidates(fleet: NodeBatch) -> Mask:
    """Selects the nodes that have an attestation result and whose policy requires failures to be reported."""
    has_attested = fleet.column("integrity") > 0
    if not has_attested.any():
        return has_attested
    return has_attested & fleet.where(partial(_should_report_attestation, fleet.state_view), "domain")


def _unverified_members(fleet: NodeBatch) -> Iterator[GroupMembers]:
    """Finds expired attestations in bulk, because all of a zone's attestations expire during a long partition.

    Nodes with other attestation problems are deferred to `check_attestation`.
    """
    is_verified, until_ms = fleet.any_of("integrity", Integrity.VERIFIED), fleet.column("attested_until_ms")
    has_expired = fleet.has_lasted(is_verified, until_ms, 0)
    yield GroupMembers(ATTESTATION_MISSING, has_expired & fleet.in_stages(IN_SERVICE), until_ms)
    yield GroupMembers(ATTESTATION_FAILED, ~is_verified, NEVER)


@node_check(
    stages=set(LifecycleStage) - {LifecycleStage.RETIRED},
    candidates=_attestation_candidates,
    members=_unverified_members,
    ignores=NodeChange.MEASUREMENTS,
)
def check_attestation(node: CheckedNode) -> Iterator[Condition]:
    """Reports a failed or missing attestation.

    Failures are reported during maintenance too, because the node may have been tampered with while it was serviced.
    """
    attestation = node.value(ATTESTATION)
    if attestation is None or not _should_report_attestation(node.state_view, node.domain):
        return
    state = evaluate_integrity(attestation, node.now_ms)
    since_time = (
        attestation.transition_time if state is get_recorded_integrity(attestation) else attestation.expire_time
    )
    since_ms = since_time.ToMilliseconds()
    if state is Integrity.FAILED:
        message = f"failed attestation: {format_findings(attestation)}"
        next_step = f"describe attestation {node.id}"
        yield node.condition(ATTESTATION_FAILED, since_ms, message, next_step, Severity.HIGH)
    elif state is not Integrity.VERIFIED and node.stage in IN_SERVICE:
        message = f"attestation is required, but the node's integrity status is {state.name}"
        next_step = f"create attestation {node.id} --wait"
        yield node.condition(ATTESTATION_MISSING, since_ms, message, next_step)
