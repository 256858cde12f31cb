"""Decides whether a node's redundancy group allows the node to be changed.

Invariant: a change touches a working component only if fewer than `max_unavailable` partners cannot take over its work.

A partner can take over if it is connected, idle, and healthy in the working components that the change touches. For
example, the exporters of both members of a pair have failed. An update of `sip` then goes to one member at a time, and
waits if the partner is offline or its `sip` has failed. An update of the exporter touches nothing that works, so it is
a *repair*, which waits only for the repair of a partner.

Every change needs a permit (`dispatch/permits.py`), which makes the member unavailable. The check reads the commit that
grants the permit, so two changes cannot both take the last free place, and a new leader knows about every change that
its predecessor allowed. A step without a permit is only a *proposal* of the master-of-record. It keeps further changes
from being proposed, but stops none that is already recorded.

A group consists of the nodes that one controller serves, so the check needs no other controller.
"""

from collections.abc import Callable, Collection, Container, Iterable
from typing import Final, NamedTuple

from controller.fleet.assignment.evidence import has_started, is_changing
from controller.fleet.assignment.record import Step, read_assignment
from controller.fleet.assignment.report import LatestReport, read_latest_report
from controller.fleet.assignment.states import AWAITING_RESULT, BROKEN_PHASES, IN_PROGRESS
from controller.fleet.commands.delivery import DeliveryTarget
from controller.fleet.commands.messages import get_delivery_key, get_delivery_state
from controller.fleet.commands.targets import delivering_controller
from controller.fleet.connectivity.spectrum import Mode
from controller.fleet.domain_rules import path_to
from controller.fleet.lifecycle.stages import COMMAND_ONLY_STAGES, LifecycleStage, get_lifecycle_stage
from controller.fleet.state_view import (
    StateView,
    committed_state,
    exists,
    find_node_placement,
    get_authority_table,
    summarize_names,
)
from federation.events.aspects import CHANGE_PERMIT, DOMAIN_SPEC, LIFECYCLE, LINK_STATE, NODE_SPEC
from federation.events.identifiers import Key
from souverix.internal.v1.assignment_pb2 import ChangePermit
from souverix.v1 import command_pb2, node_pb2

PERMITS: Final = "permits"

#: The connectivity modes in which a node receives a change, either immediately or at its next scheduled connection.
REACHABLE_MODES: Final[tuple[int, ...]] = (Mode.LIVE, Mode.DELAYED, Mode.EDGE_CACHED)

#: A degraded node still serves. If it counted as unavailable, a fully degraded group could be changed all at once.
SERVING_HEALTHS: Final = (node_pb2.RUNTIME_HEALTH_OK, node_pb2.RUNTIME_HEALTH_DEGRADED)

#: The maximum number of members or components that a message names.
MAX_NAMED_MEMBERS: Final = 3

#: The maximum length of a hook's reason in a message.
MAX_HOOK_REASON_LENGTH: Final = 100

#: Given a label and its value, returns the IDs of at least those nodes that have the label.
FindLabelledNodes = Callable[[str, str], Iterable[str]]

#: The names of the components that a change touches, or None if it can affect the whole node.
Touched = Collection[str] | None

#: The name and health of each component that reports its health.
ComponentHealths = tuple[tuple[str, int], ...]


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


class ComponentActivity(NamedTuple):
    """What a node reports about the work of its components. Many nodes have the same value."""

    healths: ComponentHealths = ()
    #: Whether a component's update is in progress.
    is_changing: bool = False
    #: Whether a component is draining for any kind of change, and so may be rejecting new work.
    is_draining: bool = False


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
    component_healths: ComponentHealths


class Unavailability(NamedTuple):
    """Why a member is unavailable."""

    #: A predicate that completes a sentence about the node, such as "is offline".
    reason: str
    #: Whether a change is in progress, so the node is expected to return without help.
    is_change: bool = False
    #: When that change started, in milliseconds since the epoch, or None if unknown.
    start_ms: int | None = None
    #: Whether the node is connected and in service, so that its report describes its work.
    is_present: bool = False
    #: Whether such a node reports the health FAILED.
    has_failed: bool = False
    #: Whether such a node would be unavailable even without a change in progress.
    is_unhealthy: bool = False

    @property
    def is_being_repaired(self) -> bool:
        """Whether the node has failed and is being changed."""
        return self.has_failed and self.is_change

    @property
    def is_idle(self) -> bool:
        """Whether the node is unavailable only because of its health."""
        return self.is_present and not self.is_change


