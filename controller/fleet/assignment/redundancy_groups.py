"""Decides whether a node's redundancy group allows the node to be changed.

Invariant: a change starts on an available member only if fewer than `max_unavailable` members are unavailable.

Starting a change writes a record that makes the member unavailable: a rollout step, or else a permit (`permits.py`).
The check reads the commit that contains this write, so two changes cannot both take the last free place, and a new
leader knows about every change that its predecessor allowed.

A group consists of the nodes that one controller serves, so the check needs no other controller.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Final, NamedTuple

from controller.fleet.assignment.evidence import is_changing
from controller.fleet.assignment.record import read_assignment
from controller.fleet.assignment.report import LatestReport, read_latest_report
from controller.fleet.assignment.states import IN_PROGRESS, UNAVAILABLE
from controller.fleet.commands.targets import delivering_controller
from controller.fleet.connectivity.spectrum import Mode
from controller.fleet.domain_rules import path_to
from controller.fleet.lifecycle.stages import (
    COMMAND_ONLY_STAGES,
    LifecycleStage,
    get_lifecycle_stage,
)
from controller.fleet.state_view import (
    StateView,
    exists,
    find_node_placement,
    get_authority_table,
    summarize_names,
)
from federation.events.aspects import CHANGE_PERMIT, DOMAIN_SPEC, LIFECYCLE, LINK_STATE, NODE_SPEC
from federation.events.identifiers import Key
from souverix.internal.v1.assignment_pb2 import ChangePermit
from souverix.v1 import node_pb2

PERMITS: Final = "permits"

#: The connectivity modes in which a node receives a change, either immediately or at its next scheduled connection.
REACHABLE_MODES: Final[tuple[int, ...]] = (Mode.LIVE, Mode.DELAYED, Mode.EDGE_CACHED)

#: A degraded node still serves. If it counted as unavailable, a fully degraded group could be changed all at once.
SERVING_HEALTHS: Final = (node_pb2.RUNTIME_HEALTH_OK, node_pb2.RUNTIME_HEALTH_DEGRADED)

#: The maximum number of members that a message names.
MAX_NAMED_MEMBERS: Final = 3

#: Given a label and its value, returns the IDs of at least those nodes that have the label.
FindLabelledNodes = Callable[[str, str], Iterable[str]]


class GroupRule(NamedTuple):
    """A domain's declaration of redundancy groups."""

    domain: str
    label: str
    max_unavailable: int


class Group(NamedTuple):
    """A redundancy group. `name` is the value of the rule's label, and `controller` serves the members."""

    rule: GroupRule
    name: str
    controller: str | None


class Unavailability(NamedTuple):
    """Why a member is unavailable."""

    #: A predicate that completes a sentence about the node, such as "is offline".
    reason: str
    #: Whether a change is in progress, so the node is expected to return without help.
    is_change: bool = False
    #: When the controller started that change, in milliseconds since the epoch, or None if it did not.
    start_ms: int | None = None
    #: Whether the node may in fact be serving, because its health is unknown.
    may_be_serving: bool = False


class GroupStatus(NamedTuple):
    """The availability of a group's members, by node ID."""

    group: Group
    available: set[str]
    unavailable: dict[str, Unavailability]
    #: The domain of each member.
    domains: dict[str, str]

    def allows_change(self, node: str) -> bool:
        """Returns whether a change may start on a member.

        A member with unknown health holds back the others, but is not free to change. For example, both members of a
        pair report unknown health for a moment after their agents have restarted.
        """
        why = self.unavailable.get(node)
        if why is not None and not why.may_be_serving:
            return True
        return len(self.unavailable.keys() - {node}) < self.group.rule.max_unavailable

    def describe(self, state_view: StateView, reader_domain: str) -> str:
        """Returns a clause such as "oslo-b of redundancy group oslo is offline".

        The clause is for users of `reader_domain`, so it does not identify members outside that domain's subtree.
        """
        tree, clauses = get_authority_table(state_view), list[str]()
        for node, why in sorted(self.unavailable.items()):
            group = "" if clauses else f" of redundancy group {self.group.name}"
            if tree.is_within(self.domains[node], reader_domain):
                clauses.append(f"{node}{group} {why.reason}")
            else:
                clauses.append(f"a member{group} in another domain is unavailable")
        return summarize_names(clauses, MAX_NAMED_MEMBERS)


