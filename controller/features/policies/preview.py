"""What a node's templates would be filled from, if some declarations were written. Nothing is written."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, NamedTuple

from controller.fleet.facts import exists
from controller.fleet.layers.documents import Keys
from controller.fleet.layers.modes import with_mode
from controller.fleet.layers.ranks import next_ranks, ranks_key, ranks_of, seen_rank
from controller.fleet.supply.admission_policy import AdmissionPolicy
from controller.fleet.supply.config_files import labels_of
from controller.fleet.twin.effective import (
    EffectiveState,
    PolicyAt,
    component_type_of,
    effective_state,
    policies_along,
)
from controller.fleet.twin.resolution import resolved_release
from federation.events.aspects import ACTUAL_STATE, DESIRED_STATE, NODE_SPEC, POLICY
from federation.events.identifiers import Key
from federation.state.state import State
from souverix.v1 import node_pb2, policy_pb2, supply_chain_pb2


class _Unwritten(NamedTuple):
    value: Any

    def body(self) -> Any:
        return self.value


class _AssumedFacts:
    """The committed facts, with other values for some keys (`Facts`)."""

    def __init__(self, state: State, now_ms: int) -> None:
        self.state, self._now_ms = state, now_ms
        self.values: dict[Key, Any] = {}

    def siblings(self, key: Key) -> Any:
        return (self.winner(key),) if key in self.values else self.state.siblings(key)

    def winner(self, key: Key) -> Any:
        return _Unwritten(self.values[key]) if key in self.values else self.state.winner(key)

    def rank(self, key: Key, declared: Any, named: Sequence[Keys] = ()) -> Any:
        """Assumes the ranks that a write of a declaration would get. Returns it as it would be stored."""
        old = key.read(self.state) if exists(self.state, key.domain, key.subject) else None
        new = with_mode(declared, old or type(declared)())
        seen = seen_rank(self.state, key.domain, looks_below=key.aspect == POLICY)
        ranks = next_ranks(self.state, key, old, new, seen=seen, now_ms=self._now_ms, named=named)
        if ranks is not None:
            self.values[ranks_key(key)] = ranks
        return new


def as_written(
    state: State, policy: PolicyAt, now_ms: int, renewed: Sequence[Keys] = ()
) -> PolicyAt:
    """Returns a policy with the mode and the ranks that a write would give it now."""
    facts = _AssumedFacts(state, now_ms)
    spec = facts.values[policy.key] = facts.rank(policy.key, policy.spec, renewed)
    return policy._replace(spec=spec, ranks=ranks_of(facts, policy.key, spec))


def with_policy(state: State, others: Sequence[PolicyAt], latest: PolicyAt) -> list[PolicyAt]:
    """Adds a policy to others on one path, in the order of `policies_along`."""
    # Among equal priorities, the sort keeps the latest write the strongest.
    return sorted(
        [latest, *others] if latest.spec.enforced else [*others, latest],
        key=lambda p: (
            len(state.authority.path_of(p.domain) or ()),
            not p.spec.enforced,
            -p.spec.priority if p.spec.enforced else p.spec.priority,
        ),
    )


def preview(
    state: State,
    domain: str,
    request: policy_pb2.PreviewNodeRequest,
    policies: Sequence[PolicyAt],
    now_ms: int,
) -> tuple[EffectiveState, policy_pb2.PreviewNodeResponse]:
    """Returns the effective state of a node in a domain, and the reply. `policies` are those assumed on its path."""
    facts, subject = _AssumedFacts(state, now_ms), request.name
    if request.HasField("spec"):
        facts.values[Key(domain, subject, NODE_SPEC)] = request.spec
    if request.HasField("desired_state"):
        key = Key(domain, subject, DESIRED_STATE)
        facts.values[key] = facts.rank(key, request.desired_state)
    along = policies_along(state, domain)
    for policy in policies:
        others = [each for each in along if each.name != policy.name]
        along = with_policy(state, others, as_written(state, policy, now_ms))
    supply_policy = AdmissionPolicy(facts, 0)
    effective = effective_state(facts, domain, subject, along, supply_policy)
    reply = policy_pb2.PreviewNodeResponse(labels=labels_of(NODE_SPEC.read(facts, domain, subject)))
    actual = ACTUAL_STATE.read(state, domain, subject) or node_pb2.ActualState()
    running = {each.name: each.version for each in actual.components}
    parts: dict[str, Any] = {
        component_type_of(facts, domain, subject): effective.desired,
        **effective.desired.components,
    }
    for name, part in sorted(parts.items()):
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
