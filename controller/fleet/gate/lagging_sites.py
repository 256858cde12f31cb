"""Keeps a controller that lags behind from downgrading a node that arrives with newer content.

A machine can reach a site before the bundle with its move and its latest revisions, and then joins as a new node. Its
report names no revision, so the rule compares values. It covers only a declared value that the node got before it was
created here, and that an inherited policy would replace:

    the node's value                                       result
    is that of a newer revision, which is rolling out      Kept until the rollout assigns that revision.
    is that of any other known revision                    Replaced, because the policy has moved on.
    is unknown, and upstream data is older than the value  Kept until newer data arrives.
    is unknown, and upstream data is newer                 Replaced.

An upgrade never waits. A component that keeps its version is judged by its configuration.

This design is specific to Souverix.
"""

from collections.abc import Iterable, Iterator
from itertools import takewhile
from typing import NamedTuple

from controller.fleet.assignment.assigned import AssignedNode
from controller.fleet.assignment.record import owner_domain
from controller.fleet.configuration_drift import compute_configuration_hash
from controller.fleet.desired.effective import EffectiveState, GovernedField
from controller.fleet.drift_waivers import CONFIGURATION_FIELD, VERSION_FIELD
from controller.fleet.state_view import StateView, committed_state, get_authority_table
from controller.fleet.twin.hops import Hop, hops_between, recorded_link
from controller.fleet.twin.progress import find_last_write_ms, get_parent_bundle_ms
from federation.events.aspects import DESIRED_STATE, EXISTENCE
from federation.events.identifiers import Key
from souverix.component_versions import is_downgrade
from souverix.internal.v1.records_pb2 import PEER_LINK_STATE_UP
from souverix.v1 import node_pb2
from souverix.v1.node_pb2 import ComponentState, ComponentUpdate

#: The states of an update that has left the component with its earlier values.
_REVERTED = (node_pb2.UPDATE_STATE_ROLLED_BACK, node_pb2.UPDATE_STATE_FAILED, node_pb2.UPDATE_STATE_INTERRUPTED)


class _RunningValue(NamedTuple):
    """A component's declared version, or the hash of its declared configuration."""

    field: GovernedField
    value: str

    def is_in(self, state: EffectiveState) -> bool:
        spec = state.desired.components.get(self.field.component)
        if spec is None or self.field.name == VERSION_FIELD:
            return spec is not None and spec.target_version == self.value
        return compute_configuration_hash(spec.configuration) == self.value

    def get_target(self, update: ComponentUpdate) -> str:
        return update.version if self.field.name == VERSION_FIELD else update.config_hash

    def describe(self) -> str:
        name = self.field.component
        return f"{name} {self.value}" if self.field.name == VERSION_FIELD else f"the configuration of {name}"


def iter_outdated_specs(
    node: AssignedNode, pins: dict[str, str], names: Iterable[str], now_ms: int
) -> Iterator[tuple[str, str]]:
    """Yields each of the named components that may be ahead of its spec, with the reason that users see.

    `pins` has the revision that a step would assign, if any.
    """
    state = node.effective_with(*next(iter(pins.items()))) if pins else node.effective
    for name in names:
        running = _find_replaced_value(node.report.get_component_state(name), state)
        if running is None or (received_ms := _find_foreign_receipt_ms(node, running)) is None:
            continue
        contributions = state.contributions.get(running.field, ())
        sources = {
            item.source for item in (contributions[-1:] if running.field.name == VERSION_FIELD else contributions)
        }
        if node.subject not in sources and (reason := _explain_lag(node, pins, running, sources, received_ms, now_ms)):
            yield name, reason


