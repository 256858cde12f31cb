"""Builds a node's connectivity view from its recorded link state, live link measurements and sync debt.

The recorded state is shown as current only while the node's controller is reachable. Otherwise it is shown as the last
known state, along with the time at which the controller became unreachable.
"""

from controller.fleet.connectivity.schedule import get_node_schedule
from controller.fleet.connectivity.table import LinkMeasurements
from controller.fleet.state_view import (
    StateView,
    Winners,
    get_effective_ms,
    optional_ms,
    optional_timestamp,
    set_duration,
    set_time,
)
from controller.fleet.twin.freshness import AirGap, Freshness
from federation.events.aspects import LINK_STATE
from federation.events.codec import Write
from federation.events.identifiers import Key
from federation.rules.authority import AuthorityTable
from federation.sync.replay import ReplayProgress
from souverix.formatting import is_linked
from souverix.v1 import connectivity_pb2, node_pb2

_LINKED_MODES = (connectivity_pb2.CONNECTIVITY_MODE_LIVE, connectivity_pb2.CONNECTIVITY_MODE_DELAYED)
_CATCHING_UP_MODES = (connectivity_pb2.CONNECTIVITY_MODE_RETURNING, connectivity_pb2.CONNECTIVITY_MODE_REPLAYING)

#: A sentinel timestamp that means "now".
PRESENT_MS = 2**62


def unchanged_until_ms(link: connectivity_pb2.LinkState | None, report_ms: int) -> int:
    """Returns the latest time at which a node's last report was known to be current.

    Nodes only report changes, so this is normally the time of the last contact, or `PRESENT_MS` if the node is
    connected. `report_ms` is the report's effective time. Times are in milliseconds since the epoch.
    """
    if link is None or link.mode in _CATCHING_UP_MODES:
        return report_ms
    if link.mode in _LINKED_MODES:
        return PRESENT_MS
    if link.backlog_messages or not link.HasField("last_seen_time"):
        return report_ms
    return max(report_ms, link.last_seen_time.ToMilliseconds())


def get_mode_since_ms(state_view: StateView, key: Key, write: Write[connectivity_pb2.LinkState]) -> int:
    """Returns when a node entered its recorded connectivity mode, but no later than the record's effective time."""
    effective_ms = get_effective_ms(state_view, key, write)
    return min(optional_ms(write.body(), "since") or effective_ms, effective_ms)


def synced_ms(until_ms: int, evidence_ms: int, domain: str, freshness: Freshness) -> int:
    """Converts a result of `unchanged_until_ms` to the time up to which this controller knows the node's state.

    A report or a connection can be newer than its domain's as-of time, for example if it comes from a restored
    air-gapped controller. The twin then describes the node at `evidence_ms`, the later of their times, and says nothing
    about any earlier time.
    """
    if until_ms == PRESENT_MS:
        since_ms = freshness.unreachable_since_ms(domain)
        return freshness.now_ms if since_ms is None else min(max(since_ms, evidence_ms), freshness.now_ms)
    return min(until_ms, freshness.now_ms)


def get_reported_until_ms(node: node_pb2.Node, report_ms: int, freshness: Freshness) -> int:
    """Returns the time up to which this controller knows a node's state, in milliseconds since the epoch.

    `node.connectivity` must already be populated. `report_ms` is the effective time of the node's last report.
    """
    connectivity = node.connectivity
    link_field = next((name for name in ("link", "last_known") if connectivity.HasField(name)), None)
    link = getattr(connectivity, link_field) if link_field is not None else None
    return synced_ms(unchanged_until_ms(link, report_ms), get_evidence_ms(node, report_ms), node.domain, freshness)


def get_evidence_ms(node: node_pb2.Node, report_ms: int) -> int:
    """Returns the argument `evidence_ms` of `synced_ms`. `node.connectivity` must already be populated."""
    since_ms: int = node.connectivity.unreachable_since_time.ToMilliseconds()
    return max(report_ms, since_ms)


def get_current_node_mode(
    state_view: StateView, domain: str, subject: str, freshness: Freshness
) -> connectivity_pb2.ConnectivityMode:
    """Returns a node's current connectivity mode.

    Returns UNSPECIFIED if the node has no recorded link state, or if `freshness` shows that its domain is unreachable.
    """
    if freshness.unreachable_since_ms(domain) is not None:
        return connectivity_pb2.CONNECTIVITY_MODE_UNSPECIFIED
    link = LINK_STATE.read(state_view, domain, subject)
    return link.mode if link is not None else connectivity_pb2.CONNECTIVITY_MODE_UNSPECIFIED


