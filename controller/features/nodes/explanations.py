"""Explains a field of a node: returns the events that led to its value. `history.py` lists all events."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

from google.protobuf.json_format import MessageToDict, ParseDict

from controller.auth.caller import Caller
from controller.features.nodes.causes import causes_of
from controller.features.nodes.history import event_message
from controller.features.nodes.reads import whole_node
from controller.fleet.assignment.rules import id_or_empty
from controller.fleet.configuration_drift import format_path, parse_path
from controller.fleet.desired.effective import (
    GOVERNED_FIELDS,
    EffectiveState,
    GovernedField,
    effective_state,
    policy_to_follow,
)
from controller.fleet.drift_waivers import (
    COMPONENTS_FIELD,
    MEASURED_FIELD,
    POLICY_FIELD,
    VERSION_FIELD,
)
from controller.fleet.lifecycle.updates import display_lifecycle
from controller.fleet.revisions.history import read_policy_history
from controller.fleet.revisions.marks import RolloutId
from controller.fleet.trust_score import TRUST_ASPECTS
from controller.fleet.twin.component_views import (
    viewed_component,
)
from controller.fleet.twin.fields import parse_resource_id
from controller.fleet.twin.node import DECLARED_ASPECTS, NODE_ASPECTS, NodeAt
from controller.readmodel.fields import BY_NAME
from controller.replica.node_rules import current_freshness, require_node
from controller.replica.replica import Replica
from controller.rpc.services import ServicePart
from federation.errors import InvalidField, InvalidWrite
from federation.events.aspects import (
    ACTUAL_STATE,
    ATTESTATION,
    AUTHORITY,
    DESIRED_STATE,
    DRIFT_WAIVER,
    EXISTENCE,
    GENESIS,
    INVENTORY,
    LIFECYCLE,
    LINK_STATE,
    NODE_ASSIGNMENT,
    NODE_SPEC,
    PLACEMENT,
    POLICY_REVISION,
    TPM_BINDING,
    TRUST_CHAIN,
)
from federation.events.codec import Write
from federation.events.identifiers import Aspect, Key
from federation.events.merge import WIN_EXPLANATIONS, Precedence, find_win_reason
from souverix.v1 import history_pb2, node_pb2

#: Aspects that state who decides in a domain.
_AUTHORITY_ASPECTS: tuple[Aspect, ...] = (AUTHORITY, GENESIS)

#: Aspects that state each part of a node, if they have other names than the part.
ASPECTS_BY_PART: dict[str, tuple[Aspect, ...]] = {
    **dict.fromkeys(("name", "id", "create_time"), (EXISTENCE,)),
    **dict.fromkeys(("domain", "placement_epoch"), (PLACEMENT,)),
    **dict.fromkeys(("spec", "supply_chain"), (NODE_SPEC,)),
    **dict.fromkeys(("conflicted_aspects", "etag", "update_time"), NODE_ASPECTS),
    "connectivity": (LINK_STATE,),
    "trust": (ATTESTATION,),
    "observations": (INVENTORY, ACTUAL_STATE),
    "drift_waivers": (DRIFT_WAIVER,),
    "last_known_good": (ACTUAL_STATE,),
    **dict.fromkeys(("steps", "assigned_revisions"), (NODE_ASSIGNMENT,)),
    "unconfirmed": DECLARED_ASPECTS,
}

#: Fields that are computed from several aspects.
INPUTS_BY_PATH: dict[str, tuple[Aspect, ...]] = {
    **dict.fromkeys(("trust.key_storage", "trust.tpm"), (TPM_BINDING,)),
    "trust.steps": (TPM_BINDING, TRUST_CHAIN, ATTESTATION),
    **dict.fromkeys(("trust.trust_score", "trust.reasons"), (*TRUST_ASPECTS, LINK_STATE)),
    "supply_chain.hardware_check": (NODE_SPEC, INVENTORY),
}

#: The part that compares the policy a node should follow with the policy it follows.
POLICIES = "drift.policy_drift"

#: Names with another meaning here than in a query, or unknown in queries. Names of drifting fields are
#: those of `Drift`.
PATH_OVERRIDES = {
    POLICY_FIELD: POLICIES,
    "governing_policy": f"{POLICIES}.policy",
    "conflicted": "conflicted_aspects",
    "unknown": "connectivity.unreachable_since_time",
}

#: Prefix of the governed fields of a node. Drift reports name these fields without it.
GOVERNING = "effective_desired_state.desired_state"

#: Paths of the query fields that take a component name, such as "version.sip".
COMPONENT_PATHS = {
    "version": "actual_state.components.{}.version",
    "config_hash": "actual_state.components.{}.config_hash",
    "declared_version": "desired_state.components.{}.target_version",
    "target_version": f"{GOVERNING}.components.{{}}.target_version",
}

#: Maximum length of a path, in bytes. Paths into a configuration are the longest.
MAX_FIELD_BYTES = 1024

_DECIDES, _INPUT = history_pb2.EXPLANATION_ROLE_DECIDES, history_pb2.EXPLANATION_ROLE_INPUT

_Chain = Iterator[history_pb2.Explanation]


class NodeExplanations(ServicePart):
    """The explanations of one replica."""

    async def explain_node(
        self, request: node_pb2.ExplainNodeRequest, caller: Caller
    ) -> node_pb2.ExplainNodeResponse:
        """Returns the events behind one field of a node. Raises `InvalidField` if the field is unknown or ambiguous."""
        subject = f"nodes/{parse_resource_id(request.name, 'nodes')}"
        path = _path_of(request.field)
        state = self._replica.state
        node_at, freshness = require_node(state, subject), current_freshness(self._replica)
        reply = node_pb2.ExplainNodeResponse(
            field=path, as_of_time=freshness.as_of(node_at.home.domain)
        )
        node = whole_node(state, subject, freshness)
        value = _value_at(MessageToDict(node, preserving_proto_field_name=True), path)
        if path == f"{GOVERNING}.{VERSION_FIELD}":
            declared = node.effective_desired_state.desired_state.components
            viewed = viewed_component(node.spec.component_type, node.actual_state, declared)
            if declared and not viewed:
                hint = f"is ambiguous; use {VERSION_FIELD}.NAME with one of {', '.join(sorted(declared))}"
                raise InvalidField("field", hint)
            path = f"{GOVERNING}.{GovernedField(VERSION_FIELD, viewed)}"
        if value is not None:
            ParseDict(value, reply.value)
        reply.chain.extend(_Explainer(self._replica, node_at).chain(path))
        return reply


class _Explainer:
    """Finds the events behind the fields of one node."""

    def __init__(self, replica: Replica, node_at: NodeAt) -> None:
        self._replica = replica
        self._state = replica.state
        self._node_at = node_at

    def chain(self, path: str) -> _Chain:
        """Yields the events behind a field, the deciding event first."""
        part, _, rest = path.partition(".")
        if part == "effective_desired_state":
            yield from self._levels(rest)
        elif part == "drift":
            yield from self._key(self._node_key(ACTUAL_STATE), _INPUT)
            yield from self._followed() if path.startswith(POLICIES) else self._governing()
            yield from self._key(self._node_key(DRIFT_WAIVER), _INPUT)
        elif inputs := INPUTS_BY_PATH.get(".".join(path.split(".")[:2])):
            for aspect in inputs:
                yield from self._key(self._node_key(aspect), _INPUT)
        elif part == LIFECYCLE and rest != "recorded_phase" and (reason := self._update_reason()):
            yield from self._key(self._node_key(ACTUAL_STATE), _DECIDES, reason)
            yield from self._key(self._node_key(LIFECYCLE), _INPUT)
        elif part == "authority":
            # The records of the domain and of those above it, nearest first.
            domain = self._node_at.home.domain
            for ancestor in reversed(self._state.authority.path_of(domain) or (domain,)):
                for aspect in _AUTHORITY_ASPECTS:
                    key = Key(ancestor, f"domains/{ancestor}", aspect)
                    yield from self._key(key, _DECIDES if ancestor == domain else _INPUT)
        else:
            aspects = ASPECTS_BY_PART.get(
                part, tuple(each for each in NODE_ASPECTS if each == part)
            )
            for aspect in aspects:
                yield from self._key(self._node_key(aspect), _DECIDES)
            if len(aspects) == 1:
                yield from self._earlier(self._node_key(aspects[0]))

    def _update_reason(self) -> str:
        """Returns the update from which the node's phase follows; empty if the phase is the recorded one."""
        recorded = self._node_key(LIFECYCLE).read(self._state)
        if recorded is None:
            return ""
        shown = display_lifecycle(recorded, self._node_key(ACTUAL_STATE).read(self._state))
        return "" if shown is recorded else shown.reason

    def _node_key(self, aspect: Aspect) -> Key:
        return Key(self._node_at.home.domain, self._node_at.subject, aspect)

    def _key(self, key: Key, role: history_pb2.ExplanationRole, note: str = "") -> _Chain:
        """Yields the winning write of a key, then the concurrent writes that lost."""
        winner = self._state.winner(key)
        if winner is None:
            return
        yield self._explanation(role, key, winner, note or _reason_of(winner))
        for sibling in self._state.siblings(key):
            if sibling.dot != winner.dot:
                reason = _why_lost(self._state.rank(key, winner), self._state.rank(key, sibling))
                yield self._explanation(history_pb2.EXPLANATION_ROLE_LOST, key, sibling, reason)

    def _earlier(self, key: Key) -> _Chain:
        """Yields the earlier modes, phases or attestation states, newest first."""
        current_dots = {sibling.dot for sibling in self._state.siblings(key)}
        for write in reversed(self._replica.histories.of(key.subject, key.aspect)):
            if write.dot not in current_dots:
                earlier = history_pb2.EXPLANATION_ROLE_EARLIER
                yield self._explanation(earlier, key, write, _reason_of(write))

    def _levels(self, rest: str) -> _Chain:
        """Yields every declaration of the field: first those that decide, then the others from the strongest down."""
        effective = effective_state(self._state, self._node_at.home.domain, self._node_at.subject)
        for cause in causes_of(effective, rest.partition(".")[2]):
            role = _DECIDES if cause.decides else history_pb2.EXPLANATION_ROLE_OVERRIDDEN
            yield from self._declaration(effective, cause.source, role, cause.note)

    def _declaration(
        self, effective: EffectiveState, source: str, role: history_pb2.ExplanationRole, note: str
    ) -> _Chain:
        """Yields the event that declares the node's override, or the current revision of a policy."""
        policy = next((each for each in effective.policies if each.name == source), None)
        if policy is None:
            yield from self._key(self._node_key(DESIRED_STATE), role, note)
        elif (
            id_or_empty(read_policy_history(self._state, policy.domain, policy.policy).latest)
            == policy.revision
        ):
            yield from self._key(policy.key, role, note)
        else:  # The last edit of the policy awaits approval.
            subject = RolloutId(policy.domain, policy.policy, policy.revision).subject
            key = Key(policy.domain, subject, POLICY_REVISION)
            for explanation in self._key(key, role, note):
                explanation.event.resource = source
                yield explanation

    def _governing(self) -> _Chain:
        """Yields the declarations that decide the desired state, each once."""
        seen = set()
        for step in self._levels(""):
            if step.role == _DECIDES and step.event.resource not in seen:
                seen.add(step.event.resource)
                step.role = _INPUT
                yield step

    def _followed(self) -> _Chain:
        """Yields the policy that the node should follow, the declaration that names it, and the policies that limit
        measured values.
        """
        effective = effective_state(self._state, self._node_at.home.domain, self._node_at.subject)
        followed = policy_to_follow(effective)
        for policy in effective.policies:
            if policy is followed or policy.spec.value_limits:
                yield from self._key(policy.key, _INPUT)
        if effective.desired.policy:
            yield from self._key(self._node_key(DESIRED_STATE), _INPUT)

    def _explanation(
        self, role: history_pb2.ExplanationRole, key: Key, write: Write, note: str
    ) -> history_pb2.Explanation:
        event = event_message(self._replica, key, write, write.event())
        return history_pb2.Explanation(role=role, event=event, note=note)


