"""Computes the input values for a node's templates under hypothetical edits, without writing anything."""

from collections.abc import Iterable, Sequence

from controller.fleet.assignment.resolution import resolve_node_release
from controller.fleet.assumed_state import AssumedState
from controller.fleet.desired.effective import (
    EffectiveState,
    PolicyAtRevision,
    effective_state,
    get_policies_on_path,
    sort_by_precedence,
)
from controller.fleet.supply.config_files import get_node_labels
from controller.fleet.supply.policy_evaluator import SupplyPolicyEvaluator
from controller.fleet.supply.releases import NodeRelease
from federation.events.aspects import ACTUAL_STATE, DESIRED_STATE, NODE_SPEC
from federation.events.identifiers import Key
from federation.state.state import FederationState
from souverix.v1 import node_pb2, policy_pb2, supply_chain_pb2


def order_policies(state: FederationState, policies: Iterable[PolicyAtRevision]) -> list[PolicyAtRevision]:
    """Returns the policies of one path in the order that `get_policies_on_path` uses."""
    return sort_by_precedence(sorted(policies, key=lambda policy: len(state.authority.get_path(policy.domain) or ())))


def build_node_preview(
    state: FederationState, domain: str, request: policy_pb2.PreviewNodeRequest, policies: Sequence[PolicyAtRevision]
) -> tuple[EffectiveState, policy_pb2.PreviewNodeResponse]:
    """Returns a node's effective state under hypothetical edits, and the preview response.

    Args:
        state: The committed state.
        domain: The node's domain.
        request: Identifies the node, and optionally replaces its spec and its override.
        policies: Hypothetical policies in the node's domain or its ancestors.
    """
    state_view, subject = AssumedState(state), request.name
    if request.HasField("spec"):
        state_view.assume(Key(domain, subject, NODE_SPEC), request.spec)
    if request.HasField("desired_state"):
        state_view.assume(Key(domain, subject, DESIRED_STATE), request.desired_state)
    by_name = {policy.name: policy for policy in (*get_policies_on_path(state, domain), *policies)}
    path_policies = order_policies(state, by_name.values())
    supply_policy = SupplyPolicyEvaluator(state_view, 0)
    effective = effective_state(state_view, domain, subject, path_policies)
    reply = policy_pb2.PreviewNodeResponse(
        labels=get_node_labels(domain, subject, NODE_SPEC.read(state_view, domain, subject))
    )
    actual = ACTUAL_STATE.read(state, domain, subject) or node_pb2.ActualState()
    running_versions = {installed.name: installed.version for installed in actual.components}
    for name, component_spec in sorted(effective.desired.components.items()):
        if not (component_spec.target_version or component_spec.HasField("configuration")):
            continue
        component = reply.components.add(component=name, configuration=component_spec.configuration)
        component.version = component_spec.target_version or running_versions.get(name, "")
        release = component.version and resolve_node_release(supply_policy, domain, subject, name, component.version)
        if release and release.content:
            component.has_release = True
            component.payload_digest = get_template_payload(release)
    return effective, reply


def get_template_payload(release: NodeRelease) -> str:
    """Returns the digest of a release's payload if it can contain a manifest, or else an empty string."""
    is_archive = release.spec.has_templates or release.spec.kind == supply_chain_pb2.ARTIFACT_KIND_FILES
    return release.content.digest if release.content and is_archive else ""