def controller_mode(domain: str, freshness: Freshness) -> connectivity_pb2.ConnectivityMode:
    """Returns the connectivity mode of a domain's controller, as seen from this controller.

    An unreachable controller keeps operating independently, so it is AUTONOMOUS, or EDGE_CACHED between scheduled
    syncs. A revoked controller cannot operate, so it is DISCONNECTED. The mode of a controller that has never synced is
    unknown, because nothing shows that it runs. A controller that has reconnected is RETURNING until the first
    events arrive, and then REPLAYING.
    """
    if (replay := freshness.measure_replay(domain)) is not None:
        if replay.replayed_events:
            return connectivity_pb2.CONNECTIVITY_MODE_REPLAYING
        return connectivity_pb2.CONNECTIVITY_MODE_RETURNING
    reachable = freshness.is_reachable(domain)
    if reachable is None:
        return connectivity_pb2.CONNECTIVITY_MODE_UNSPECIFIED
    if reachable:
        return connectivity_pb2.CONNECTIVITY_MODE_LIVE
    if freshness.is_controller_revoked(domain):
        return connectivity_pb2.CONNECTIVITY_MODE_DISCONNECTED
    if freshness.as_of_ms(domain) is None:
        return connectivity_pb2.CONNECTIVITY_MODE_UNSPECIFIED
    if freshness.schedules(domain):
        return connectivity_pb2.CONNECTIVITY_MODE_EDGE_CACHED
    return connectivity_pb2.CONNECTIVITY_MODE_AUTONOMOUS


def build_air_gap_message(air_gap: AirGap, table: AuthorityTable) -> connectivity_pb2.AirGap:
    """Builds the API message for an air gap, without the counts of changes and nodes."""
    hop = air_gap.hop
    return connectivity_pb2.AirGap(
        domain=hop.domain,
        remote_domain=table.find_domain_served_by(hop.far),
        exporter=hop.near,
        last_sync_time=optional_timestamp(air_gap.last_sync_ms or None),
        last_sync_by_bundle=air_gap.is_by_bundle,
        overdue_time=optional_timestamp(air_gap.overdue_ms),
        overdue=air_gap.is_overdue,
    )


def build_replay_message(progress: ReplayProgress, now_ms: int) -> connectivity_pb2.SyncReplay:
    """Builds the API message for a controller's replay."""
    replay = connectivity_pb2.SyncReplay(replayed_events=progress.replayed_events, total_events=progress.total_events)
    if progress.remaining_ms is not None:
        set_time(replay.estimated_end_time, now_ms + progress.remaining_ms)
    return replay


def fill_recorded_link(node: node_pb2.Node, winners: Winners) -> None:
    """Populates a node's recorded link state and link quality. The declared and reported state must already be
    populated.
    """
    if node.actual_state.HasField("link_quality"):
        node.connectivity.quality.CopyFrom(node.actual_state.link_quality)
        node.connectivity.quality.ClearField("rtt")
        node.actual_state.ClearField("link_quality")
    write = winners.get(LINK_STATE)
    if write is not None:
        node.connectivity.link.CopyFrom(write.body())


def explain_unknown(connectivity: connectivity_pb2.Connectivity, domain: str) -> None:
    """Records in `connectivity.unknown` why each missing timestamp or estimate is unavailable."""
    is_domain_unreachable, link = connectivity.HasField("last_known"), connectivity.link
    if not is_domain_unreachable and not connectivity.HasField("link"):
        return
    is_offline = not is_domain_unreachable and not is_linked(link)
    leader_only_reason = f"only available from the leader of {domain}, because the value is not replicated"
    if not connectivity.HasField("last_seen_time") and not is_offline:
        connectivity.unknown["last_seen_time"] = f"{leader_only_reason}; last_heartbeat_time may be much older"
    if not connectivity.quality.HasField("rtt"):
        reason = "not measured yet" if connectivity.HasField("last_seen_time") else leader_only_reason
        connectivity.unknown["quality.rtt"] = "the node is not connected" if is_offline else reason
    if is_domain_unreachable:
        reason = f"this controller does not have the current state of {domain}"
        connectivity.unknown["sync_debt.estimated_duration"] = reason
        if not connectivity.HasField("return_eta"):
            connectivity.unknown["return_eta"] = reason
        if not connectivity.HasField("next_sync_time"):
            connectivity.unknown["next_sync_time"] = (
                "a sync link on the route to the node is down, overdue or has no schedule"
            )
    elif is_offline:
        connectivity.unknown["sync_debt.estimated_duration"] = "the backlog is unknown until the node reconnects"
        if link.mode != connectivity_pb2.CONNECTIVITY_MODE_EDGE_CACHED:
            reason = "is overdue" if link.HasField("return_time") else "has not announced when it will reconnect"
            connectivity.unknown["return_eta"] = f"the node {reason}"
    elif link.mode in _CATCHING_UP_MODES and not connectivity.sync_debt.HasField("estimated_duration"):
        reason = "no report has arrived yet" if connectivity.HasField("last_seen_time") else leader_only_reason
        connectivity.unknown["sync_debt.estimated_duration"] = reason


