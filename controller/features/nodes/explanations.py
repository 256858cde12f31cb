"""ExplainNode: returns the events that determine the value of a node field. `history.py` lists all of a node's
events.
"""

from collections.abc import Iterable, Iterator
from typing import Any

from google.protobuf.json_format import MessageToDict

from controller.auth.caller import Caller
from controller.features.nodes.causes import MAX_LISTED, FieldCause, find_causes
from controller.features.nodes.history import build_event_message
from controller.features.nodes.reads import build_full_node
from controller.fleet.assignment.rules import id_or_empty
from controller.fleet.configuration_drift import format_path
from controller.fleet.conflicts import flatten_fields
from controller.fleet.desired.effective import (
    GOVERNED_FIELDS,
    EffectiveState,
    GovernedField,
    effective_state,
    get_policy_to_follow,
)
from controller.fleet.drift_waivers import COMPONENTS_FIELD, MEASURED_FIELD, POLICY_FIELD, VERSION_FIELD
from controller.fleet.held_reports import find_held_report
from controller.fleet.lifecycle.updates import display_lifecycle
from controller.fleet.revisions.decisions import RolloutId
from controller.fleet.revisions.history import read_policy_history
from controller.fleet.state_view import get_effective_ms, summarize_names, timestamp
from controller.fleet.trust_score import TRUST_ASPECTS
from controller.fleet.twin.component_views import find_primary_component
from controller.fleet.twin.fields import parse_resource_id
from controller.fleet.twin.node import DECLARED_ASPECTS, NODE_ASPECTS, LocatedNode
from controller.readmodel.fields import BY_NAME
from controller.replica.node_rules import get_current_freshness, require_node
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
    LOCAL_REPORT,
    NODE_ASSIGNMENT,
    NODE_SPEC,
    PLACEMENT,
    POLICY_REVISION,
    TPM_BINDING,
    TRUST_CHAIN,
)
from federation.events.codec import Write
from federation.events.identifiers import Aspect, Key
from federation.events.merge import WIN_EXPLANATIONS, Rank, Siblings, find_win_reason
from federation.fields import documents
from federation.fields.join import FieldConflict, FieldMerge, merge_fields
from federation.fields.stamps import find_last_change
from souverix.field_paths import parse_path
from souverix.protojson import parse_message
from souverix.v1 import history_pb2, node_pb2

#: The aspects that define a domain's master-of-record.
_AUTHORITY_ASPECTS: tuple[Aspect, ...] = (AUTHORITY, GENESIS)