def _find_replaced_value(component: ComponentState, state: EffectiveState) -> _RunningValue | None:
    """Returns the declared value that a component would lose, unless it would be upgraded."""
    name, spec = component.name, state.desired.components.get(component.name)
    if spec is None:
        return None
    if spec.target_version not in ("", component.version):
        is_upgrade = not component.version or is_downgrade(spec.target_version, component.version)
        if is_upgrade or not component.version_was_declared:
            return None
        return _RunningValue(GovernedField(VERSION_FIELD, name), component.version)
    running = _RunningValue(GovernedField(CONFIGURATION_FIELD, name), component.config_hash)
    return running if component.configuration_was_declared and running.value and not running.is_in(state) else None


def _find_foreign_receipt_ms(node: AssignedNode, running: _RunningValue) -> int | None:
    """Returns by when the node had received a value, or None if it may have done so since it was created here."""
    view, domain, subject = node.state_view, node.domain, node.subject
    # A move that arrives later brings the node's earlier creation as a concurrent value.
    creations = view.siblings(Key(domain, subject, EXISTENCE))
    create_ms: int = max((write.body().time.ToMilliseconds() for write in creations), default=0)
    updates = [
        item
        for item in node.report.get_component_state(running.field.component).updates
        if running.get_target(item) and not (item.state in _REVERTED and item.start_time.ToMilliseconds() < create_ms)
    ]
    if repeats := list(takewhile(lambda update: running.get_target(update) == running.value, updates)):
        start_ms: int = repeats[-1].start_time.ToMilliseconds()
        return start_ms if start_ms < create_ms else None
    if updates:
        return None  # The component has drifted or rolled back to the value.
    # The value was declared when the component already had it. Only an override does that without leaving a revision.
    return None if view.siblings(Key(domain, subject, DESIRED_STATE)) else create_ms


def _explain_lag(
    node: AssignedNode, pins: dict[str, str], running: _RunningValue, sources: set[str], received_ms: int, now_ms: int
) -> str:
    """`sources` are the policies that would replace the value."""
    histories = node.assignments.histories
    for policy, history in node.assignments.staged.items():
        pinned = node.assignments.revision(policy, pins.get(policy, node.pinned_revision(policy)))
        for revision in filter(None, (history.target, history.withheld)):
            is_coming = (pinned is None or history.is_older(pinned, revision)) and not history.find_undo(revision)
            if is_coming and running.is_in(node.merge_with(pins | {policy: revision.id})):
                return f"the node has arrived with {running.describe()}, which revision {revision.id} of {policy} keeps"
    # A configuration can merge the site's own values with inherited ones, and the site's must not wait for a bundle.
    owners = sorted({*map(owner_domain, sources)})
    if not (owners and all(_lags_behind(node, owner, received_ms, now_ms) for owner in owners)):
        return ""
    if any(
        running.is_in(node.merge_with(pins | {policy: revision.id}))
        for policy, history in histories.items()
        for revision in history.revisions
    ):
        return ""
    return (
        f"the node has arrived with {running.describe()}, which may be newer than this controller's data from "
        f"{owners[0]}; newer data ends the wait, and so does an override"
    )


def _lags_behind(node: AssignedNode, owner: str, time_ms: int, now_ms: int) -> bool:
    """Returns whether the node's controller may lack a revision that the domain `owner` had at `time_ms`."""
    state = committed_state(node.state_view)
    if not (hops := hops_between(get_authority_table(node.state_view), node.domain, owner)):
        return False
    return bool(state.backlog_holds) or not (
        all(_has_synced_since(node.state_view, hop, time_ms) for hop in hops)
        or find_last_write_ms(state, hops[-1].far, now_ms) >= time_ms
    )


def _has_synced_since(state_view: StateView, hop: Hop, time_ms: int) -> bool:
    """Returns whether a session or a bundle has brought a hop's child all that its parent had at `time_ms`."""
    link, bundle_ms = recorded_link(state_view, hop), get_parent_bundle_ms(committed_state(state_view), hop.domain)
    return link.state == PEER_LINK_STATE_UP or max(link.last_heard_time.ToMilliseconds(), bundle_ms) >= time_ms
