"""Nodes that cannot be trusted: by their identity, their software or their measurements."""

from __future__ import annotations

from collections.abc import Iterable, Iterator

from controller.features.attention.conditions import AttentionKind, Condition
from controller.features.attention.node_check import IN_SERVICE, CheckedNode, node_check
from controller.fleet.attention.rules import Severity
from controller.fleet.attestation.policy import expected_in
from controller.fleet.attestation.record import format_findings, state_at, state_in
from controller.fleet.attestation.states import Integrity
from controller.fleet.facts import domains_of, effective_ms
from controller.fleet.lifecycle.stages import Stage
from controller.fleet.twin.effective import component_type_of, effective_state, versions_in
from federation.events.aspects import ATTESTATION, PLACEMENT, RETURN_INCIDENT
from federation.events.identifiers import Key
from souverix.formatting import enum_name
from souverix.v1 import artifact_pb2, attention_pb2, attestation_pb2, reconnect_pb2

NODE_CLAIMED_TWICE = AttentionKind(
    attention_pb2.ATTENTION_KIND_NODE_CLAIMED_TWICE,
    weight=15,
    group="{count} nodes of {domain} are claimed by two domains",
)


@node_check(candidates=lambda fleet: fleet.column("conflicted"))
def check_placement(node: CheckedNode) -> Iterator[Condition]:
    """Finds a node that two domains claim. The problem began with the later claim."""
    if not node.at.home.disputed:
        return
    keys = (Key(domain, node.subject, PLACEMENT) for domain in domains_of(node.facts, node.subject))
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


NODE_AGENT_REFUSED = AttentionKind(
    attention_pb2.ATTENTION_KIND_NODE_AGENT_REFUSED,
    weight=15,
    group="{count} nodes of {domain} have had an agent refused",
)


@node_check(candidates=lambda fleet: fleet.column("incident"))
def check_incident(node: CheckedNode) -> Iterator[Condition]:
    """Finds an unresolved incident with an agent that claimed to be this node's."""
    incident, since_ms = node.dated_value(RETURN_INCIDENT, "time")
    if since_ms and not incident.HasField("resolve_time"):
        kind = enum_name(reconnect_pb2.IncidentKind.DESCRIPTOR, incident.kind)
        message = f"an agent that claimed to be this node was refused: {kind}, {incident.evidence}"
        yield node.condition(NODE_AGENT_REFUSED, since_ms, message, severity=Severity.HIGH)


SUPPLY_CHAIN_VIOLATION = AttentionKind(
    attention_pb2.ATTENTION_KIND_SUPPLY_CHAIN_VIOLATION,
    weight=12,
    group="{count} nodes of {domain} run, or are to run, unverified software",
    dated=False,
)


@node_check(stages=IN_SERVICE, candidates=None)
def check_supply_chain(node: CheckedNode) -> Iterator[Condition]:
    """Finds versions without a verified artifact. One that runs is more severe than one that is only declared."""
    supply_policy, domain = node.supply_policy, node.domain
    if supply_policy.mode(domain) <= artifact_pb2.ENFORCEMENT_MODE_OFF:
        return
    own_component = component_type_of(node.facts, domain, node.subject)
    policies = node.analyzer.policies_along(domain)
    effective = effective_state(node.facts, domain, node.subject, policies, supply_policy)
    held_back = (
        (version, governed_field.component)
        for (_, governed_field), version in effective.held_back.items()
    )
    declared = (
        (version, governed_field.component)
        for governed_field, version in versions_in(effective.desired).items()
    )

    def first_unverified(versions: Iterable[tuple[str, str]]) -> str:
        """Describes the first version that no verified artifact covers. Each comes with its component."""
        coverages = (
            supply_policy.coverage(domain, version, component or own_component)
            for version, component in versions
            if version
        )
        return next((each.message for each in coverages if not each.is_verified), "")

    running = first_unverified([(node.report.reported_version, "")])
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
    group="{count} nodes of {domain} have unexpected measurements",
)
ATTESTATION_MISSING = AttentionKind(
    attention_pb2.ATTENTION_KIND_ATTESTATION_MISSING,
    weight=8,
    group="{count} nodes of {domain} must attest, and are not verified",
)


@node_check(
    stages=set(Stage) - {Stage.RETIRED},
    candidates=lambda fleet: fleet.any_of(
        "integrity", Integrity.FAILED, Integrity.EXPIRED, Integrity.UNKNOWN
    ),
)
def check_attestation(node: CheckedNode) -> Iterator[Condition]:
    """Failures count during maintenance, too, because somebody who works on a node may have changed it."""
    recorded = node.value(ATTESTATION)
    if recorded is None:
        return
    expected = expected_in(node.facts, node.domain)
    if (
        not expected.has_expectations
        or expected.on_failure < attestation_pb2.FAILURE_ACTION_ATTENTION
    ):
        return
    state = state_at(recorded, node.now_ms)
    since = recorded.transition_time if state is state_in(recorded) else recorded.expire_time
    since_ms = since.ToMilliseconds()
    if state is Integrity.FAILED:
        message = f"its measurements contradict what is expected: {format_findings(recorded)}"
        step = f"describe attestation {node.id}"
        yield node.condition(ATTESTATION_FAILED, since_ms, message, step, Severity.HIGH)
    elif state is not Integrity.VERIFIED and node.stage in IN_SERVICE:
        message = f"it must attest, and is not verified: {state.name}"
        step = f"create attestation {node.id} --wait"
        yield node.condition(ATTESTATION_MISSING, since_ms, message, step)