def fill_current_link(node: node_pb2.Node, mode_since_ms: int, freshness: Freshness) -> None:
    """Populates a node's current link state and sync debt, if the node has a recorded link state."""
    connectivity = node.connectivity
    if not connectivity.HasField("link"):
        return
    measurements = fill_current_mode(node, mode_since_ms, freshness)
    if (unreachable_since_ms := optional_ms(connectivity, "unreachable_since_time")) is not None:
        set_duration(connectivity.last_known_age, max(0, freshness.now_ms - unreachable_since_ms))
        _fill_sync_debt(connectivity, connectivity.last_known, None, unreachable_since_ms, freshness, is_known=False)
        return
    if measurements is not None and measurements.linked and measurements.rtt_s is not None:
        connectivity.quality.rtt.FromMicroseconds(int(measurements.rtt_s * 1_000_000))
    _fill_sync_debt(
        connectivity, connectivity.link, measurements, freshness.as_of_ms(node.domain), freshness, is_known=True
    )


def fill_current_mode(node: node_pb2.Node, mode_since_ms: int, freshness: Freshness) -> LinkMeasurements | None:
    """Populates a node's last contact and expected reconnect time, and returns its live link measurements, if any.

    If the node's domain is unreachable, moves the recorded link state to `last_known` and returns None. A connection is
    never dated before `mode_since_ms`, its start (see `synced_ms`).
    """
    connectivity = node.connectivity
    schedule = get_node_schedule(connectivity.link)
    unreachable_since_ms = freshness.unreachable_since_ms(node.domain)
    if unreachable_since_ms is not None:
        if connectivity.link.mode in _LINKED_MODES:
            unreachable_since_ms = max(unreachable_since_ms, min(mode_since_ms, freshness.now_ms))
        connectivity.last_known.CopyFrom(connectivity.link)
        connectivity.ClearField("link")
        set_time(connectivity.unreachable_since_time, unreachable_since_ms)
        # Only show a future connection, because a past scheduled connection may or may not have happened.
        if schedule is not None and schedule.next_ms > freshness.now_ms:
            set_time(connectivity.return_eta, schedule.next_ms)
        if (next_sync_ms := freshness.next_sync_ms(node.domain)) is not None:
            set_time(connectivity.next_sync_time, next_sync_ms)
        has_synced = freshness.as_of_ms(node.domain) is not None
        connectivity.air_gapped = has_synced and freshness.is_air_gapped(node.domain)
        return None
    measurements = freshness.get_link_measurements(node.id)
    if measurements is not None and measurements.last_seen_s is not None:
        set_time(connectivity.last_seen_time, freshness.wall_ms(measurements.last_seen_s))
    if schedule is not None and not (measurements and measurements.linked):
        set_time(connectivity.return_eta, schedule.next_ms)
    return measurements


def _fill_sync_debt(
    connectivity: connectivity_pb2.Connectivity,
    link: connectivity_pb2.LinkState,
    measurements: LinkMeasurements | None,
    as_of_ms: int | None,
    freshness: Freshness,
    *,
    is_known: bool,
) -> None:
    """Populates the sync debt: the last sync time, the backlog size and the estimated replay duration."""
    debt, now_ms, mode = connectivity.sync_debt, freshness.now_ms, link.mode
    set_time(debt.as_of_time, freshness.known_ms)
    backlog = get_recorded_backlog(link) if measurements is None else measurements.backlog
    in_sync = mode in _LINKED_MODES and not backlog
    synced_ms = _last_sync_ms(link, measurements, as_of_ms, freshness, in_sync=in_sync)
    if synced_ms is not None:
        set_time(connectivity.last_sync_time, synced_ms)
        set_time(debt.last_sync_time, synced_ms)
        set_duration(debt.behind, 0 if in_sync and is_known else max(0, now_ms - synced_ms))
    debt.backlog.messages = backlog
    debt.replay_required = is_known and mode in _CATCHING_UP_MODES
    if measurements is None or not measurements.replay_total:
        return
    debt.replayed_messages = measurements.replay_done
    debt.replay_total_messages = measurements.replay_total
    if measurements.replay_per_s:
        remaining_reports = measurements.replay_total - measurements.replay_done
        duration_ms = int(remaining_reports / measurements.replay_per_s * 1000)
        set_duration(debt.estimated_duration, duration_ms)
        set_time(debt.replay_eta, now_ms + duration_ms)


def _last_sync_ms(
    link: connectivity_pb2.LinkState,
    measurements: LinkMeasurements | None,
    as_of_ms: int | None,
    freshness: Freshness,
    *,
    in_sync: bool,
) -> int | None:
    """Returns when this controller last had all of the node's reports, in milliseconds since the epoch, or None if
    unknown.
    """
    if measurements is not None and measurements.in_sync_s is not None:
        return freshness.wall_ms(measurements.in_sync_s)
    if in_sync and as_of_ms is not None:
        return as_of_ms
    is_offline = link.mode not in (*_LINKED_MODES, *_CATCHING_UP_MODES)
    if link.HasField("last_seen_time") and is_offline and not link.backlog_messages:
        return int(link.last_seen_time.ToMilliseconds())
    return None


def get_recorded_backlog(link: connectivity_pb2.LinkState) -> int:
    """Returns the number of messages queued on a node, according to its recorded link state.

    Returns 0 for a LIVE node, which drains its backlog right after connecting without updating the record.
    """
    return 0 if link.mode == connectivity_pb2.CONNECTIVITY_MODE_LIVE else link.backlog_messages