class Member(NamedTuple):
    """The state of a group's member."""

    #: None if the member is available.
    why: Unavailability | None
    healths: ComponentHealths

    def waits_for(self, partner: Member, touched: Touched) -> bool:
        """Returns whether `partner` counts against the group's limit when a change is to start on this member."""
        own, other = self.why, partner.why
        if other is None or (own is not None and not own.is_present):
            return False
        at_risk = self._find_components_at_risk(touched)
        if at_risk is None:
            return False
        if not at_risk and own is not None and own.has_failed:
            return other.is_being_repaired
        partner_failed = partner._select(node_pb2.RUNTIME_HEALTH_FAILED)
        # A problem that no component explains can affect all of them. Two unhealthy members must still take turns.
        is_explained = bool(partner_failed) or (own is not None and own.is_unhealthy)
        return not (
            at_risk
            and other.is_idle
            and is_explained
            and at_risk.isdisjoint(partner_failed)
            and at_risk & self._select(*SERVING_HEALTHS) <= partner._select(*SERVING_HEALTHS)
        )

    def _find_components_at_risk(self, touched: Touched) -> set[str] | None:
        """Returns the components that may be working and that a change can interrupt, or None if it changes nothing."""
        if touched is not None and not touched:
            return None
        names, failed = {name for name, _ in self.healths}, self._select(node_pb2.RUNTIME_HEALTH_FAILED)
        if self.why is not None and self.why.has_failed and not (failed or self._select(*SERVING_HEALTHS)):
            return set()  # Only the node's own health is known.
        # A component without a health, such as a stored configuration, may be used by any other component.
        return (set(touched) if touched is not None and names.issuperset(touched) else names) - failed

    def _select(self, *healths: int) -> set[str]:
        return {name for name, health in self.healths if health in healths}


class GroupWait(NamedTuple):
    """The partners for which a change waits, by node ID."""

    group: Group
    blockers: dict[str, Unavailability]
    #: The domain of each member.
    domains: dict[str, str]

    def describe(self, state_view: StateView, reader_domain: str) -> str:
        """Returns a clause such as "oslo-b of redundancy group oslo is offline".

        The clause is for users of `reader_domain`, so it does not identify members outside that domain's subtree.
        """
        tree, clauses = get_authority_table(state_view), list[str]()
        for node, why in sorted(self.blockers.items()):
            group = "" if clauses else f" of redundancy group {self.group.name}"
            if tree.is_within(self.domains[node], reader_domain):
                clauses.append(f"{node}{group} {why.reason}")
            else:
                clauses.append(f"a member{group} in another domain is unavailable")
        return summarize_names(clauses, MAX_NAMED_MEMBERS)


class GroupStatus(NamedTuple):
    """The state of a group's members, by node ID."""

    group: Group
    members: dict[str, Member]
    #: The domain of each member.
    domains: dict[str, str]

    def find_wait(self, node: str, touched: Touched) -> GroupWait | None:
        """Returns why a change of `node` may not start, or go ahead after it was postponed. None if it may."""
        own = self.members.get(node, Member(None, ()))
        blockers = {
            name: partner.why
            for name, partner in self.members.items()
            if partner.why is not None and name != node and own.waits_for(partner, touched)
        }
        is_full = len(blockers) >= self.group.rule.max_unavailable
        return GroupWait(self.group, blockers, self.domains) if is_full else None


def find_group_rule(state_view: StateView, domain: str) -> GroupRule | None:
    """Returns the rule that groups a domain's nodes, which is the nearest declaration on its path, or None."""
    for ancestor in reversed(path_to(state_view, domain)):
        key = Key(ancestor, f"domains/{ancestor}", DOMAIN_SPEC)
        if (spec := key.read(state_view)) is None:
            continue
        label, max_unavailable = spec.redundancy_groups.label, spec.redundancy_groups.max_unavailable
        if max_unavailable and not label:
            # An invalid merge: one side has removed the label, and the other has set a limit. The groups stay.
            label = max(write.body().redundancy_groups.label for write in state_view.siblings(key))
        if label:
            return GroupRule(ancestor, label, max_unavailable or 1)
    return None


