"""Admission checks that keep a user from joining another domain's redundancy group. They raise `AccessDenied`.

An unavailable member blocks the changes of all other members. A write that adds a node to a group therefore needs the
operator role in every domain that has a member.

A TPM on an endorsement key list counts as a member until it has enrolled, because enrollment has no caller to check.
Join tokens need no check: a token enrolls nodes only into a controller's own domain, and its creator has the role in
that whole subtree, which contains all of the controller's groups.
"""

from collections.abc import Iterator

from controller.auth.roles import Role
from controller.errors.exceptions import AccessDenied
from controller.fleet.assignment.redundancy_groups import Group, GroupRule, find_group, find_group_rule
from controller.fleet.commands.targets import delivering_controller
from controller.fleet.enrollment.hardware import ENTRIES, read_key_entry
from controller.fleet.lifecycle.stages import LifecycleStage, get_lifecycle_stage
from controller.fleet.state_view import StateView, exists, find_node_placement, get_subject_domains
from controller.readmodel.redundancy_groups import GroupIndex
from controller.rpc.admission.change import RecordChange
from federation.errors import WrongState
from federation.events.aspects import ENDORSEMENT_KEY, LIFECYCLE, NODE_SPEC
from souverix.internal.v1 import records_pb2
from souverix.v1 import domain_pb2, endorsement_pb2


def check_node(change: RecordChange) -> None:
    """Checks a node's creation, a change of its labels, and its return from retirement."""
    _check_node(change, change.key.domain)


def check_move(change: RecordChange[records_pb2.Placement]) -> None:
    """Checks a node move, because another rule or controller can apply in the target domain."""
    if change.new_value.domain != change.key.domain:
        _check_node(change, change.new_value.domain)


def check_endorsement_key(change: RecordChange[endorsement_pb2.EndorsementKeySpec]) -> None:
    """Checks the labels of the node that a listed TPM would enroll."""
    domain, old, new = change.key.domain, change.old, change.new
    rule = find_group_rule(change.after, domain)
    if rule is None or new is None or not (name := new.labels.get(rule.label)):
        return
    if old is None or (old.node, old.labels.get(rule.label)) != (new.node, name):
        _require_operator(change, Group(rule, name, delivering_controller(change.after.state.authority, domain)))


def check_rule(change: RecordChange[domain_pb2.DomainSpec]) -> None:
    """Checks the removal of a domain's own rule, which puts its nodes into the groups of an ancestor's rule.

    Declaring a rule needs no check, because its groups lie within the caller's subtree.
    """
    domain, index = change.key.domain, change.nodes.groups
    if change.old is None or change.new is None:
        return
    old_rule, rule = find_group_rule(change.before, domain), find_group_rule(change.after, domain)
    if old_rule is None or rule is None or rule == old_rule or rule.domain == domain:
        return
    for controller, domains in index.find_domains(old_rule).items():
        if _find_foreign_domains(change, rule, controller):
            names = _require_index(change).list_values(rule.label, domains)
            names.update(_iter_unindexed_values(change, rule.label, domains))
            for name in sorted(names):
                _require_operator(change, Group(rule, name, controller))


def _check_node(change: RecordChange, new_domain: str) -> None:
    old_domain, subject, _ = change.key
    group = _read_membership(change.after, new_domain, subject)
    if group is not None and group != _read_membership(change.before, old_domain, subject):
        _require_operator(change, group)


def _read_membership(state_view: StateView, domain: str, subject: str) -> Group | None:
    """Returns a node's group, or None if it has none, does not exist in `domain`, or is retired."""
    spec = NODE_SPEC.read(state_view, domain, subject)
    if spec is None or not spec.labels:
        return None
    group = find_group(state_view, find_group_rule(state_view, domain), domain, subject.partition("/")[2])
    if group is None or not exists(state_view, domain, subject):
        return None
    return None if get_lifecycle_stage(LIFECYCLE.read(state_view, domain, subject)) is LifecycleStage.RETIRED else group


def _require_operator(change: RecordChange, group: Group) -> None:
    """Raises `AccessDenied` if the group has a member in a domain where the caller is not an operator.

    The error names neither the member nor its domain.
    """
    rule, state_view = group.rule, change.before
    domains = _find_foreign_domains(change, rule, group.controller)
    if not domains:
        return
    unindexed_names = change.memoize(
        (_iter_unindexed_values, rule, group.controller),
        lambda: set(_iter_unindexed_values(change, rule.label, domains)),
    )
    if group.name in unindexed_names or any(
        (placement := find_node_placement(state_view, f"nodes/{node}"))
        and placement.domain in domains
        and _read_membership(state_view, placement.domain, f"nodes/{node}") == group
        for node in _require_index(change).find_nodes(rule.label, group.name)
    ):
        raise AccessDenied(
            f"redundancy group {group.name} has members in another domain, and {change.caller.principal} needs the "
            "operator role there to add a node to it",
            principal=change.caller.principal,
            role=Role.OPERATOR.label,
            next_step=f"use another value for the label {rule.label}, or ask an operator of {rule.domain}",
        )


def _find_foreign_domains(change: RecordChange, rule: GroupRule, controller: str | None) -> set[str]:
    """Returns the domains that share a controller's groups under `rule`, and in which the caller is not an operator."""
    if change.has_role(Role.OPERATOR, rule.domain):
        return set()
    return change.memoize(
        (_find_foreign_domains, rule, controller),
        lambda: {
            domain
            for domain in change.nodes.groups.find_domains(rule).get(controller, ())
            if not change.has_role(Role.OPERATOR, domain)
        },
    )


def _iter_unindexed_values(change: RecordChange, label: str, domains: set[str]) -> Iterator[str]:
    """Yields the values of `label` in `domains` that the node index lacks.

    They are on the nodes that this commit writes, and on the endorsement key entries whose nodes do not exist yet.
    """
    proposal, state = change.after, change.after.state
    entries = {(domain, subject) for domain in domains for subject in state.iter_subjects(domain, ENTRIES)}
    for domain, subject, aspect in proposal.list_written_keys():
        if domain not in domains:
            continue
        if aspect == ENDORSEMENT_KEY:
            entries.add((domain, subject))
        elif aspect == NODE_SPEC and (group := _read_membership(proposal, domain, subject)):
            yield group.name
    for domain, subject in entries:
        entry = read_key_entry(proposal, domain, subject)
        if entry and (value := entry.labels.get(label)) and not get_subject_domains(state, f"nodes/{entry.node}"):
            yield value


def _require_index(change: RecordChange) -> GroupIndex:
    """Returns the index of redundancy groups. Raises `WrongState` while it is incomplete."""
    if not change.nodes.groups.is_ready:
        raise WrongState("this controller is still indexing its nodes; try again shortly", domain=change.key.domain)
    return change.nodes.groups
