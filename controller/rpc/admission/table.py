"""The admission rule for each event type that clients write: its required role, autonomy flags and checks.

`writes.py` applies the rules to every write that a request drafts. Because rules belong to event types and not to
methods, conflict resolution and forwarded writes cannot bypass them. An event type without a rule has no conflicts and
is written only by its own methods.
"""

from collections.abc import Callable, Hashable, Iterator, Mapping
from typing import Any, Final, NamedTuple

from google.protobuf.message import Message

from controller.auth.caller import Caller
from controller.auth.methods import method_for_request
from controller.auth.roles import Role
from controller.fleet.desired.release_review import ReviewedRelease
from controller.fleet.state_view import StateView, exists
from controller.replica.node_rules import Permissions, check_autonomy
from controller.replica.replica import Replica
from controller.replica.writes import WriteContext
from controller.rpc.admission import (
    approval_checks,
    autonomy_checks,
    freeze_checks,
    group_checks,
    key_checks,
    policy_checks,
    purge_checks,
    release_checks,
    revision_checks,
    secret_checks,
    severity_checks,
    supply_checks,
    value_checks,
)
from controller.rpc.admission import checks as record_checks
from controller.rpc.admission.change import ProposalSnapshot, RecordChange
from federation.events.aspects import (
    ARTIFACT,
    COMMAND,
    DECLARED,
    DESIRED_STATE,
    DOMAIN_SPEC,
    ENDORSEMENT_KEY,
    EXISTENCE,
    JOIN_TOKEN,
    LIFECYCLE,
    NODE_SPEC,
    PLACEMENT,
    POLICY,
    RELATIONSHIP,
    ROLE_BINDING,
    SUPPLY_POLICY,
)
from federation.events.identifiers import Aspect, Key
from federation.rules.authority import AutonomyPermission
from federation.writes.proposal import Proposal, Savepoint
from souverix.internal.v1 import aspect_pb2

#: An admission check, which rejects a change by raising a `FederationError`.
AdmissionCheck = Callable[[RecordChange], None]


class AdmissionRule(NamedTuple):
    """The admission rule for one event type, built from its `write` option in event.proto and its checks."""

    #: The minimum role in the record's domain. Checks may require additional roles.
    role: Role
    #: The autonomy flags that a disconnected controller needs, unless `autonomy_checks` overrides them.
    permissions: Permissions
    checks: tuple[AdmissionCheck, ...] = ()
    #: The resource collection whose members own records of this type, if any. A record is deleted with its resource.
    collection: str = ""


#: The admission checks for each aspect, in the order in which they run.
CHECKS: Final[dict[Aspect, tuple[AdmissionCheck, ...]]] = {
    NODE_SPEC: (
        policy_checks.check_node_spec,
        approval_checks.check_node,
        purge_checks.check_node,
        group_checks.check_node,
        key_checks.check_node,
    ),
    DESIRED_STATE: (
        supply_checks.check_versions,
        policy_checks.check_desired_state,
        approval_checks.check_node,
        purge_checks.check_node,
        key_checks.check_node,
        secret_checks.check_domains,
        secret_checks.check_not_redacted,
        secret_checks.check_recovery_mode,
        secret_checks.record_secrets,
        severity_checks.check_versions,
    ),
    PLACEMENT: (
        record_checks.check_move,
        record_checks.check_move_target_has_joined,
        record_checks.check_move_is_complete,
        policy_checks.check_move,
        freeze_checks.check_move,
        approval_checks.check_move,
        group_checks.check_move,
        purge_checks.check_node,
        key_checks.check_node,
    ),
    JOIN_TOKEN: (policy_checks.check_join_token,),
    ENDORSEMENT_KEY: (policy_checks.check_endorsement_key, group_checks.check_endorsement_key),
    LIFECYCLE: (record_checks.check_lifecycle, group_checks.check_node),
    COMMAND: (record_checks.check_command, freeze_checks.check_command),
    RELATIONSHIP: (record_checks.check_edge,),
    ARTIFACT: (
        record_checks.check_measurements,
        supply_checks.check_artifact,
        policy_checks.check_artifact,
        policy_checks.check_supply_policy,
        approval_checks.check_artifact,
        release_checks.check_artifact,
        severity_checks.check_artifact,
    ),
    POLICY: (
        record_checks.check_merge_is_repaired,
        supply_checks.check_versions,
        purge_checks.check_policy,
        key_checks.check_policy,
        secret_checks.check_domains,
        secret_checks.check_not_redacted,
        secret_checks.check_recovery_mode,
        secret_checks.record_secrets,
        severity_checks.check_versions,
        revision_checks.check_pause,
        revision_checks.record_revision,
    ),
    DOMAIN_SPEC: (record_checks.check_domain_existence, group_checks.check_rule),
    ROLE_BINDING: (record_checks.check_binding, record_checks.check_binding_after_restore),
    SUPPLY_POLICY: (policy_checks.check_supply_policy,),
}


