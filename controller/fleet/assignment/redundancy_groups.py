"""Decides whether a node's redundancy group allows the node to be changed.

Invariant: a change starts on a serving member only if fewer than `max_unavailable` other members are unavailable.

Starting a change writes a record that makes the member unavailable: a rollout step, or else a permit (`permits.py`).
The check reads the commit that contains this write, so two changes cannot both take the last free place, and a new
leader knows about every change that its predecessor allowed.

A group consists of the nodes that one controller serves, so the check needs no other controller.
"""

from __future__ import annotations

from collections.abc import Callable, Container, Iterable
from typing import Final, NamedTuple

from controller.fleet.assignment.evidence import is_changing
from controller.fleet.assignment.record import read_assignment
from controller.fleet.assignment.report import LatestReport, read_latest_report
from controller.fleet.assignment.states import BROKEN_PHASES, IN_PROGRESS
from controller.fleet.commands.targets import delivering_controller
from controller.fleet.connectivity.spectrum import Mode
from controller.fleet.domain_rules import path_to
from controller.fleet.lifecycle.stages import COMMAND_ONLY_STAGES, LifecycleStage, get_lifecycle_stage
from controller.fleet.state_view import StateView, exists, find_node_placement, get_authority_table, summarize_names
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

#: The maximum length of a hook's reason in a message.
MAX_HOOK_REASON_LENGTH: Final = 100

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


class MemberFacts(NamedTuple):
    """The facts that determine a member's availability."""

    has_reported: bool
    is_connected: bool
    is_out_of_service: bool
    #: Whether the node has a step in progress or a permit, or reports an update in progress.
    is_changing: bool
    is_draining: bool
    has_broken_step: bool
    has_failed: bool
    has_serving_health: bool
    has_serving_component: bool


class Unavailability(NamedTuple):
    """Why a member is unavailable."""

    #: A predicate that completes a sentence about the node, such as "is offline".
    reason: str
    #: Whether a change is in progress, so the node is expected to return without help.
    is_change: bool = False
    #: When that change started, in milliseconds since the epoch, or None if unknown.
    start_ms: int | None = None
    #: Whether the node may in fact be serving, so that a change could interrupt the service.
    may_be_serving: bool = False
    #: Whether a connected node in service reports the health FAILED.
    has_failed: bool = False

    @property
    def is_being_repaired(self) -> bool:
        """Whether the node has failed and is being changed."""
        return self.has_failed and self.is_change


class GroupStatus(NamedTuple):
    """The availability of a group's members, by node ID."""

    group: Group
    available: set[str]
    unavailable: dict[str, Unavailability]
    #: The domain of each member.
    domains: dict[str, str]

    def find_blockers(self, node: str) -> dict[str, Unavailability]:
        """Returns the other members that count against the limit when a change is to start on `node`.

        A member that is down has no blockers. A member that is draining, soaking or of unknown health holds back the
        others, but may be the last one that serves, so it waits like an available member. A member of which only some
        components have failed must remain repairable, so it waits only for other repairs, which end by themselves.
        """
        own = self.unavailable.get(node)
        if own is not None and not own.may_be_serving:
            return {}
        needs_repair = own is not None and own.has_failed
        return {
            other: why
            for other, why in self.unavailable.items()
            if other != node and (why.is_being_repaired or not needs_repair)
        }

    def allows_change(self, node: str) -> bool:
        """Returns whether a change may start on a member, or a postponed change may go ahead."""
        return len(self.find_blockers(node)) < self.group.rule.max_unavailable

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


def find_group(state_view: StateView, rule: GroupRule | None, domain: str, node: str) -> Group | None:
    """Returns the group of the node with the ID `node`, or None if it has none. `rule` is its domain's rule."""
    spec = NODE_SPEC.read(state_view, domain, f"nodes/{node}") if rule else None
    if rule is None or spec is None or not (name := spec.labels.get(rule.label)):
        return None
    return Group(rule, name, delivering_controller(get_authority_table(state_view), domain))


