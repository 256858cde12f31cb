"""Previews the effects of a move: changes in inherited resources, and data that is not copied."""

from collections import defaultdict
from collections.abc import Iterable, Iterator
from typing import NamedTuple

from controller.features.moves.blockers import MAX_LISTED_IDS, is_placed_in
from controller.fleet.desired.effective import (
    PolicyAtRevision,
    effective_state,
    get_policies_on_path,
    list_declared_fields,
)
from controller.fleet.enrollment import tokens
from controller.fleet.state_view import StateView, exists, summarize_names
from federation.events.aspects import ATTESTATION_POLICY, DOMAIN_SPEC, JOIN_TOKEN, SUPPLY_POLICY
from federation.state.state import FederationState
from souverix.formatting import format_count
from souverix.internal.v1.moves_pb2 import DomainMove
from souverix.v1 import enrollment_pb2

#: Display names of the resource collections that subdomains inherit.
_INHERITED_COLLECTIONS = {
    "policies": "policies",
    "bindings": "role bindings",
    "artifacts": "artifacts",
    "vex-documents": "VEX documents",
    "exemptions": "exemptions",
    "tpm-manufacturers": "TPM manufacturers",
}

#: The domain spec fields that subdomains inherit.
_INHERITED_SPEC_FIELDS = (
    "drift_correction", "quarantine", "constraints", "freezes", "requires_approval", "restricted_data", "child_limits",
    "requires_hardware_keys", "observe_only", "redundancy_groups",
)  # fmt: skip


class NodeChange(NamedTuple):
    """A field of a node's desired state that the move changes, because different policies will apply."""

    node: str
    field: str
    #: The change as "old -> new" for string fields. Empty for other fields, such as configuration documents.
    values: str


class NodeChangePreview:
    """Compares the desired state of nodes under the old and the new parent."""

    def __init__(self, state: FederationState, move: DomainMove) -> None:
        self._source = move.source
        self._old_policies = get_policies_on_path(state, move.source)
        source_policies = [policy for policy in self._old_policies if policy.domain == move.source]
        self._new_policies: list[PolicyAtRevision] = [*get_policies_on_path(state, move.parent), *source_policies]

    def find_changes(self, state_view: StateView, subjects: list[str]) -> Iterator[NodeChange]:
        """Yields the desired state fields that would change for the nodes in `subjects`."""
        for subject in subjects:
            if not is_placed_in(state_view, self._source, subject):
                continue
            old_state, new_state = (
                effective_state(state_view, self._source, subject, policies).desired
                for policies in (self._old_policies, self._new_policies)
            )
            for field in dict.fromkeys((*list_declared_fields(old_state), *list_declared_fields(new_state))):
                old_value, new_value = (
                    getattr(field.containing_message(desired), field.name) for desired in (old_state, new_state)
                )
                if old_value != new_value:
                    values = f"{old_value or 'none'} -> {new_value or 'none'}" if isinstance(old_value, str) else ""
                    yield NodeChange(subject.partition("/")[2], str(field), values)


def describe_effects(
    state: FederationState, move: DomainMove, changes: Iterable[NodeChange], now_ms: int
) -> Iterator[str]:
    """Yields a message for each effect that a move would have.

    Args:
        state: The replicated state.
        move: The move, which has not been started yet.
        changes: The desired state changes of the source's nodes.
        now_ms: The current time in milliseconds since the epoch, used to ignore expired join tokens.
    """
    nodes: defaultdict[str, list[str]] = defaultdict(list)
    for node, field, values in changes:
        nodes[f"{field} changes ({values})" if values else f"{field} changes"].append(node)
    for change, ids in sorted(nodes.items()):
        yield f"{change} for {format_count(len(ids), 'node')}: {summarize_names(sorted(ids), MAX_LISTED_IDS)}"
    if not nodes:
        yield "the new parent's policies do not change the desired state of any node"
    table = state.authority
    old_path, new_path = (table.get_path(move.source) or ())[:-1], table.get_path(move.parent) or ()
    for path, other_path, prefix in (
        (old_path, new_path, "no longer inherited"),
        (new_path, old_path, "newly inherited"),
    ):
        for domain in (ancestor for ancestor in path if ancestor not in other_path):
            if resources := "; ".join(_describe_inherited(state, domain)):
                yield f"{prefix} from {domain}: {resources}"
    if count := _count_open_tokens(state, move.source, now_ms):
        yield f"not copied: {format_count(count, 'unused join token')}; create new tokens for {move.successor}"
    yield f"not copied: the history and audit log of {move.source}, which remain readable at {move.coordinator}"
    if move.authority:
        yield f"users with a certificate issued by {move.source} need a new certificate from {move.successor}"


def _describe_inherited(state: FederationState, domain: str) -> Iterator[str]:
    """Yields descriptions of the resources and settings that subdomains inherit from `domain`."""
    for collection, label in _INHERITED_COLLECTIONS.items():
        subjects = (name for name in state.iter_subjects(domain, collection) if exists(state, domain, name))
        if ids := sorted(subject.partition("/")[2] for subject in subjects):
            yield f"{label} {summarize_names(ids, MAX_LISTED_IDS)}"
    subject = f"domains/{domain}"
    if SUPPLY_POLICY.read(state, domain, subject) is not None:
        yield "supply policy"
    if ATTESTATION_POLICY.read(state, domain, subject) is not None:
        yield "attestation policy"
    spec = DOMAIN_SPEC.read(state, domain, subject)
    if rules := [
        field.name for field, _ in (spec.ListFields() if spec else ()) if field.name in _INHERITED_SPEC_FIELDS
    ]:
        yield f"settings {', '.join(rules)}"


def _count_open_tokens(state: FederationState, domain: str, now_ms: int) -> int:
    records = (JOIN_TOKEN.read(state, domain, subject) for subject in state.iter_subjects(domain, tokens.COLLECTION))
    return sum(
        tokens.evaluate_state(record, now_ms) == enrollment_pb2.JOIN_TOKEN_STATE_OPEN
        for record in records
        if record is not None
    )
