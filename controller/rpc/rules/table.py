"""The rule of each kind of fact that clients write: its role, its autonomy and its checks (docs/decisions/0089).

`writes.py` applies the rules to whatever a request has drafted, so they hold for every method, also for the restoration
of a conflict's value and for a forwarded write. A kind without a rule has no conflicts, and only its own methods write
it.
"""

from __future__ import annotations

from collections.abc import Callable, Hashable, Iterator, Mapping
from typing import Any, Final, NamedTuple

from google.protobuf.message import Message

from controller.auth.caller import Caller
from controller.auth.methods import method_for_request
from controller.auth.roles import Role
from controller.fleet.desired.release_review import ReviewedRelease
from controller.fleet.facts import Facts, exists
from controller.replica.node_rules import (
    Permissions,
    check_autonomy,
)
from controller.replica.replica import Replica
from controller.replica.writes import WriteContext
from controller.rpc.rules import (
    approval_checks,
    autonomy_checks,
    freeze_checks,
    policy_checks,
    purge_checks,
    release_checks,
    revision_checks,
    secret_checks,
    severity_checks,
    supply_checks,
)
from controller.rpc.rules import checks as fact_checks
from controller.rpc.rules.change import FactChange, FactsAtMark
from federation.events.aspects import (
    ARTIFACT,
    COMMAND,
    DECLARED,
    DESIRED_STATE,
    DOMAIN_SPEC,
    ENDORSEMENT_KEY,
    EXISTENCE,
    JOB,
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
from federation.writes.proposal import Proposal
from souverix.internal.v1 import aspect_pb2

#: Raises a core error to refuse a change.
Check = Callable[[FactChange], None]


class FactRule(NamedTuple):
    """The rule of one kind of fact: its option `write` in event.proto, and its checks."""

    #: The least role in the fact's domain. Checks may ask for more.
    role: Role
    #: What a controller that is cut off needs to write it, unless `autonomy_checks` says otherwise.
    permissions: Permissions
    checks: tuple[Check, ...] = ()
    #: The collection of the resources with which such a value is created and deleted. Empty: none.
    collection: str = ""


#: The checks of the aspects that have some.
CHECKS: Final[dict[Aspect, tuple[Check, ...]]] = {
    NODE_SPEC: (policy_checks.check_node_spec, approval_checks.check_node, purge_checks.check_node),
    DESIRED_STATE: (
        supply_checks.check_versions,
        policy_checks.check_desired_state,
        approval_checks.check_node,
        purge_checks.check_node,
        secret_checks.check_domains,
        secret_checks.check_recovery_mode,
        severity_checks.check_versions,
    ),
    PLACEMENT: (
        fact_checks.check_move,
        policy_checks.check_move,
        freeze_checks.check_move,
        approval_checks.check_move,
        purge_checks.check_node,
    ),
    JOIN_TOKEN: (policy_checks.check_join_token,),
    ENDORSEMENT_KEY: (policy_checks.check_endorsement_key,),
    LIFECYCLE: (fact_checks.check_lifecycle,),
    COMMAND: (
        supply_checks.check_command,
        policy_checks.check_command,
        approval_checks.check_command,
        freeze_checks.check_command,
        secret_checks.check_recovery_mode,
        severity_checks.check_command,
    ),
    RELATIONSHIP: (fact_checks.check_edge,),
    ARTIFACT: (
        fact_checks.check_measurements,
        policy_checks.check_artifact,
        policy_checks.check_supply_policy,
        approval_checks.check_artifact,
        release_checks.check_artifact,
        severity_checks.check_artifact,
    ),
    POLICY: (
        supply_checks.check_versions,
        policy_checks.check_policy,
        freeze_checks.check_strategy,
        purge_checks.check_policy,
        secret_checks.check_domains,
        secret_checks.check_recovery_mode,
        severity_checks.check_versions,
        revision_checks.record_revision,
    ),
    JOB: (
        supply_checks.check_command,
        policy_checks.check_job,
        secret_checks.check_domains,
        secret_checks.check_recovery_mode,
        severity_checks.check_command,
        revision_checks.record_job_emergency,
    ),
    DOMAIN_SPEC: (fact_checks.check_domain_existence, revision_checks.record_requirement),
    ROLE_BINDING: (fact_checks.check_binding,),
    SUPPLY_POLICY: (policy_checks.check_supply_policy,),
}


def _rule_of(aspect: Aspect) -> FactRule:
    declared = aspect.options.write
    names = (aspect_pb2.Permission.Name(each) for each in declared.autonomy)
    permissions = tuple(AutonomyPermission[name.removeprefix("PERMISSION_")] for name in names)
    return FactRule(Role(declared.role), permissions, CHECKS.get(aspect, ()), declared.collection)


#: The rules by aspect. A change of `existence` is a change of the values of its collection.
RULES: Final[dict[Aspect, FactRule]] = {
    aspect: _rule_of(aspect) for aspect in DECLARED if aspect.options.HasField("write")
}

_VALUES_OF: Final = {
    rule.collection: [aspect for aspect in RULES if RULES[aspect].collection == rule.collection]
    for rule in RULES.values()
}


def ruled_aspects(key: Key) -> list[Aspect]:
    """Returns the aspects whose rules hold for a write of a key."""
    if key.aspect == EXISTENCE:
        return _VALUES_OF.get(key.subject.partition("/")[0], [])
    return [key.aspect] if key.aspect in RULES else []


class RuleCheck:
    """Applies the rules to what one request drafts in a proposal from now on."""

    def __init__(
        self,
        replica: Replica,
        caller: Caller,
        request: Message,
        proposal: Proposal,
        reviews: Mapping[ReviewedRelease, str],
    ) -> None:
        self._reviews = reviews
        self._authorizer = replica.authorizer
        self._nodes = replica.nodes
        self._caller = caller
        self._request = request
        self._checked = proposal.mark()
        self._granted: set[tuple[Role, str]] = set()
        self._computed: dict[Hashable, Any] = {}

    def __call__(self, context: WriteContext) -> None:
        """Checks what was drafted since the last call that passed. Raises core errors: the drafts must be reverted."""
        proposal = context.proposal
        before = FactsAtMark(proposal, self._checked)
        for key in dict.fromkeys(_changed(proposal, before)):
            rule = RULES[key.aspect]
            self._require(rule.role, key, proposal)
            old, new = _value(before, key, rule), _value(proposal, key, rule)
            if old is None and new is None:
                check_autonomy(context, rule.permissions, key.domain)
                continue
            change = FactChange(
                key,
                old,
                new,
                before,
                context,
                self._caller,
                self._request,
                self._authorizer,
                self._nodes,
                self._computed,
                self._reviews,
            )
            autonomy_checks.check_change(change, rule.permissions)
            for check in rule.checks:
                check(change)
        self._checked = proposal.mark()

    def _require(self, role: Role, key: Key, proposal: Proposal) -> None:
        domain = key.domain
        if key.aspect == DOMAIN_SPEC and domain not in proposal.state.authority.records:
            # A new domain has its place in the tree only once it is committed.
            domain = DOMAIN_SPEC.require(proposal, domain, key.subject).parent
        if (role, domain) not in self._granted:
            action = (
                f"{method_for_request(self._request)} (writing the {key.aspect} of {key.subject})"
            )
            self._authorizer.require(role, action, self._caller, domain)
            self._granted.add((role, domain))


def _changed(proposal: Proposal, before: FactsAtMark) -> Iterator[Key]:
    """Yields the keys whose rules hold for the drafts. A move is one change, of the placement in the old domain: what
    it writes into the new domain is only carried there.
    """
    arrivals = {
        (target, key.subject)
        for key in before.replaced
        if key.aspect == PLACEMENT
        and (target := PLACEMENT.require(proposal, *key[:2]).domain) != key.domain
    }
    for key in before.replaced:
        if key[:2] not in arrivals:
            for aspect in ruled_aspects(key):
                yield key if aspect == key.aspect else Key(key.domain, key.subject, aspect)


def _value(facts: Facts, key: Key, rule: FactRule) -> Any:
    """Returns the value of a key, or None if it has none or its resource is deleted."""
    winner = facts.winner(key)
    if winner is None:
        return None
    domain, subject, _ = key
    # The root domain has no existence, and that of another resource may not have arrived yet.
    if (
        rule.collection
        and not exists(facts, domain, subject)
        and facts.siblings(Key(domain, subject, EXISTENCE))
    ):
        return None
    return winner.body()
