"""Detects redundancy groups that block changes, and groups that no single controller can protect."""

import shlex
from collections import defaultdict
from collections.abc import Iterator

import numpy as np

from controller.features.attention.conditions import AttentionKind, Condition
from controller.features.attention.probe import Cadence, ProbeContext, probe
from controller.fleet.assignment.redundancy_groups import (
    MAX_NAMED_MEMBERS,
    Group,
    GroupRule,
    GroupWait,
    Unavailability,
    find_group_rule,
    read_group_status,
)
from controller.fleet.attention.rules import Severity
from controller.fleet.state_view import summarize_names
from controller.readmodel.snapshot import Snapshot
from souverix.v1 import attention_pb2

#: How long a change may keep a member unavailable before its group counts as blocked.
SLOW_CHANGE_MS = 3_600_000

REDUNDANCY_GROUP_BLOCKED = AttentionKind(
    attention_pb2.ATTENTION_KIND_REDUNDANCY_GROUP_BLOCKED,
    weight=10,
    title="Redundancy group {id} blocks changes",
    group_title="{count} redundancy groups in {domain} block changes",
    has_start_time=False,
    from_log=False,
    needs_link=True,
)
REDUNDANCY_GROUP_SPLIT = AttentionKind(
    attention_pb2.ATTENTION_KIND_REDUNDANCY_GROUP_SPLIT,
    weight=10,
    title="Redundancy group {id} spans controllers",
    group_title="{count} redundancy groups in {domain} span controllers",
    has_start_time=False,
    from_log=False,
)


@probe(cadence=Cadence.SLOW)
def probe_redundancy_groups(context: ProbeContext) -> Iterator[Condition | None]:
    """Checks the groups of every domain that declares a grouping label."""
    state = context.replica.state
    for domain in list(state.authority.records):
        rule = find_group_rule(state, domain)
        if rule is not None and rule.domain == domain and context.replica.nodes.groups.is_ready:
            yield from _check_groups(context, rule)
        yield None


def _check_groups(context: ProbeContext, rule: GroupRule) -> Iterator[Condition | None]:
    """Checks the groups of one rule. Only groups that have reached their limit are read from the log."""
    nodes, controllers = context.replica.nodes, defaultdict(list)
    domains_by_controller = nodes.groups.find_domains(rule)
    for controller, domains in domains_by_controller.items():
        snapshot = Snapshot(nodes.columns, context.now_ms, {})
        rows, codes = nodes.groups.find_members(snapshot, rule.label, domains)
        names = nodes.groups.get_group_names(rule.label).values
        counts = np.bincount(codes[nodes.groups.read_members(snapshot, rows).is_unavailable])
        for code in np.flatnonzero(counts >= rule.max_unavailable).tolist():
            yield _check_blocked(context, Group(rule, names[code], controller))
        for code in np.unique(codes).tolist() if len(domains_by_controller) > 1 else ():
            controllers[names[code]].append(controller or "")
        yield None
    for name, controller_ids in controllers.items():
        if len(controller_ids) > 1:
            yield _build_condition(
                context,
                REDUNDANCY_GROUP_SPLIT,
                Group(rule, name, None),
                rule.domain,
                f"the members are served by {summarize_names(sorted(controller_ids), MAX_NAMED_MEMBERS)}, "
                "and each controller counts only its own nodes; move the members to one controller, or "
                f"give them different values of the label {rule.label}",
            )


def _check_blocked(context: ProbeContext, group: Group) -> Condition | None:
    """Reports a group in which some members cannot be changed until someone repairs the others."""
    replica, rule = context.replica, group.rule
    status = read_group_status(replica.state, group, replica.nodes.groups.find_nodes)
    waits = {
        node: wait
        for node in sorted(status.domains)
        if (wait := status.find_wait(node, None))
        and sum(_is_lasting(why, context.now_ms) for why in wait.blockers.values()) >= rule.max_unavailable
    }
    if not waits:
        return None
    # Raise the item where the members are, so that users of that site can see it.
    tree = replica.state.authority
    site = tree.find_domain_served_by(group.controller or "")
    domain = site if site and tree.is_within(site, rule.domain) else rule.domain
    blockers = {partner: why for wait in waits.values() for partner, why in wait.blockers.items()}
    reason = GroupWait(group, blockers, status.domains).describe(replica.state, domain)
    return _build_condition(
        context,
        REDUNDANCY_GROUP_BLOCKED,
        group,
        domain,
        f"{summarize_names(list(waits), MAX_NAMED_MEMBERS)} cannot be changed, because "
        f"{reason}; repair or delete the unavailable nodes, or accept an outage with "
        f"`souverixctl rollout override POLICY --group {shlex.quote(group.name)} --reason REASON`",
    )


def _is_lasting(why: Unavailability, now_ms: int) -> bool:
    """Returns whether a member is unlikely to return without help. A node's clock can be wrong in either direction."""
    return not why.is_change or why.start_ms is None or abs(now_ms - why.start_ms) >= SLOW_CHANGE_MS


def _build_condition(context: ProbeContext, kind: AttentionKind, group: Group, domain: str, message: str) -> Condition:
    node_filter = shlex.quote(f'labels.{group.rule.label} = "{group.name}"')
    return Condition(
        kind,
        domain,
        f"redundancyGroups/{group.name}",
        Severity.MEDIUM,
        context.now_ms,
        message,
        f"souverixctl get nodes --domain {domain} --filter {node_filter}",
        about=group.name,
    )
