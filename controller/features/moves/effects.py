"""Says what a move changes: the successor inherits from other domains, and some things are not copied."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Iterator
from typing import NamedTuple

from controller.features.moves.blockers import MAX_NAMED, lives_in
from controller.fleet.desired.effective import (
    PolicyAtRevision,
    effective_state,
    list_declared_fields,
    policies_on_path,
)
from controller.fleet.domain_rules import domains_requiring_approval, path_to
from controller.fleet.enrollment import tokens
from controller.fleet.facts import Facts, exists, summarize_names
from controller.fleet.revisions.history import histories_on_path
from federation.events.aspects import ATTESTATION_POLICY, DOMAIN_SPEC, JOIN_TOKEN, SUPPLY_POLICY
from federation.state.state import FederationState
from souverix.formatting import counted
from souverix.internal.v1.moves_pb2 import DomainMove
from souverix.v1 import enrollment_pb2

#: The resources that apply to the domains below theirs, by collection.
_INHERITED = {
    "policies": "policies",
    "bindings": "role bindings",
    "artifacts": "artifacts",
    "vex-documents": "VEX documents",
    "exemptions": "exemptions",
    "tpm-manufacturers": "TPM manufacturers",
}

#: The fields of a domain's description that apply to the domains below it.
_RULES = (
    "drift_correction", "quarantine", "constraints", "freezes", "requires_approval", "restricted_data", "child_limits",
    "requires_hardware_keys",
)  # fmt: skip


class NodeChange(NamedTuple):
    """A field of a node's desired state that other policies decide after the move."""

    node: str
    field: str
    #: Both values, if they are short. Empty: they are documents.
    values: str


def released_policies(state: FederationState, move: DomainMove) -> list[str]:
    """Returns the policies ("domain/id") that await approval in the source, if the move ends its requirement."""
    kept = [*path_to(state, move.ancestor), move.source]
    departed = [each for each in path_to(state, move.source) if each not in kept]
    if not domains_requiring_approval(state, departed):
        return []
    return [
        f"{each.owner}/{each.policy}"
        for each in histories_on_path(state, move.source)
        if each.owner in kept and each.awaits_approval
    ]


class NodeChanges:
    """Compares the desired state of nodes below both parents."""

    def __init__(self, state: FederationState, move: DomainMove) -> None:
        self._source = move.source
        self._before = policies_on_path(state, move.source)
        own = [each for each in self._before if each.domain == move.source]
        self._after: list[PolicyAtRevision] = [*policies_on_path(state, move.parent), *own]

    def of(self, facts: Facts, subjects: list[str]) -> Iterator[NodeChange]:
        """Yields the changes of some nodes."""
        for subject in subjects:
            if not lives_in(facts, self._source, subject):
                continue
            old, new = (
                effective_state(facts, self._source, subject, along).desired
                for along in (self._before, self._after)
            )
            for field in dict.fromkeys((*list_declared_fields(old), *list_declared_fields(new))):
                was, will = (getattr(field.holder_in(each), field.name) for each in (old, new))
                if was != will:
                    values = f"{was or 'none'} -> {will or 'none'}" if isinstance(was, str) else ""
                    yield NodeChange(subject.partition("/")[2], str(field), values)


def effects(
    state: FederationState, move: DomainMove, changes: Iterable[NodeChange], now_ms: int
) -> Iterator[str]:
    """Yields a sentence for each effect of a move that is not ordered yet."""
    nodes: defaultdict[str, list[str]] = defaultdict(list)
    for node, field, values in changes:
        nodes[f"{field} changes ({values})" if values else f"{field} changes"].append(node)
    for change, ids in sorted(nodes.items()):
        yield f"{change} for {counted(len(ids), 'node')}: {summarize_names(sorted(ids), MAX_NAMED)}"
    if not nodes:
        yield "the new parent's policies change the desired state of no node"
    table = state.authority
    old, new = (table.path_of(move.source) or ())[:-1], table.path_of(move.parent) or ()
    for path, other, verb in ((old, new, "no longer inherited"), (new, old, "newly inherited")):
        for domain in (each for each in path if each not in other):
            if declared := "; ".join(_inherited(state, domain)):
                yield f"{verb} from {domain}: {declared}"
    if count := _open_tokens(state, move.source, now_ms):
        yield f"not copied: {counted(count, 'unused join token')}; make new ones for {move.successor}"
    yield f"not copied: the history of {move.source}, with its audit log; it stays readable at {move.coordinator}"
    if move.authority:
        yield f"people with a certificate of {move.source} need one of {move.successor}"


def _inherited(state: FederationState, domain: str) -> Iterator[str]:
    for collection, label in _INHERITED.items():
        subjects = (s for s in state.subjects_of(domain, collection) if exists(state, domain, s))
        if ids := sorted(subject.partition("/")[2] for subject in subjects):
            yield f"{label} {summarize_names(ids, MAX_NAMED)}"
    subject = f"domains/{domain}"
    if SUPPLY_POLICY.read(state, domain, subject) is not None:
        yield "its supply policy"
    if ATTESTATION_POLICY.read(state, domain, subject) is not None:
        yield "its attestation policy"
    spec = DOMAIN_SPEC.read(state, domain, subject)
    if rules := [f.name for f, _ in (spec.ListFields() if spec else ()) if f.name in _RULES]:
        yield f"its {', '.join(rules)}"


def _open_tokens(state: FederationState, domain: str, now_ms: int) -> int:
    records = (
        JOIN_TOKEN.read(state, domain, s) for s in state.subjects_of(domain, tokens.COLLECTION)
    )
    return sum(
        tokens.state_at(record, now_ms) == enrollment_pb2.JOIN_TOKEN_STATE_OPEN
        for record in records
        if record is not None
    )