def _why_lost(winner: Precedence, loser: Precedence) -> str:
    """Returns why a concurrent value lost."""
    return f"a concurrent value wins: {WIN_EXPLANATIONS[find_win_reason(winner, loser)]}"


def _reason_of(write: Write) -> str:
    """Returns the reason in an event, with its evidence if there is any."""
    body = write.body()
    stated = (getattr(body, name, "") for name in ("reason", "evidence"))
    return ": ".join(each for each in stated if each and isinstance(each, str))


def _path_of(field: str) -> str:
    """Returns the full path of a field name. Raises `InvalidWrite`."""
    if len(field.encode()) > MAX_FIELD_BYTES:
        raise InvalidField("field", f"is longer than {MAX_FIELD_BYTES} bytes")
    short_name, _, component = field.partition(".")
    if component and short_name in COMPONENT_PATHS:
        return COMPONENT_PATHS[short_name].format(format_path((component,)))
    query_field = BY_NAME.get(field)
    path = PATH_OVERRIDES.get(field) or (query_field.path if query_field is not None else field)
    if path.partition(".")[0] == MEASURED_FIELD:
        path = POLICIES
    if path.partition(".")[0] in (*GOVERNED_FIELDS, COMPONENTS_FIELD):
        path = f"{GOVERNING}.{path}"
    descriptor: Any = node_pb2.Node.DESCRIPTOR
    for name in path.split("."):
        if (
            descriptor is None
            or descriptor.full_name.startswith("google.protobuf.")
            or descriptor.GetOptions().map_entry
        ):
            break
        field_descriptor = descriptor.fields_by_name.get(name)
        if field_descriptor is None:
            field_names = ", ".join(each.name for each in descriptor.fields)
            raise InvalidField(
                "field",
                f"{field[:80]!r} is none of a node: {name[:80]!r} is not among {field_names}",
            )
        descriptor = field_descriptor.message_type
    return path


def _value_at(node: dict[str, Any], path: str) -> Any:
    """Returns the value at a path, or None. Raises `InvalidWrite`."""
    value: Any = node
    try:
        names = parse_path(path)
    except ValueError as error:
        raise InvalidWrite(str(error), field="field") from error
    for name in names:
        if isinstance(value, list):  # Reported components are addressed by name.
            value = {str(each.get("name")): each for each in value if isinstance(each, dict)}
        value = value.get(name) if isinstance(value, dict) else None
    return value