def find_group(state_view: StateView, rule: GroupRule | None, domain: str, node: str) -> Group | None:
    """Returns the group of the node with the ID `node`, or None if it has none. `rule` is its domain's rule."""
    spec = NODE_SPEC.read(state_view, domain, f"nodes/{node}") if rule else None
    if rule is None or spec is None or not (name := spec.labels.get(rule.label)):
        return None
    return Group(rule, name, delivering_controller(get_authority_table(state_view), domain))


class GroupStatuses:
    """Reads the status of each group once. Report the steps and permits that are drafted afterwards."""

    def __init__(self, state_view: StateView, find_nodes: FindLabelledNodes) -> None:
        self._state_view, self._find_nodes = state_view, find_nodes
        self._statuses: dict[tuple[Group, bool], GroupStatus] = {}

    def read(self, group: Group, *, counts_proposals: bool) -> GroupStatus:
        """See `read_group_status`."""
        if (key := (group, counts_proposals)) not in self._statuses:
            self._statuses[key] = read_group_status(
                self._state_view, group, self._find_nodes, counts_proposals=counts_proposals
            )
        return self._statuses[key]

    def refresh(self, node: str) -> None:
        """Reads the node with the ID `node` again, after a step or permit has been drafted for it."""
        for (_, counts_proposals), status in self._statuses.items():
            if domain := status.domains.get(node):
                status.members[node] = _read_member(self._state_view, domain, node, counts_proposals=counts_proposals)

    def assume_changing(self, node: str) -> None:
        """Counts the node with the ID `node` as being changed, for a forecast that drafts no permits."""
        for status in self._statuses.values():
            if member := status.members.get(node):
                why = member.why or Unavailability("is being changed", is_present=True)
                status.members[node] = member._replace(why=why._replace(is_change=True))


def read_group_status(
    state_view: StateView, group: Group, find_nodes: FindLabelledNodes, *, counts_proposals: bool = True
) -> GroupStatus:
    """Reads the availability of every member of a group. Retired nodes are not members.

    `counts_proposals` is whether a step that has neither a permit nor started makes its node unavailable.
    """
    status = GroupStatus(group, {}, {})
    for node in find_nodes(group.rule.label, group.name):
        placement = find_node_placement(state_view, subject := f"nodes/{node}")
        if placement is None or not exists(state_view, domain := placement.domain, subject):
            continue
        if find_group(state_view, find_group_rule(state_view, domain), domain, node) != group:
            continue
        if get_lifecycle_stage(LIFECYCLE.read(state_view, domain, subject)) is not LifecycleStage.RETIRED:
            status.domains[node] = domain
            status.members[node] = _read_member(state_view, domain, node, counts_proposals=counts_proposals)
    return status


def find_group_wait(
    state_view: StateView,
    find_nodes: FindLabelledNodes,
    domain: str,
    node: str,
    touched: Touched,
    excepted_groups: Container[str] = (),
) -> GroupWait | None:
    """Returns why a node's group does not allow a change of the node, or None if it does.

    Args:
        state_view: The state to read.
        find_nodes: Finds the group's members.
        domain: The node's domain.
        node: The node's ID.
        touched: The components that the change touches.
        excepted_groups: The names of the groups whose limit does not apply.
    """
    group = find_group(state_view, find_group_rule(state_view, domain), domain, node)
    if group is None or group.name in excepted_groups:
        return None
    return read_group_status(state_view, group, find_nodes).find_wait(node, touched)


