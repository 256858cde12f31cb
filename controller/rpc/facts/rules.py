"""The rule of each kind of fact that clients write: its role, its autonomy and its checks (docs/decisions/0089).

`writes.py` applies the rules to whatever a request has drafted, so they hold for every method, also for the restoration
of a conflict's value and for a forwarded write. A kind without a rule has no conflicts, and only its own methods write
it.
"""

from __future__ import annotations

from collections.abc import Callable, Hashable, Iterator
from typing import Any, Final, NamedTuple

from google.protobuf.message import Message

from controller.auth.caller import Caller
from controller.auth.methods import method_of
from controller.auth.roles import Role
from controller.fleet.facts import Facts, body_of, exists
from controller.replica.node_rules import (
    OPERATE,
    POLICIES,
    POLICIES_AND_VERSIONS,
    VERSIONS,
    Permissions,
    check_autonomy,
)
from controller.replica.replica import Replica
from controller.replica.writes import WriteContext
from controller.rpc.facts import (
    approval_checks,
    freeze_checks,
    policy_checks,
    rollout_checks,
    supply_gate,
)
from controller.rpc.facts import checks as fact_checks
from controller.rpc.facts.change import FactChange, FactsAtMark
from federation.events.identifiers import Key
from federation.writes.proposal import Proposal


class FactRule(NamedTuple):
    """The rule of one kind of fact."""

    #: The least role in the fact's domain. Checks may ask for more.
    role: Role
    #: What an autonomous controller needs to write it in place of the master-of-record. Checks may ask for more.
    permissions: Permissions
    #: Each raises a core error to refuse a change.
    checks: tuple[Callable[[FactChange], None], ...] = ()
    #: The collection of the resources with which such a value is created and deleted. Empty: none.
    collection: str = ""


#: The rules by aspect. A change of `existence` is a change of the values of its collection.
RULES: Final[dict[str, FactRule]] = {
    "node_spec": FactRule(
        Role.OPERATOR,
        OPERATE,
        (policy_checks.check_node_spec, approval_checks.check_node),
        collection="nodes",
    ),
    "desired_state": FactRule(
        Role.OPERATOR,
        (),
        (
            fact_checks.check_autonomy_for_desired_state,
            supply_gate.check_desired_state,
            policy_checks.check_desired_state,
            approval_checks.check_node,
        ),
        collection="nodes",
    ),
    "placement": FactRule(
        Role.OPERATOR,
        OPERATE,
        (
            fact_checks.check_move,
            policy_checks.check_move,
            freeze_checks.check_move,
            approval_checks.check_move,
        ),
    ),
    "lifecycle": FactRule(Role.OPERATOR, OPERATE, (fact_checks.check_lifecycle,)),
    "drift_waiver": FactRule(Role.OPERATOR, POLICIES),
    "attestation_baseline": FactRule(
        Role.DOMAIN_ADMIN, (), (fact_checks.check_autonomy_for_baseline,)
    ),
    "command": FactRule(
        Role.OPERATOR,
        (),
        (
            supply_gate.check_command,
            policy_checks.check_command,
            approval_checks.check_command,
            freeze_checks.check_command,
        ),
    ),
    "relationship": FactRule(
        Role.OPERATOR, OPERATE, (fact_checks.check_edge,), collection="relationships"
    ),
    "artifact": FactRule(
        Role.OPERATOR,
        VERSIONS,
        (
            fact_checks.check_measurements,
            policy_checks.check_artifact,
            policy_checks.check_supply_policy,
            approval_checks.check_artifact,
        ),
        collection="artifacts",
    ),
    "policy": FactRule(
        Role.DOMAIN_ADMIN,
        POLICIES,
        (
            fact_checks.check_autonomy_for_versions,
            supply_gate.check_policy,
            policy_checks.check_policy,
            approval_checks.check_policy,
            approval_checks.check_named_policy,
        ),
        collection="policies",
    ),
    "rollout": FactRule(
        Role.DOMAIN_ADMIN,
        POLICIES_AND_VERSIONS,
        (
            supply_gate.check_rollout,
            policy_checks.check_rollout,
            rollout_checks.check_undo,
            rollout_checks.check_edit,
        ),
        collection="rollouts",
    ),
    "rollout_order": FactRule(
        Role.DOMAIN_ADMIN, POLICIES_AND_VERSIONS, (rollout_checks.check_order,)
    ),
    "domain_spec": FactRule(
        Role.DOMAIN_ADMIN,
        OPERATE,
        (fact_checks.check_domain_existence,),
        collection="domains",
    ),
    "role_binding": FactRule(
        Role.DOMAIN_ADMIN, POLICIES, (fact_checks.check_binding,), collection="bindings"
    ),
    "supply_policy": FactRule(Role.DOMAIN_ADMIN, POLICIES, (policy_checks.check_supply_policy,)),
    "attestation_policy": FactRule(Role.DOMAIN_ADMIN, POLICIES),
}

_VALUES_OF: Final = {
    rule.collection: [aspect for aspect in RULES if RULES[aspect].collection == rule.collection]
    for rule in RULES.values()
}


def ruled_aspects(key: Key) -> list[str]:
    """Returns the aspects whose rules hold for a write of a key."""
    if key.aspect == "existence":
        return _VALUES_OF.get(key.subject.partition("/")[0], [])
    return [key.aspect] if key.aspect in RULES else []


class RuleCheck:
    """Applies the rules to what one request drafts in a proposal from now on."""

    def __init__(
        self, replica: Replica, caller: Caller, request: Message, proposal: Proposal
    ) -> None:
        self._authorizer = replica.authorizer
        self._nodes = replica.nodes
        self._caller = caller
        self._request = request
        self._checked = proposal.mark()
        self._granted: set[tuple[Role, str]] = set()
        self._computed: dict[Hashable, Any] = {}

    def __call__(self, draft: WriteContext) -> None:
        """Checks what was drafted since the last call that passed. Raises core errors: the drafts must be reverted."""
        proposal = draft.proposal
        before = FactsAtMark(proposal, self._checked)
        for key in dict.fromkeys(_changed(proposal, before)):
            rule = RULES[key.aspect]
            self._require(rule.role, key, proposal)
            old, new = _value(before, key, rule), _value(proposal, key, rule)
            check_autonomy(draft, rule.permissions)
            if old is None and new is None:
                continue
            change = FactChange(
                key,
                old,
                new,
                before,
                draft,
                self._caller,
                self._request,
                self._authorizer,
                self._nodes,
                self._computed,
            )
            for check in rule.checks:
                check(change)
        self._checked = proposal.mark()

    def _require(self, role: Role, key: Key, proposal: Proposal) -> None:
        domain = key.domain
        if key.aspect == "domain_spec" and domain not in proposal.state.authority.records:
            # A new domain has its place in the tree only once it is committed.
            domain = body_of(proposal, key).parent
        if (role, domain) not in self._granted:
            action = f"{method_of(self._request)} (writing the {key.aspect} of {key.subject})"
            self._authorizer.require(role, action, self._caller, domain)
            self._granted.add((role, domain))


def _changed(proposal: Proposal, before: FactsAtMark) -> Iterator[Key]:
    """Yields the keys whose rules hold for the drafts. A move is one change, of the placement in the old domain: what
    it writes into the new domain is only carried there.
    """
    arrivals = {
        (target, key.subject)
        for key in before.replaced
        if key.aspect == "placement" and (target := body_of(proposal, key).domain) != key.domain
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
        and facts.siblings(Key(domain, subject, "existence"))
    ):
        return None
    return winner.body()
