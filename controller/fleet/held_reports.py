"""Finds a node's latest report, which is the published report or a held one (`controller.fleet.gauges`)."""

from controller.fleet.state_view import StateView, Winners, committed_state
from federation.events.aspects import ACTUAL_STATE, LOCAL_REPORT
from federation.events.codec import Write
from federation.events.identifiers import Lane, as_key
from federation.state.state import FederationState
from souverix.v1.node_pb2 import ActualState


def may_hold_reports(state: FederationState, domain: str) -> bool:
    """Returns whether this controller may ever have held a report of a node in `domain`. The root holds none."""
    if len(state.authority.get_path(domain) or ()) == 1:
        return False
    return any(stream.lane is Lane.LOCAL for stream in state.stream_directory.list_streams([domain]))


def _is_held(state_view: StateView, local: Write[ActualState], published: Write[ActualState] | None) -> bool:
    """Returns whether a node's local report is newer than its published report.

    The agent's report numbers decide, because timestamps can go backwards. A revocation cannot list local streams,
    which its author has never seen, so no local report of a revoked incarnation counts.
    """
    if published is None:
        return False
    local_event, published_event = local.event(), published.event()
    restrictions = committed_state(state_view).validity.restrictions
    return (
        local_event.report_source == published_event.report_source
        and local_event.report_sequence > published_event.report_sequence
        and local.origin.incarnation > restrictions.revoked_incarnation(local.origin.controller)
    )


def find_held_report(state_view: StateView, domain: str, subject: str) -> Write[ActualState] | None:
    """Returns the report of a node ("nodes/{id}") that is waiting to be published, or None."""
    local = state_view.winner(as_key((domain, subject, LOCAL_REPORT)))
    if local is None:
        return None
    published = state_view.winner(as_key((domain, subject, ACTUAL_STATE)))
    return local if _is_held(state_view, local, published) else None


def find_latest_report(state_view: StateView, domain: str, subject: str) -> Write[ActualState] | None:
    """Returns the latest report of a node ("nodes/{id}"), or None if it has never reported.

    Code that uses neither gauges nor report times can read `ACTUAL_STATE` instead.
    """
    held = find_held_report(state_view, domain, subject)
    return held or state_view.winner(as_key((domain, subject, ACTUAL_STATE)))


def has_report_from(state_view: StateView, domain: str, subject: str, source: str) -> bool:
    """Returns whether the stored report of a node ("nodes/{id}") comes from the state directory with ID `source`."""
    reports = state_view.siblings(as_key((domain, subject, ACTUAL_STATE)))
    return any(report.event().report_source == source for report in reports)


def select_latest_report(state_view: StateView, winners: Winners) -> Write[ActualState] | None:
    """Like `find_latest_report`, for a node whose winning writes have already been read."""
    local, published = winners.get(LOCAL_REPORT), winners.get(ACTUAL_STATE)
    return local if local is not None and _is_held(state_view, local, published) else published
