"""Composes the connectivity of a node as clients see it: the last recorded transition, present measurements, and the
sync debt.

The recorded state is shown as the present state only if the node's controller can be reached. Otherwise only the last
known state is shown, and since when it may be outdated.
"""

from __future__ import annotations

from controller.fleet.connectivity.schedule import node_schedule
from controller.fleet.connectivity.table import LinkMeasurements
from controller.fleet.facts import Facts, Winners, set_duration, set_time
from controller.fleet.twin.freshness import Freshness
from federation.events.aspects import LINK_STATE
from souverix.formatting import is_linked
from souverix.v1 import connectivity_pb2, node_pb2

_LINKED = (connectivity_pb2.CONNECTIVITY_MODE_LIVE, connectivity_pb2.CONNECTIVITY_MODE_DELAYED)
_BEHIND = (
    connectivity_pb2.CONNECTIVITY_MODE_RETURNING,
    connectivity_pb2.CONNECTIVITY_MODE_REPLAYING,
)

#: Stands for the present, as a time in milliseconds since the epoch.
PRESENT_MS = 2**62


def unchanged_until_ms(link: connectivity_pb2.LinkState | None, report_ms: int) -> int:
    """Returns until when a node's last report describes the node, in milliseconds since the epoch; `PRESENT_MS` while
    it is linked. Nodes report only changes, so this is the last contact. `report_ms` is when the report took effect.
    """
    if link is None or link.mode in _BEHIND:
        return report_ms
    if link.mode in _LINKED:
        return PRESENT_MS
    if link.backlog_messages or not link.HasField("last_seen_time"):
        return report_ms
    return max(report_ms, link.last_seen_time.ToMilliseconds())


def synced_ms(until_ms: int, domain: str, freshness: Freshness) -> int:
    """Returns until when the reported state of a node is known here, in milliseconds since the epoch. `until_ms` is
    from `unchanged_until_ms`.
    """
    if until_ms == PRESENT_MS:
        since_ms = freshness.unreachable_since_ms(domain)
        return freshness.now_ms if since_ms is None else since_ms
    return min(until_ms, freshness.now_ms)


def reported_until_ms(node: node_pb2.Node, report_ms: int, freshness: Freshness) -> int:
    """Returns until when the reported state of a node is known here, in milliseconds since the epoch. Its connectivity
    must be filled. `report_ms` is when its last report took effect.
    """
    view = node.connectivity
    link_field = next((name for name in ("link", "last_known") if view.HasField(name)), None)
    link = getattr(view, link_field) if link_field is not None else None
    return synced_ms(unchanged_until_ms(link, report_ms), node.domain, freshness)


def mode_now(
    facts: Facts, domain: str, subject: str, freshness: Freshness
) -> connectivity_pb2.ConnectivityMode:
    """Returns the connectivity mode of a node; unspecified if its present mode is not known."""
    if freshness.unreachable_since_ms(domain) is not None:
        return connectivity_pb2.CONNECTIVITY_MODE_UNSPECIFIED
    link = LINK_STATE.read(facts, domain, subject)
    return link.mode if link is not None else connectivity_pb2.CONNECTIVITY_MODE_UNSPECIFIED


def controller_mode(domain: str, freshness: Freshness) -> connectivity_pb2.ConnectivityMode:
    """Returns the connectivity mode of a domain's controller, seen from here. A controller that cannot be reached
    continues on its own, so it is AUTONOMOUS. Between two periodic syncs it is EDGE_CACHED.
    """
    reachable = freshness.reachable(domain)
    if reachable is None:
        return connectivity_pb2.CONNECTIVITY_MODE_UNSPECIFIED
    if reachable:
        return connectivity_pb2.CONNECTIVITY_MODE_LIVE
    if freshness.schedules(domain):
        return connectivity_pb2.CONNECTIVITY_MODE_EDGE_CACHED
    return connectivity_pb2.CONNECTIVITY_MODE_AUTONOMOUS


def fill_recorded_link(node: node_pb2.Node, winners: Winners) -> None:
    """Fills the recorded link state, if any, after the declared and the reported state of `node` are filled."""
    if node.actual_state.HasField("link_quality"):
        node.connectivity.quality.CopyFrom(node.actual_state.link_quality)
        node.connectivity.quality.ClearField("rtt")
        node.actual_state.ClearField("link_quality")
    write = winners.get(LINK_STATE)
    if write is not None:
        node.connectivity.link.CopyFrom(write.body())


def explain_unknown(view: connectivity_pb2.Connectivity, domain: str) -> None:
    """Says for each time or estimate that applies to a node, and is absent, why it is not known."""
    is_cut_off, link = view.HasField("last_known"), view.link
    if not is_cut_off and not view.HasField("link"):
        return
    is_away = not is_cut_off and not is_linked(link)
    elsewhere = f"only the leader of {domain} measures it, and does not record it"
    if not view.HasField("last_seen_time") and not is_away:
        view.unknown["last_seen_time"] = f"{elsewhere}; last_heartbeat_time may be much older"
    if not view.quality.HasField("rtt"):
        why = "it is not measured yet" if view.HasField("last_seen_time") else elsewhere
        view.unknown["quality.rtt"] = "the node is not linked" if is_away else why
    if is_cut_off:
        why = f"the present state of {domain} is not known here"
        view.unknown["sync_debt.estimated_duration"] = why
        if not view.HasField("return_eta"):
            view.unknown["return_eta"] = why
        if not view.HasField("next_sync_time"):
            view.unknown["next_sync_time"] = (
                "a link on the way is down or overdue, or has no schedule"
            )
    elif is_away:
        view.unknown["sync_debt.estimated_duration"] = "the node tells its backlog when it returns"
        if link.mode != connectivity_pb2.CONNECTIVITY_MODE_EDGE_CACHED:
            why = "is overdue" if link.HasField("return_time") else "has announced no return"
            view.unknown["return_eta"] = f"the node {why}"
    elif link.mode in _BEHIND and not view.sync_debt.HasField("estimated_duration"):
        why = "no report has arrived yet" if view.HasField("last_seen_time") else elsewhere
        view.unknown["sync_debt.estimated_duration"] = why