def find_touched_components(action: command_pb2.Action) -> tuple[str] | None:
    """Returns the components that a command can interrupt. Only the restart of a component spares the others."""
    return (action.restart.component,) if action.restart.component else None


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
        failed = [name for name, health in facts.component_healths if health == node_pb2.RUNTIME_HEALTH_FAILED]
        reason = f"is not healthy ({summarize_names(failed, MAX_NAMED_MEMBERS)} failed)" if failed else "is not healthy"
    elif facts.has_broken_step:
        reason = "has not recovered from an update"
    elif not facts.has_serving_health:
        reason = "has unknown health"
    else:
        return None
    is_unhealthy = facts.has_failed or facts.has_broken_step or not facts.has_serving_health
    return Unavailability(
        reason, is_change=is_change, is_present=True, has_failed=facts.has_failed, is_unhealthy=is_unhealthy
    )


def read_component_activity(actual: node_pb2.ActualState) -> ComponentActivity:
    """Summarizes the components of a report."""
    report = LatestReport(actual)
    healths = tuple([(component.name, component.health) for component in actual.components if component.health])
    return ComponentActivity(healths, is_changing(report), _is_draining(report))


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


def _awaits_return_after_loss(state_view: StateView, domain: str, subject: str) -> bool:
    """Returns whether a node that connects on a schedule was last seen before its controller was restored or rebuilt.

    Such a node counts as connected for a whole interval, during which it may run a command that the log has lost.
    """
    write = state_view.winner(Key(domain, subject, LINK_STATE))
    if write is None or write.body().mode != Mode.EDGE_CACHED.value:
        return False
    streams = committed_state(state_view).stream_directory.list_written_by(write.origin.controller)
    return any(stream.origin.incarnation > write.origin.incarnation for stream in streams)


def _is_draining(report: LatestReport) -> bool:
    return any(component.HasField("drain") for component in report.actual.components)


def _has_reached_node(state_view: StateView, domain: str, node: str, step: Step, report: LatestReport) -> bool:
    if step.state not in AWAITING_RESULT or has_started(step, report):
        return True
    key = get_delivery_key(DeliveryTarget(domain, step.command_id, node))
    return bool(step.command_id) and get_delivery_state(state_view, key) != command_pb2.DELIVERY_STATE_PENDING


def _read_member(state_view: StateView, domain: str, node: str, *, counts_proposals: bool) -> Member:
    """Applies `find_unavailability` to a node's records, and adds the details of a change in progress."""
    subject = f"nodes/{node}"
    report = read_latest_report(state_view, domain, subject)
    actual, steps = report.actual, read_assignment(state_view, domain, subject).steps
    stage = get_lifecycle_stage(LIFECYCLE.read(state_view, domain, subject))
    start_times = [
        step.start_time
        for step in steps
        if step.state in IN_PROGRESS and (counts_proposals or _has_reached_node(state_view, domain, node, step, report))
    ]
    if (permit := read_permit(state_view, domain, node)).HasField("grant_time"):
        start_times.append(permit.grant_time)
    healths, is_updating, is_draining = read_component_activity(actual)
    why = find_unavailability(
        MemberFacts(
            has_reported=bool(actual.ByteSize()),
            is_connected=_is_connected(state_view, domain, subject),
            is_out_of_service=stage in COMMAND_ONLY_STAGES,
            is_changing=bool(start_times) or is_updating,
            is_draining=is_draining,
            has_broken_step=any(step.state in BROKEN_PHASES for step in steps),
            has_failed=actual.runtime.health == node_pb2.RUNTIME_HEALTH_FAILED,
            has_serving_health=actual.runtime.health in SERVING_HEALTHS,
            component_healths=healths,
        )
    )
    if (why is None or why.is_idle) and _awaits_return_after_loss(state_view, domain, subject):
        why = why or Unavailability("", is_present=True)
        return Member(why._replace(reason="has not connected since a restore", is_change=True), healths)
    if why is None or not why.is_change:
        return Member(why, healths)
    start_ms = min((time.ToMilliseconds() for time in start_times), default=None)
    if start_ms is None:
        # A hook can keep a drain open after the step has ended, and the agent also makes changes on its own.
        updates = (update for component in actual.components for update in component.updates[:1])
        start_ms = max((update.start_time.ToMilliseconds() for update in updates), default=None)
    if hook_reason := "; ".join(filter(None, (component.drain.reason for component in actual.components))):
        why = why._replace(reason=f"{why.reason} ({hook_reason[:MAX_HOOK_REASON_LENGTH]})")
    return Member(why._replace(start_ms=start_ms), healths)