def find_group_rule(state_view: StateView, domain: str) -> GroupRule | None:
    """Returns the rule that groups a domain's nodes, which is the nearest declaration on its path, or None."""
    for ancestor in reversed(path_to(state_view, domain)):
        spec = DOMAIN_SPEC.read(state_view, ancestor, f"domains/{ancestor}")
        if spec is not None and (declaration := spec.redundancy_groups).label:
            return GroupRule(ancestor, declaration.label, declaration.max_unavailable or 1)
    return None


def find_group(
    state_view: StateView, rule: GroupRule | None, domain: str, node: str
) -> Group | None:
    """Returns the group of the node with the ID `node`, or None if it has none. `rule` is its domain's rule."""
    spec = NODE_SPEC.read(state_view, domain, f"nodes/{node}") if rule else None
    if rule is None or spec is None or not (name := spec.labels.get(rule.label)):
        return None
    return Group(rule, name, delivering_controller(get_authority_table(state_view), domain))


def read_group_status(
    state_view: StateView, group: Group, find_nodes: FindLabelledNodes
) -> GroupStatus:
    """Reads the availability of every member of a group. Retired nodes are not members."""
    status = GroupStatus(group, set(), {}, {})
    for node in find_nodes(group.rule.label, group.name):
        placement = find_node_placement(state_view, subject := f"nodes/{node}")
        if placement is None or not exists(state_view, domain := placement.domain, subject):
            continue
        if find_group(state_view, find_group_rule(state_view, domain), domain, node) != group:
            continue
        stage = get_lifecycle_stage(LIFECYCLE.read(state_view, domain, subject))
        if stage is LifecycleStage.RETIRED:
            continue
        status.domains[node] = domain
        if unavailability := _find_unavailability(state_view, domain, node, stage):
            status.unavailable[node] = unavailability
        else:
            status.available.add(node)
    return status


def is_observed(state_view: StateView, domain: str, node: str) -> bool:
    """Returns whether the log shows a node as connected, and has a report from it.

    A change must wait until it does. Otherwise, members that reconnect together would all still count as unavailable,
    and so could all be changed at once.
    """
    subject = f"nodes/{node}"
    return _is_connected(state_view, domain, subject) and bool(
        read_latest_report(state_view, domain, subject).actual.ByteSize()
    )


def is_busy(report: LatestReport) -> bool:
    """Returns whether a node reports an update in progress or a drain."""
    return is_changing(report) or _is_draining(report)


def permit_key(domain: str, node: str) -> Key[ChangePermit]:
    """Returns the key of the permit of the node with the ID `node`."""
    return Key(domain, f"{PERMITS}/{node}", CHANGE_PERMIT)


def read_permit(state_view: StateView, domain: str, node: str) -> ChangePermit:
    """Returns a copy of a node's permit record, which is empty if none was written."""
    return permit_key(domain, node).read(state_view) or ChangePermit()


def _is_connected(state_view: StateView, domain: str, subject: str) -> bool:
    link = LINK_STATE.read(state_view, domain, subject)
    return link is not None and link.mode in REACHABLE_MODES


def _is_draining(report: LatestReport) -> bool:
    return any(component.HasField("drain") for component in report.actual.components)


def _find_unavailability(
    state_view: StateView, domain: str, node: str, stage: LifecycleStage
) -> Unavailability | None:
    """Returns why a node is unavailable, or None if it is available.

    `GroupIndex.find_unavailable` evaluates the same conditions for many nodes, and must be kept in step.
    """
    subject = f"nodes/{node}"
    report = read_latest_report(state_view, domain, subject)
    if not report.actual.ByteSize():
        return Unavailability("has never reported")
    if not _is_connected(state_view, domain, subject):
        return Unavailability("is offline")
    if stage in COMMAND_ONLY_STAGES:
        return Unavailability("is out of service")
    steps = read_assignment(state_view, domain, subject).steps
    start_times_ms = [
        step.start_time.ToMilliseconds() for step in steps if step.state in IN_PROGRESS
    ]
    if (permit := read_permit(state_view, domain, node)).HasField("grant_time"):
        start_times_ms.append(permit.grant_time.ToMilliseconds())
    if start_times_ms or is_busy(report):
        reason = "is draining" if _is_draining(report) else "is being changed"
        return Unavailability(reason, is_change=True, start_ms=min(start_times_ms, default=None))
    if report.actual.runtime.health == node_pb2.RUNTIME_HEALTH_FAILED:
        return Unavailability("is not healthy")
    if any(step.state in UNAVAILABLE for step in steps):
        return Unavailability("has not recovered from an update")
    if report.actual.runtime.health not in SERVING_HEALTHS:
        return Unavailability("has unknown health", may_be_serving=True)
    return None
