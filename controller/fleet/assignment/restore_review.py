"""Starts, ends and lifts restore holds (`restore_holds.py`). Only the controller that serves a node does this.

A *loss* is a restore, a rebuild or a detected rollback of the controller. Each starts a new incarnation.

1. The node's first report after a loss is compared with the last one from before. Until then, the node receives nothing
   (`awaits_first_report`). Components in doubt enter the node's record in the same commit as the report.
2. A component leaves the record when its content is explained: it is assigned, or a report from before the loss shows
   it. A component that is still working on a spec stays until the outcome is known, but is not held meanwhile.
3. An administrator can lift the hold, after which the assigned spec is delivered like an edit.

A loss that voids a thief's writes holds nothing, because undoing those writes is its purpose.
"""

from collections.abc import Iterable, Iterator, Mapping
from copy import deepcopy

from controller.fleet.assignment.assigned import AssignedNode, Assignments
from controller.fleet.assignment.report import LatestReport
from controller.fleet.assignment.restore_holds import (
    compare_with_known,
    get_component_state,
    is_update_started,
    read_restore_hold,
    read_template_labels,
)
from controller.fleet.held_reports import has_report_from
from controller.fleet.state_view import StateView, committed_state, get_authority_table
from federation.events.aspects import ACTUAL_STATE, PLACEMENT, RESTORE_HOLD
from federation.events.clock import hlc_to_ms
from federation.events.codec import Write
from federation.events.identifiers import Identity, Key
from federation.events.incarnations import get_generation_end, get_start_time_ms
from federation.state.recovery import Action, RecoveryStatus
from federation.writes.proposal import Proposal
from souverix.internal.v1.assignment_pb2 import RestoreHold, StepComponent
from souverix.v1 import node_pb2

_Components = Mapping[str, RestoreHold.Component]


def awaits_first_report(state_view: StateView, identity: Identity, domain: str, subject: str, source: str) -> bool:
    """Returns whether a connected node must be sent nothing, because its stored report may be outdated by a loss.

    `source` is the ID of the agent's state directory. An agent that finds its reports missing renews that ID and
    reports again, so a stored report with the same ID is still the latest.
    """
    if not RecoveryStatus(committed_state(state_view), identity).forbids(Action.ASSUME_COMPLETE_LOG):
        return False
    is_latest = has_report_from(state_view, domain, subject, source)
    return not is_latest and _is_first_report(state_view, identity, domain, subject)


def suggests_rollback(state_view: StateView, identity: Identity, domain: str, subject: str, source: str) -> bool:
    """Returns whether an agent has renewed its `source` ID, although this controller knows of no loss to explain that.

    The controller's disk may have been rolled back. If the node reported before a peer revealed this, that report would
    count as one from before the loss.
    """
    report = state_view.winner(Key(domain, subject, ACTUAL_STATE))
    return report is not None and report.origin == identity.origin and report.event().report_source != source


def review_report(proposal: Proposal, domain: str, subject: str, actual: node_pb2.ActualState) -> None:
    """Updates the record of a node ("nodes/{id}") for its new report `actual`. Call this before writing the report."""
    identity = proposal.identity
    if not proposal.recovery.forbids(Action.ASSUME_COMPLETE_LOG):
        return
    components = stored_components = read_restore_hold(proposal, domain, subject)
    is_first = _is_first_report(proposal, identity, domain, subject)
    if is_first:
        if _is_loss_intended(proposal):
            components = {}
        else:
            last_report = proposal.winner(Key(domain, subject, ACTUAL_STATE))
            components = _build_components(proposal, last_report, actual) | stored_components
    if components:
        components = _select_in_doubt(Assignments(proposal, domain).read_node(subject), components, actual)
    # A hold from the backup starts again. Otherwise, its lost end could return without the changes that followed, or a
    # command from the backup could lift it a second time.
    writes = proposal.siblings(Key(domain, subject, RESTORE_HOLD))
    if is_first and components and any(write.origin != identity.origin for write in writes):
        start_hlc = proposal.tick()
        components = {name: _with_start(entry, start_hlc) for name, entry in components.items()}
    if components != stored_components:
        _write(proposal, domain, subject, components)


def has_explained_components(node: AssignedNode) -> bool:
    """Returns whether `release_explained_components` has anything to write."""
    components = read_restore_hold(node.state_view, node.domain, node.subject)
    return bool(components) and _select_in_doubt(node, components, node.report.actual) != components


def release_explained_components(proposal: Proposal, domain: str, subject: str) -> None:
    """Ends the hold of each component whose assigned spec or recovered report now matches what the node runs."""
    node = Assignments(proposal, domain).read_node(subject)
    components = read_restore_hold(proposal, domain, subject)
    if (remaining := _select_in_doubt(node, components, node.report.actual)) != components:
        _write(proposal, domain, subject, remaining)


def find_last_hold_hlc(state_view: StateView, domain: str, nodes: Iterable[str]) -> int:
    """Returns `CommandRecord.last_hold_hlc` for a new command that lifts the holds of the nodes with the given IDs."""
    entries = (entry for node in nodes for entry in read_restore_hold(state_view, domain, f"nodes/{node}").values())
    return max((entry.start_hlc for entry in entries), default=0)


