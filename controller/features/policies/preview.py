"""What a node's templates would be filled from, if some declarations were written. Nothing is written."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, NamedTuple

from controller.fleet.assignment.resolution import resolved_release
from controller.fleet.desired.effective import (
    EffectiveState,
    PolicyAtRevision,
    effective_state,
    policies_on_path,
    sort_by_precedence,
)
from controller.fleet.supply.admission_policy import AdmissionPolicy
from controller.fleet.supply.config_files import get_node_labels
from federation.events.aspects import ACTUAL_STATE, DESIRED_STATE, NODE_SPEC
from federation.events.identifiers import Key
from federation.state.state import FederationState
from souverix.v1 import node_pb2, policy_pb2, supply_chain_pb2


class _Unwritten(NamedTuple):
    value: Any

    def body(self) -> Any:
        return self.value


class _AssumedFacts:
    """The committed facts, with other values for some keys (`Facts`)."""

    def __init__(self, state: FederationState) -> None:
        self.state = state
        self.values: dict[Key, Any] = {}

    def siblings(self, key: Key) -> Any:
        return (self.winner(key),) if key in self.values else self.state.siblings(key)

    def winner(self, key: Key) -> Any:
        return _Unwritten(self.values[key]) if key in self.values else self.state.winner(key)


def with_policy(
    state: FederationState, policies: Sequence[PolicyAtRevision], written: PolicyAtRevision
) -> list[PolicyAtRevision]:
    """Adds a policy to those of one path, or replaces its namesake. Keeps the order of `policies_on_path`."""
    others = (each for each in policies if each.name != written.name)
    return sort_by_precedence(
        sorted([*others, written], key=lambda each: len(state.authority.path_of(each.domain) or ()))
    )


def preview(
    state: FederationState,
    domain: str,
    request: policy_pb2.PreviewNodeRequest,
    policies: Sequence[PolicyAtRevision],
) -> tuple[EffectiveState, policy_pb2.PreviewNodeResponse]:
    """Returns the effective state of a node in a domain, and the reply. `policies` are those assumed on its path."""
    facts, subject = _AssumedFacts(state), request.name
    if request.HasField("spec"):
        facts.values[Key(domain, subject, NODE_SPEC)] = request.spec
    if request.HasField("desired_state"):
        facts.values[Key(domain, subject, DESIRED_STATE)] = request.desired_state
    along = policies_on_path(state, domain)
    for policy in policies:
        along = with_policy(state, along, policy)
    supply_policy = AdmissionPolicy(facts, 0)
    effective = effective_state(facts, domain, subject, along, supply_policy)
    reply = policy_pb2.PreviewNodeResponse(
        labels=get_node_labels(NODE_SPEC.read(facts, domain, subject))
    )
    actual = ACTUAL_STATE.read(state, domain, subject) or node_pb2.ActualState()
    running = {each.name: each.version for each in actual.components}
    for name, part in sorted(effective.desired.components.items()):
        if not (part.target_version or part.HasField("configuration")):
            continue
        component = reply.components.add(component=name, configuration=part.configuration)
        component.version = part.target_version or running.get(name, "")
        release = component.version and resolved_release(
            supply_policy, domain, subject, name, component.version
        )
        if release and release.content:
            component.has_release = True
            if (
                release.spec.has_templates
                or release.spec.kind == supply_chain_pb2.ARTIFACT_KIND_FILES
            ):
                component.payload_digest = release.content.digest
    return effective, reply