#: The source aspects of each top-level Node field whose name is not itself an aspect name.
ASPECTS_BY_TOP_LEVEL_FIELD: dict[str, tuple[Aspect, ...]] = {
    **dict.fromkeys(("name", "id", "create_time"), (EXISTENCE,)),
    **dict.fromkeys(("domain", "placement_epoch"), (PLACEMENT,)),
    **dict.fromkeys(("spec", "supply_chain"), (NODE_SPEC,)),
    **dict.fromkeys(("conflicted_aspects", "etag", "update_time"), NODE_ASPECTS),
    "apply_status": (NODE_SPEC, DESIRED_STATE),
    "connectivity": (LINK_STATE,),
    "trust": (ATTESTATION,),
    "observations": (INVENTORY, ACTUAL_STATE),
    "drift_waivers": (DRIFT_WAIVER,),
    **dict.fromkeys(("last_known_good", "gauge_time"), (ACTUAL_STATE,)),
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

#: The path of the field that compares a node's desired policy with its reported policy.
POLICY_DRIFT_PATH = "drift.policy_drift"

#: Paths for field names that filters interpret differently or do not support. Drift fields are named as in `Drift`.
PATH_OVERRIDES = {
    POLICY_FIELD: POLICY_DRIFT_PATH,
    "governing_policy": f"{POLICY_DRIFT_PATH}.policy",
    "conflicted": "conflicted_aspects",
    "unknown": "connectivity.unreachable_since_time",
}

#: Path prefix of the fields that policies govern. Drift reports omit this prefix.
DESIRED_STATE_PATH = "effective_desired_state.desired_state"

#: Paths of the query fields that take a component name, such as "version.sip".
COMPONENT_PATHS = {
    "version": "actual_state.components.{}.version",
    "config_hash": "actual_state.components.{}.config_hash",
    "declared_version": "desired_state.components.{}.target_version",
    "target_version": f"{DESIRED_STATE_PATH}.components.{{}}.target_version",
}

#: The field of a reported component that corresponds to each field of a desired component.
_REPORTED_FIELDS = {VERSION_FIELD: "version", "configuration": "configuration"}

_UNKNOWN_AUTHOR_NOTE = "this is the last edit of the resource, and the author of the field is unknown"

#: Maximum length of a path, in bytes. Paths into a configuration are the longest.
MAX_FIELD_BYTES = 1024

_DECIDES, _INPUT = history_pb2.EXPLANATION_ROLE_DECIDES, history_pb2.EXPLANATION_ROLE_INPUT

_Explanations = Iterator[history_pb2.Explanation]


class NodeExplanations(ServicePart):
    """Implements ExplainNode."""

    async def explain_node(self, request: node_pb2.ExplainNodeRequest, caller: Caller) -> node_pb2.ExplainNodeResponse:
        """Returns the events that determine a node field. Raises `InvalidField` if the field is unknown or
        ambiguous.
        """
        subject = f"nodes/{parse_resource_id(request.name, 'nodes')}"
        path = _resolve_field_path(request.field)
        state = self._replica.state
        location, freshness = require_node(state, subject), get_current_freshness(self._replica)
        reply = node_pb2.ExplainNodeResponse(field=path, as_of_time=freshness.as_of(location.placement.domain))
        node = build_full_node(state, subject, freshness)
        document = MessageToDict(node, preserving_proto_field_name=True)
        value = _get_path_value(document, path)
        if path == f"{DESIRED_STATE_PATH}.{VERSION_FIELD}":
            components = node.effective_desired_state.desired_state.components
            primary_component = find_primary_component(node.spec.component_type, node.actual_state, components)
            if components and not primary_component:
                hint = f"is ambiguous; use {VERSION_FIELD}.NAME, where NAME is one of: {', '.join(sorted(components))}"
                raise InvalidField("field", hint)
            path = f"{DESIRED_STATE_PATH}.{GovernedField(VERSION_FIELD, primary_component)}"
        if value is not None:
            parse_message(value, reply.value)
        if reported_path := _find_reported_path(path):
            reply.reported.SetInParent()
            if (reported_value := _get_path_value(document, reported_path)) is not None:
                parse_message(reported_value, reply.reported.value)
            if node.HasField("last_known_time"):
                reply.reported.last_known_time.CopyFrom(node.last_known_time)
        reply.chain.extend(_Explainer(self._replica, location).explain(path))
        return reply


class _Explainer:
    """Finds the events that determine the fields of one node."""

    def __init__(self, replica: Replica, located_node: LocatedNode) -> None:
        self._replica = replica
        self._state = replica.state
        self._located_node = located_node

    def explain(self, path: str) -> _Explanations:
        """Yields the events that contribute to a field, starting with the event that determines its value."""
        top_level_field, _, subpath = path.partition(".")
        if top_level_field == "effective_desired_state":
            yield from self._explain_declarations(subpath)
        elif top_level_field == "drift":
            yield from self._explain_key(self._get_node_key(ACTUAL_STATE), _INPUT)
            yield from (
                self._explain_desired_policy() if path.startswith(POLICY_DRIFT_PATH) else self._explain_desired_state()
            )
            yield from self._explain_key(self._get_node_key(DRIFT_WAIVER), _INPUT)
        elif inputs := INPUTS_BY_PATH.get(".".join(path.split(".")[:2])):
            for aspect in inputs:
                yield from self._explain_key(self._get_node_key(aspect), _INPUT)
        elif top_level_field == LIFECYCLE and subpath != "recorded_phase" and (reason := self._update_reason()):
            yield from self._explain_key(self._get_node_key(ACTUAL_STATE), _DECIDES, reason)
            yield from self._explain_key(self._get_node_key(LIFECYCLE), _INPUT)
        elif top_level_field == "authority":
            # The authority records of the domain and its ancestors, nearest first.
            domain = self._located_node.placement.domain
            for ancestor in reversed(self._state.authority.get_path(domain) or (domain,)):
                for aspect in _AUTHORITY_ASPECTS:
                    key = Key(ancestor, f"domains/{ancestor}", aspect)
                    yield from self._explain_key(key, _DECIDES if ancestor == domain else _INPUT)
        else:
            aspects = ASPECTS_BY_TOP_LEVEL_FIELD.get(
                top_level_field, tuple(candidate for candidate in NODE_ASPECTS if candidate == top_level_field)
            )
            selection = parse_path(subpath) if subpath and top_level_field in ("spec", DESIRED_STATE) else ()
            for key in dict.fromkeys(map(self._get_node_key, aspects)):
                yield from self._explain_key(key, _DECIDES, selection=selection)
            if len(aspects) == 1:
                yield from self._explain_history(self._get_node_key(aspects[0]))

    def _update_reason(self) -> str:
        """Describes the component update that determines the node's displayed phase, or returns "" if the recorded
        phase is displayed.
        """
        recorded_state = self._get_node_key(LIFECYCLE).read(self._state)
        if recorded_state is None:
            return ""
        displayed_state = display_lifecycle(recorded_state, self._get_node_key(ACTUAL_STATE).read(self._state))
        return "" if displayed_state is recorded_state else displayed_state.reason

    def _get_node_key(self, aspect: Aspect) -> Key:
        domain, subject = self._located_node.placement.domain, self._located_node.subject
        is_held = aspect == ACTUAL_STATE and find_held_report(self._state, domain, subject)
        return Key(domain, subject, LOCAL_REPORT if is_held else aspect)

    def _explain_key(
        self, key: Key, role: history_pb2.ExplanationRole, note: str = "", selection: documents.Path = ()
    ) -> _Explanations:
        """Yields the writes whose value of the field `selection` is in effect, then those that have lost in it."""
        winner = self._state.winner(key)
        if winner is None:
            return
        siblings, rank = self._state.siblings(key), self._state.rank
        note = note or _format_reason(winner)
        if merge := merge_fields(key, siblings, rank):
            yield from self._explain_merge(key, merge, role, note, selection)
            return
        yield self._build_explanation(role, key, winner, note, selection)
        for sibling in siblings:
            if sibling.dot != winner.dot:
                reason = f"lost to a concurrent value, which won because {_explain_win(key, rank, winner, sibling)}"
                yield self._build_explanation(history_pb2.EXPLANATION_ROLE_LOST, key, sibling, reason, selection)

    def _explain_merge(
        self, key: Key, merge: FieldMerge, role: history_pb2.ExplanationRole, note: str, selection: documents.Path
    ) -> _Explanations:
        """Explains a field of a merged value. A side that has neither set the field nor lost in it is left out."""
        rank = self._state.rank
        siblings = tuple(
            sorted(self._state.siblings(key), key=lambda write: (rank(key, write), write.dot), reverse=True)
        )
        sources = _find_field_sources(merge.value, siblings, selection)
        for write, paths in sources:
            share = f"merged: sets {summarize_names(paths, MAX_LISTED)}" if len(sources) > 1 else ""
            yield self._build_explanation(role, key, write, "; ".join(filter(None, (note, share))), selection)
        conflicts = [
            conflict
            for conflict in merge.conflicts
            if documents.is_within(conflict.path, selection) or documents.is_within(selection, conflict.path)
        ]
        # A write that only carries an overruled change has the winning value.
        value = flatten_fields(merge.value.body(), selection)
        for sibling in siblings:
            if (reason := _explain_loss(key, rank, conflicts, sibling)) and (
                flatten_fields(sibling.body(), selection) != value
            ):
                yield self._build_explanation(history_pb2.EXPLANATION_ROLE_LOST, key, sibling, reason, selection)

    def _explain_history(self, key: Key) -> _Explanations:
        """Yields explanations for a node's earlier connectivity modes, phases or attestation states, newest first."""
        current_dots = {sibling.dot for sibling in self._state.siblings(key)}
        for write in reversed(self._replica.histories.get_transitions(key.subject, key.aspect)):
            if write.dot not in current_dots:
                role = history_pb2.EXPLANATION_ROLE_EARLIER
                yield self._build_explanation(role, key, write, _format_reason(write))

    def _explain_declarations(self, subpath: str) -> _Explanations:
        """Yields every declaration of a field: the winners first, then the others in descending precedence."""
        effective = effective_state(self._state, self._located_node.placement.domain, self._located_node.subject)
        for cause in find_causes(effective, subpath.partition(".")[2]):
            role = _DECIDES if cause.is_winner else history_pb2.EXPLANATION_ROLE_OVERRIDDEN
            yield from self._explain_source(effective, cause, role)

    def _explain_source(
        self, effective: EffectiveState, cause: FieldCause, role: history_pb2.ExplanationRole
    ) -> _Explanations:
        """Yields the event that declares the node's override, or the current revision of a policy."""
        source, note = cause.source, cause.note
        policy = next((candidate for candidate in effective.policies if candidate.name == source), None)
        if policy is None:
            yield from self._explain_key(self._get_node_key(DESIRED_STATE), role, note, cause.path)
        elif id_or_empty(read_policy_history(self._state, policy.domain, policy.policy).latest) == policy.revision:
            yield from self._explain_key(policy.key, role, note, cause.path)
        else:  # The last edit of the policy awaits approval.
            subject = RolloutId(policy.domain, policy.policy, policy.revision).subject
            key = Key(policy.domain, subject, POLICY_REVISION)
            edit = self._state.winner(policy.key)
            is_field_unedited = edit is not None and (
                flatten_fields(edit.body(), cause.path) == flatten_fields(policy.spec, cause.path)
            )
            for explanation in self._explain_key(key, role, note):
                explanation.event.resource = source
                self._add_change(explanation, policy.key, edit if is_field_unedited else None, cause.path)
                yield explanation

    def _explain_desired_state(self) -> _Explanations:
        """Yields the winning declarations of the desired state, without duplicates."""
        seen = set()
        for explanation in self._explain_declarations(""):
            if explanation.role == _DECIDES and explanation.event.resource not in seen:
                seen.add(explanation.event.resource)
                explanation.role = _INPUT
                yield explanation

    def _explain_desired_policy(self) -> _Explanations:
        """Yields the node's desired policy, and the policies that limit measured values."""
        effective = effective_state(self._state, self._located_node.placement.domain, self._located_node.subject)
        desired_policy = get_policy_to_follow(effective)
        for policy in effective.policies:
            if policy is desired_policy or policy.spec.value_limits:
                yield from self._explain_key(policy.key, _INPUT)

    def _build_explanation(
        self, role: history_pb2.ExplanationRole, key: Key, write: Write, note: str, selection: documents.Path = ()
    ) -> history_pb2.Explanation:
        event = build_event_message(self._replica, key, write, write.event())
        explanation = history_pb2.Explanation(role=role, event=event, note=note)
        if selection:
            self._add_change(explanation, key, write, selection)
        return explanation

    def _add_change(
        self, explanation: history_pb2.Explanation, key: Key, write: Write | None, selection: documents.Path
    ) -> None:
        """Names the author of the field `selection` from the stamps of `write`, or notes that the author is unknown."""
        if change := write and find_last_change(write, selection):
            explanation.change.principal, explanation.change.controller = change.principal, change.origin.controller
            explanation.change.write_time.CopyFrom(timestamp(get_effective_ms(self._state, key, change)))
        elif write is None or flatten_fields(write.body(), selection):
            explanation.note = "; ".join(filter(None, (explanation.note, _UNKNOWN_AUTHOR_NOTE)))


def _find_field_sources(merged: Write, siblings: Siblings, selection: documents.Path) -> list[tuple[Write, list[str]]]:
    """Returns the siblings that the merged value at `selection` comes from, each with the fields that it contributes.

    If one sibling has that whole value, it is the only source.
    """
    fields = flatten_fields(merged.body(), selection)
    differences = []
    for sibling in siblings:
        own_fields = flatten_fields(sibling.body(), selection)
        if own_fields == fields:
            return [(sibling, [])]
        differences.append({path for path in fields | own_fields if fields.get(path) != own_fields.get(path)})
    disputed = set[documents.Path]().union(*differences)
    sources = [
        (sibling, sorted(map(documents.format_path, disputed - paths)))
        for sibling, paths in zip(siblings, differences, strict=True)
        if paths != disputed
    ]
    return sources or [(merged, [])]  # A protection can leave a value that no sibling has.


def _explain_loss(key: Key, rank: Rank, conflicts: Iterable[FieldConflict], loser: Write) -> str:
    """Explains the first of the conflicts that a write's controller has lost, or returns "" if it has lost none."""
    for conflict in conflicts:
        if change := next((change for change in conflict.overruled if change.origin == loser.origin), None):
            if conflict.is_protection or conflict.winner is None:
                reason = "it is the more protective one"
            else:
                reason = _explain_win(key, rank, conflict.winner, change)
            return f"lost in {documents.format_path(conflict.path)} to a concurrent value, which won because {reason}"
    return ""


def _explain_win(key: Key, rank: Rank, winner: Write, loser: Write) -> str:
    return WIN_EXPLANATIONS[find_win_reason(rank(key, winner), rank(key, loser))]


def _format_reason(write: Write) -> str:
    """Returns the reason recorded in a write, followed by its evidence if there is any."""
    body = write.body()
    parts = (getattr(body, name, "") for name in ("reason", "evidence"))
    return ": ".join(part for part in parts if part and isinstance(part, str))


def _resolve_field_path(field: str) -> str:
    """Returns the full path of a field name. Raises `InvalidWrite`."""
    if len(field.encode()) > MAX_FIELD_BYTES:
        raise InvalidField("field", f"is longer than {MAX_FIELD_BYTES} bytes")
    short_name, _, component = field.partition(".")
    if component and short_name in COMPONENT_PATHS:
        return COMPONENT_PATHS[short_name].format(format_path((component,)))
    query_field = BY_NAME.get(field)
    path = PATH_OVERRIDES.get(field) or (query_field.path if query_field is not None else field)
    if path.partition(".")[0] == MEASURED_FIELD:
        path = POLICY_DRIFT_PATH
    if path.partition(".")[0] in (*GOVERNED_FIELDS, COMPONENTS_FIELD):
        path = f"{DESIRED_STATE_PATH}.{path}"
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
            field_names = ", ".join(child.name for child in descriptor.fields)
            raise InvalidField(
                "field", f"{field[:80]!r} is not a node field; replace {name[:80]!r} with one of: {field_names}"
            )
        descriptor = field_descriptor.message_type
    return path


def _find_reported_path(path: str) -> str:
    """Returns where a node reports the desired value at the valid `path`, or "" if it has no such counterpart."""
    match parse_path(path.removeprefix("effective_desired_state.")):
        case ("desired_state", "components", component, field, *keys) if field in _REPORTED_FIELDS:
            return format_path((ACTUAL_STATE, COMPONENTS_FIELD, component, _REPORTED_FIELDS[field], *keys))
    return ""


def _get_path_value(node: dict[str, Any], path: str) -> Any:
    """Returns the value at a path, or None. Raises `InvalidWrite`."""
    value: Any = node
    try:
        names = parse_path(path)
    except ValueError as error:
        raise InvalidWrite(str(error), field="field") from error
    for name in names:
        if isinstance(value, list):  # Reported components are addressed by name.
            value = {str(item.get("name")): item for item in value if isinstance(item, dict)}
        value = value.get(name) if isinstance(value, dict) else None
    return value