def fill_present_link(node: node_pb2.Node, freshness: Freshness) -> None:
    """Fills the present state of the link, if a link state was recorded."""
    view = node.connectivity
    if not view.HasField("link"):
        return
    measured = fill_present_mode(node, freshness)
    unreachable_since_ms = freshness.unreachable_since_ms(node.domain)
    if unreachable_since_ms is not None:
        set_duration(view.last_known_age, max(0, freshness.now_ms - unreachable_since_ms))
        _fill_debt(view, view.last_known, None, unreachable_since_ms, freshness, is_known=False)
        return
    if measured is not None and measured.linked and measured.rtt_s is not None:
        view.quality.rtt.FromMicroseconds(int(measured.rtt_s * 1_000_000))
    _fill_debt(view, view.link, measured, freshness.as_of_ms(node.domain), freshness, is_known=True)


def fill_present_mode(node: node_pb2.Node, freshness: Freshness) -> LinkMeasurements | None:
    """Fills whether the recorded link state is still valid, the last contact, and when the node is expected back.

    Returns the measurements of its link, if it is valid and there are any.
    """
    view = node.connectivity
    visits = node_schedule(view.link)
    unreachable_since_ms = freshness.unreachable_since_ms(node.domain)
    if unreachable_since_ms is not None:
        view.last_known.CopyFrom(view.link)
        view.ClearField("link")
        set_time(view.unreachable_since_time, unreachable_since_ms)
        # Whether a visit that was due has taken place is not known here.
        if visits is not None and visits.next_ms > freshness.now_ms:
            set_time(view.return_eta, visits.next_ms)
        if (next_sync_ms := freshness.next_sync_ms(node.domain)) is not None:
            set_time(view.next_sync_time, next_sync_ms)
        return None
    measured = freshness.measured(node.id)
    if measured is not None and measured.last_seen_s is not None:
        set_time(view.last_seen_time, freshness.wall_ms(measured.last_seen_s))
    if visits is not None and not (measured and measured.linked):
        set_time(view.return_eta, visits.next_ms)
    return measured


def _fill_debt(
    view: connectivity_pb2.Connectivity,
    link: connectivity_pb2.LinkState,
    measured: LinkMeasurements | None,
    as_of_ms: int | None,
    freshness: Freshness,
    *,
    is_known: bool,
) -> None:
    """Fills the sync debt: until when the data is complete, how much waits, and how long that will take."""
    debt, now_ms, mode = view.sync_debt, freshness.now_ms, link.mode
    set_time(debt.as_of_time, freshness.known_ms)
    backlog = recorded_backlog(link) if measured is None else measured.backlog
    in_sync = mode in _LINKED and not backlog
    synced_ms = _last_sync_ms(link, measured, as_of_ms, freshness, in_sync=in_sync)
    if synced_ms is not None:
        set_time(view.last_sync_time, synced_ms)
        set_time(debt.last_sync_time, synced_ms)
        set_duration(debt.behind, 0 if in_sync and is_known else max(0, now_ms - synced_ms))
    debt.backlog.messages = backlog
    debt.replay_required = is_known and mode in _BEHIND
    if measured is None or not measured.replay_total:
        return
    debt.replayed_messages = measured.replay_done
    if measured.replay_per_s:
        remaining = measured.replay_total - measured.replay_done
        duration_ms = int(remaining / measured.replay_per_s * 1000)
        set_duration(debt.estimated_duration, duration_ms)
        set_time(debt.replay_eta, now_ms + duration_ms)


def _last_sync_ms(
    link: connectivity_pb2.LinkState,
    measured: LinkMeasurements | None,
    as_of_ms: int | None,
    freshness: Freshness,
    *,
    in_sync: bool,
) -> int | None:
    """Returns when all reports of the node were last known here, in milliseconds since the epoch; None if unknown."""
    if measured is not None and measured.in_sync_s is not None:
        return freshness.wall_ms(measured.in_sync_s)
    if in_sync and as_of_ms is not None:
        return as_of_ms
    is_offline = link.mode not in (*_LINKED, *_BEHIND)
    if link.HasField("last_seen_time") and is_offline and not link.backlog_messages:
        return int(link.last_seen_time.ToMilliseconds())
    return None


def recorded_backlog(link: connectivity_pb2.LinkState) -> int:
    """Returns how many messages wait at a node, by its recorded link state. The few with which a node became LIVE
    were sent at once, and no later event says so.
    """
    return 0 if link.mode == connectivity_pb2.CONNECTIVITY_MODE_LIVE else link.backlog_messages