def _build_rule(aspect: Aspect) -> AdmissionRule:
    options = aspect.options.write
    names = (aspect_pb2.Permission.Name(permission) for permission in options.autonomy)
    permissions = tuple(AutonomyPermission[name.removeprefix("PERMISSION_")] for name in names)
    checks = (value_checks.check_new_values, *CHECKS.get(aspect, ()))
    return AdmissionRule(Role(options.role), permissions, checks, options.collection)


#: Admission rules by aspect. Creating or deleting a resource triggers the rules for all aspects of its collection.
RULES: Final[dict[Aspect, AdmissionRule]] = {
    aspect: _build_rule(aspect) for aspect in DECLARED if aspect.options.HasField("write")
}

_ASPECTS_BY_COLLECTION: Final = {
    rule.collection: [aspect for aspect in RULES if RULES[aspect].collection == rule.collection]
    for rule in RULES.values()
}


def aspects_to_check(key: Key) -> list[Aspect]:
    """Returns the aspects whose rules apply to a write of `key`."""
    if key.aspect == EXISTENCE:
        return _ASPECTS_BY_COLLECTION.get(key.subject.partition("/")[0], [])
    return [key.aspect] if key.aspect in RULES else []


class AdmissionChecker:
    """Applies the admission rules to the writes that one request adds to a proposal."""

    def __init__(
        self,
        replica: Replica,
        caller: Caller,
        request: Message,
        proposal: Proposal,
        reviews: Mapping[ReviewedRelease, str],
        memoized_values: dict[Hashable, Any] | None = None,
    ) -> None:
        self._reviews = reviews
        self._authorizer = replica.authorizer
        self._nodes = replica.nodes
        self._caller = caller
        self._request = request
        self._checked_mark = proposal.mark()
        self._granted_roles: set[tuple[Role, str]] = set()
        self._memoized_values = {} if memoized_values is None else memoized_values

    def __call__(self, context: WriteContext, since: Savepoint | None = None) -> None:
        """Checks the writes drafted after `since`, or by default since the last successful call.

        A batch must pass the start of each item, because it may have reverted an earlier item that passed this check.

        Raises `FederationError` on rejection, in which case the caller must revert those writes.
        """
        proposal = context.proposal
        state_before = ProposalSnapshot(proposal, since or self._checked_mark)
        for key in dict.fromkeys(_iter_changed_keys(proposal, state_before)):
            rule = RULES[key.aspect]
            self._require_role(rule.role, key, proposal)
            old, new = _read_live_value(state_before, key, rule), _read_live_value(proposal, key, rule)
            if old is None and new is None:
                check_autonomy(context, rule.permissions, key.domain)
                continue
            change = RecordChange(
                key,
                old,
                new,
                state_before,
                context,
                self._caller,
                self._request,
                self._authorizer,
                self._nodes,
                self._memoized_values,
                self._reviews,
            )
            autonomy_checks.check_change(change, rule.permissions)
            for check in rule.checks:
                check(change)
        self._checked_mark = proposal.mark()

    def _require_role(self, role: Role, key: Key, proposal: Proposal) -> None:
        domain = key.domain
        if key.aspect == DOMAIN_SPEC and domain not in proposal.state.authority.records:
            # A new domain is not in the tree until it is committed, so authorize against its parent.
            domain = DOMAIN_SPEC.require(proposal, domain, key.subject).parent
        if (role, domain) not in self._granted_roles:
            action = f"{method_for_request(self._request)} (writing the {key.aspect} of {key.subject})"
            self._authorizer.require(role, action, self._caller, domain)
            self._granted_roles.add((role, domain))


def _iter_changed_keys(proposal: Proposal, state_before: ProposalSnapshot) -> Iterator[Key]:
    """Yields the drafted keys to which admission rules apply.

    A move is checked once, as a placement change in the source domain. Its writes in the target domain are only copies
    and are skipped.
    """
    moved_nodes = {
        (target_domain, key.subject)
        for key in state_before.replaced
        if key.aspect == PLACEMENT and (target_domain := PLACEMENT.require(proposal, *key[:2]).domain) != key.domain
    }
    for key in state_before.replaced:
        if key[:2] not in moved_nodes:
            for aspect in aspects_to_check(key):
                yield key if aspect == key.aspect else Key(key.domain, key.subject, aspect)


def _read_live_value(state_view: StateView, key: Key, rule: AdmissionRule) -> Any:
    """Returns the value of a key, or None if it has none or its resource is deleted."""
    winner = state_view.winner(key)
    if winner is None:
        return None
    domain, subject, _ = key
    # A missing existence record is not a deletion: the root domain has none, and others may not have synced yet.
    if (
        rule.collection
        and not exists(state_view, domain, subject)
        and state_view.siblings(Key(domain, subject, EXISTENCE))
    ):
        return None
    return winner.body()