def lift_hold(proposal: Proposal, domain: str, subject: str, last_hold_hlc: int) -> None:
    """Lifts a node's hold, unless it started after the last hold that the command's issuer knew of."""
    components = read_restore_hold(proposal, domain, subject)
    remaining = {name: component for name, component in components.items() if component.start_hlc > last_hold_hlc}
    if len(remaining) < len(components):
        _write(proposal, domain, subject, remaining)


def _is_first_report(state_view: StateView, identity: Identity, domain: str, subject: str) -> bool:
    """Returns whether a node's next report is the first since this controller lost writes that can affect the node."""
    loss_ms = get_start_time_ms(identity.incarnation)
    last_report = state_view.winner(Key(domain, subject, ACTUAL_STATE))
    if last_report is not None and last_report.origin == identity.origin:
        # A copy of a report, as in a move, has another origin but keeps its timestamp. That cannot be compared with the
        # time of the loss if the clock was ahead then.
        is_comparable = loss_ms <= hlc_to_ms(committed_state(state_view).clock)
        is_copy = hlc_to_ms(last_report.hlc) < loss_ms if is_comparable else last_report.event().HasField("moved_from")
        if not is_copy:
            return False
    placement = state_view.winner(Key(domain, subject, PLACEMENT))
    if placement is None or hlc_to_ms(placement.hlc) < loss_ms:
        return True
    own_domains = get_authority_table(state_view).find_domains_represented_by(identity.controller)
    return placement.body().moved_from_domain in ("", *own_domains)


def _is_loss_intended(proposal: Proposal) -> bool:
    """Returns whether this incarnation is the first since the controller's writes were voided.

    A node's last report cannot tell, because a node that does not change may never report to the replacement.
    """
    (controller, incarnation), state = proposal.identity.origin, proposal.state
    if not (voided_incarnation := state.validity.restrictions.voided_incarnation(controller)):
        return False
    voided_end, streams = get_generation_end(voided_incarnation), state.stream_directory.list_written_by(controller)
    return not any(voided_end < stream.origin.incarnation < incarnation for stream in streams)


def _build_components(
    proposal: Proposal, last_report: Write[node_pb2.ActualState] | None, actual: node_pb2.ActualState
) -> dict[str, RestoreHold.Component]:
    """Builds an entry for every component in a node's first report after a loss, and every earlier application."""
    known_actual = node_pb2.ActualState() if last_report is None else last_report.body()
    names = {state.name for state in actual.components}
    names.update(state.name for state in known_actual.components if state.is_application)
    (controller, incarnation), start_hlc = proposal.identity.origin, proposal.tick()
    entry = RestoreHold.Component(controller=controller, incarnation=incarnation, start_hlc=start_hlc)
    return {name: _with_known_content(entry, get_component_state(known_actual, name)) for name in names}


def _with_known_content(entry: RestoreHold.Component, state: node_pb2.ComponentState) -> RestoreHold.Component:
    return RestoreHold.Component(
        known=StepComponent(
            name=state.name, version=state.version, config_hash=state.config_hash, updater=state.updater
        ),
        known_labels=state.files.labels,
        controller=entry.controller,
        incarnation=entry.incarnation,
        start_hlc=entry.start_hlc,
    )


def _with_start(entry: RestoreHold.Component, start_hlc: int) -> RestoreHold.Component:
    restarted_entry = deepcopy(entry)
    restarted_entry.start_hlc = start_hlc
    return restarted_entry


def _select_in_doubt(
    node: AssignedNode, components: _Components, actual: node_pb2.ActualState
) -> dict[str, RestoreHold.Component]:
    """Returns the entries that a node with the report `actual` still needs."""
    report, specs = LatestReport(actual), node.effective.desired.components
    labels = read_template_labels(node.state_view, node.domain, node.subject)
    in_doubt = {}
    for name, entry in components.items():
        state = get_component_state(actual, name)
        unexplained = compare_with_known(state, [entry, *_iter_recovered_contents(node, entry)], labels)
        # An unknown spec explains nothing.
        if unexplained and (node.blocker or unexplained.is_held(specs.get(name))):
            in_doubt[name] = entry
        elif not (state.applied_spec_digest or is_update_started(state) or report.is_at_last_spec(name)):
            # The component has yet to reach its last spec, which may be a lost one that a later report shows.
            in_doubt[name] = _with_known_content(entry, state)
    return in_doubt


def _iter_recovered_contents(node: AssignedNode, entry: RestoreHold.Component) -> Iterator[RestoreHold.Component]:
    """Yields a component's content in the stored reports that were received before its loss."""
    for write in node.state_view.siblings(Key(node.domain, node.subject, ACTUAL_STATE)):
        if write.origin.controller == entry.controller and write.origin.incarnation < entry.incarnation:
            yield _with_known_content(entry, get_component_state(write.body(), entry.known.name))


def _write(proposal: Proposal, domain: str, subject: str, components: _Components) -> None:
    record = RestoreHold(components=[components[name] for name in sorted(components)])
    proposal.write(domain, subject, RESTORE_HOLD, record, principal=f"controller:{proposal.identity.controller}")