def read_group_status(state_view: StateView, group: Group, find_nodes: FindLabelledNodes) -> GroupStatus:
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
        if unavailability := _read_unavailability(state_view, domain, node, stage):
            status.unavailable[node] = unavailability
        else:
            status.available.add(node)
    return status


def find_blocking_group(
    state_view: StateView, find_nodes: FindLabelledNodes, domain: str, node: str, excepted_groups: Container[str] = ()
) -> GroupStatus | None:
    """Returns the status of a node's group if the group does not allow a change of the node, or else None.

    Args:
        state_view: The state to read.
        find_nodes: Finds the group's members.
        domain: The node's domain.
        node: The node's ID.
        excepted_groups: The names of the groups whose limit does not apply.
    """
    group = find_group(state_view, find_group_rule(state_view, domain), domain, node)
    if group is None or group.name in excepted_groups:
        return None
    status = read_group_status(state_view, group, find_nodes)
    return None if status.allows_change(node) else status


def find_unavailability(facts: MemberFacts) -> Unavailability | None:
    """Returns why a member is unavailable, or None if it is available."""
    if not facts.has_reported:
        return Unavailability("has never reported")
    if not facts.is_connected:
        return Unavailability("is offline")
    if facts.is_out_of_service:
        return Unavailability("is out of service")
    is_change = facts.is_changing or facts.is_draining
    if is_change:
        reason = "is draining" if facts.is_draining else "is being changed"
    elif facts.has_failed:
        reason = "is not healthy"
    elif facts.has_broken_step:
        reason = "has not recovered from an update"
    elif not facts.has_serving_health:
        reason = "has unknown health"
    else:
        return None
    is_down = facts.has_broken_step or (facts.has_failed and not facts.has_serving_component)
    return Unavailability(reason, is_change=is_change, may_be_serving=not is_down, has_failed=facts.has_failed)


def has_serving_component(actual: node_pb2.ActualState) -> bool:
    """Returns whether any of a node's components is healthy or merely degraded."""
    return any(component.health in SERVING_HEALTHS for component in actual.components)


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


def _read_unavailability(state_view: StateView, domain: str, node: str, stage: LifecycleStage) -> Unavailability | None:
    """Applies `find_unavailability` to a node's records, and adds the details of a change in progress."""
    subject = f"nodes/{node}"
    report = read_latest_report(state_view, domain, subject)
    actual, steps = report.actual, read_assignment(state_view, domain, subject).steps
    start_times = [step.start_time for step in steps if step.state in IN_PROGRESS]
    if (permit := read_permit(state_view, domain, node)).HasField("grant_time"):
        start_times.append(permit.grant_time)
    why = find_unavailability(
        MemberFacts(
            has_reported=bool(actual.ByteSize()),
            is_connected=_is_connected(state_view, domain, subject),
            is_out_of_service=stage in COMMAND_ONLY_STAGES,
            is_changing=bool(start_times) or is_changing(report),
            is_draining=_is_draining(report),
            has_broken_step=any(step.state in BROKEN_PHASES for step in steps),
            has_failed=actual.runtime.health == node_pb2.RUNTIME_HEALTH_FAILED,
            has_serving_health=actual.runtime.health in SERVING_HEALTHS,
            has_serving_component=has_serving_component(actual),
        )
    )
    if why is None or not why.is_change:
        return why
    start_ms = min((time.ToMilliseconds() for time in start_times), default=None)
    if start_ms is None:
        # A hook can keep a drain open after the step has ended, and the agent also makes changes on its own.
        updates = (update for component in actual.components for update in component.updates[:1])
        start_ms = max((update.start_time.ToMilliseconds() for update in updates), default=None)
    if hook_reason := "; ".join(filter(None, (component.drain.reason for component in actual.components))):
        why = why._replace(reason=f"{why.reason} ({hook_reason[:MAX_HOOK_REASON_LENGTH]})")
    return why._replace(start_ms=start_ms)
