"""Commands that show federation status, topology, peers and event streams, and that trigger a sync.

All output reflects the view of the controller that the CLI is connected to.
"""

from collections.abc import Container, Iterable, Sequence
from datetime import UTC, datetime
from typing import Any

import click
from google.protobuf.duration_pb2 import Duration
from rich.text import Text
from rich.tree import Tree

from souverix.cli import listing, options, verbs
from souverix.cli.commands.federation.air_gap import describe_air_gap, format_changes
from souverix.cli.commands.federation.authority import retire, transfer
from souverix.cli.commands.federation.controller_settings import describe_waiting, format_autonomy, format_sync_strategy
from souverix.cli.commands.federation.controllers import format_lease
from souverix.cli.commands.federation.domains import fetch_domains, print_headline
from souverix.cli.commands.federation.moves import move
from souverix.cli.commands.federation.recovery import confirm_membership
from souverix.cli.commands.federation.verification import diff_state, replay_log
from souverix.cli.output.output import as_document, styled
from souverix.cli.output.table import EMPTY_CELL, Key, Minor
from souverix.cli.output.times import duration_seconds, format_time, parse_duration
from souverix.cli.requests import send
from souverix.cli.results import (
    Columns,
    age,
    build_field_columns,
    enum_cell,
    exact_time,
    format_due_time,
    present,
    present_rows,
)
from souverix.cli.session import Session, Verbs
from souverix.client import StatusCode
from souverix.client.errors import ApiError, WaitedTooLong
from souverix.formatting import (
    enum_field_name,
    format_availability,
    format_count,
    format_duration,
    format_size,
    format_whole_duration,
)
from souverix.settings.options import option
from souverix.v1 import connectivity_pb2, controller_pb2, domain_pb2, replica_pb2


def _format_origin(row: Any) -> str:
    return f"{row.stream.controller}#{row.stream.incarnation}"


def _is_air_gapped(peer: controller_pb2.Peer) -> bool:
    return peer.HasField("air_gap") and not peer.air_gap.overdue


def _is_disconnected(peer: controller_pb2.Peer) -> bool:
    return peer.state == controller_pb2.PEER_STATE_DISCONNECTED and not _is_air_gapped(peer)


def _format_state(peer: controller_pb2.Peer, *, on_schedule: bool = False) -> Text:
    if on_schedule and _is_disconnected(peer):
        return styled("BETWEEN_SYNCS")
    return styled("AIR_GAPPED") if _is_air_gapped(peer) else enum_cell(peer, "state")


def _format_error(peer: controller_pb2.Peer) -> str:
    if peer.air_gap.overdue:
        return f"sync is overdue by {age(peer.air_gap, 'overdue_time')}"
    return peer.last_error


def _format_limit_usage(peer: controller_pb2.Peer) -> Text:
    """Formats a child controller's highest quota usage as a percentage. For a throttled child, shows the end time and
    reason instead.
    """
    if peer.limit_waits:
        longest_wait = max(peer.limit_waits, key=lambda wait: wait.until_time.ToNanoseconds())
        return styled(f"throttled until {format_time(longest_wait.until_time)}: {longest_wait.reason}", "yellow")
    usage_ratios = [use.used / use.limit for use in peer.limit_uses]
    return styled(f"{max(usage_ratios):.0%}" if usage_ratios else "")


#: The columns that identify an event stream. LANE shows "log" for a row that describes the entire event log.
STREAM_KEY_COLUMNS: Columns = {
    Key("DOMAIN"): "stream.domain",
    Key("ORIGIN"): _format_origin,
    Key("LANE"): lambda row: enum_field_name(row.stream, "lane").lower() or "log",
}
PEER_COLUMNS: Columns = {
    **build_field_columns("controller", "domain", "role"),
    "STATE": _format_state,
    "SEEN": "last_seen_time",
    "NEXT SYNC": lambda peer: format_due_time(peer, "next_sync_time"),
    "BEHIND": "lag.behind",
    "BACKLOG": lambda peer: str(count_backlog(peer.lag)) if peer.HasField("lag") else "",
    Minor("CHANGES"): format_changes,
    Minor("SKEW"): "clock_skew",
    Minor("LIMIT USED"): _format_limit_usage,
    Minor("EXPORTED"): "export_time",
    Minor("IMPORTED"): "import_time",
    Minor("NEXT RETRY"): "next_attempt_time",
    "LAST ERROR": _format_error,
}
STREAM_COLUMNS: Columns = {
    **STREAM_KEY_COLUMNS,
    "RECEIVED": "received",
    "APPLIED": lambda row: styled(str(row.applied), "" if row.applied == row.received else "yellow"),
    "WAITING FOR": "pending_reason",
    "UNAPPLIED": lambda row: styled(str(row.unapplied_batches), "red" if row.unapplied_batches else ""),
}
LAG_COLUMNS: Columns = {"FROM": exact_time("start_time"), "BEHIND": "behind", "PENDING EVENTS": "waiting_events"}
#: The maximum number of rows that `federation lag` prints.
MAX_LAG_ROWS = 60

# Added to the RPC deadline, so that the controller's final message can arrive after the sync times out.
SYNC_MARGIN_S = 5.0

group = Verbs(
    "federation",
    help="Inspect the federation and manage its authority and signing keys.\n\n"
    "The output reflects the view of the controller that you are connected to. See also `get "
    "controllers`, `get peers`, `get streams` and `get authority`.\n\n"
    "\b\n"
    "souverixctl federation status",
)

#: Deliberately not "in sync", because the peer may still have events to send in the other direction.
_NO_LAG = "nothing to send"


def _format_delay(seconds: float) -> str:
    """Formats a duration without fractions of seconds or minutes: "250ms", "14s", "3m", "3.75h"."""
    return format_whole_duration(seconds) if 1 <= seconds < 3600 else format_duration(seconds)


def format_lag(lag: connectivity_pb2.ReplicationLag) -> str:
    """Formats the replication lag, with the backlog by kind: "3.75h behind, 120 events (113 messages, 7 config)"."""
    behind_s, event_count = duration_seconds(lag.behind), count_backlog(lag)
    if not event_count:
        return _NO_LAG
    backlog_breakdown = ", ".join(
        format_count(count, "message") if field.name == "messages" else f"{count} {field.name.removesuffix('_updates')}"
        for field, count in lag.backlog.ListFields()
    )
    text = f"{_format_delay(behind_s)} behind, {format_count(event_count, 'event')}"
    text += f" ({backlog_breakdown})" if event_count > lag.backlog.messages else ""
    if lag.HasField("estimated_duration"):
        text += f", about {_format_delay(duration_seconds(lag.estimated_duration))} to catch up"
    return text


def count_backlog(lag: connectivity_pb2.ReplicationLag) -> int:
    """Returns the total number of pending events."""
    return sum(count for _, count in lag.backlog.ListFields())


def _format_peer(peer: controller_pb2.Peer, *, on_schedule: bool) -> Text:
    state = _format_state(peer, on_schedule=on_schedule)
    text = styled(f"{enum_field_name(peer, 'role').lower()} link ").append_text(state)
    if peer.HasField("last_seen_time"):
        text.append(f", seen {age(peer, 'last_seen_time')} ago")
    lag = format_lag(peer.lag) if peer.HasField("lag") else "replication lag unknown"
    if lag == _NO_LAG:
        text.append(f"; {lag}")
    elif not peer.HasField("air_gap"):  # `describe_air_gap` counts the changes that wait for a bundle.
        is_planned = on_schedule or peer.HasField("next_sync_time")
        text.append(f"\n  {lag}", style="" if is_planned else "yellow")
    if peer.limit_waits or peer.limit_uses:
        text.append("\n  limit used: ").append_text(_format_limit_usage(peer))
    return text


def _format_domain_label(domain: domain_pb2.Domain, peer: controller_pb2.Peer | None) -> Text:
    """Formats a domain's entry in the domain tree: its authority, node count, sync status and peer link."""
    record = domain.authority.record
    authority = [
        (domain.id, "bold"),
        (enum_field_name(record, "level") or "level unknown", "cyan"),
        (f"master-of-record {record.master_of_record or EMPTY_CELL}", ""),
        (f"term {'.'.join(map(str, domain.authority.term_path)) or EMPTY_CELL}", ""),
    ]
    details = [(f"autonomy: {format_autonomy(record)}", "dim")]
    if record.next_master:
        details.append((f"being transferred to {record.next_master}", "yellow"))
    if record.forced:
        details.append(("forced", "yellow"))
    state = [(format_count(domain.summary.node_count, "node"), "")]
    if domain.summary.open_conflict_count:
        state.append((format_count(domain.summary.open_conflict_count, "open conflict"), "red"))
    absence_style = "" if domain.on_schedule else "yellow"
    if domain.HasField("as_of_time"):
        state.append((f"as of {age(domain, 'as_of_time')} ago", ""))
    else:
        state.append(("nothing received yet", absence_style))
    if domain.controller_revoked:
        state.append(("controller revoked", "red"))
    elif domain.HasField("next_sync_time"):
        state.append((f"next sync {format_due_time(domain, 'next_sync_time')}", ""))
    elif domain.HasField("unreachable_since_time") and not domain.HasField("air_gap"):
        absence = "on schedule" if domain.on_schedule else f"unreachable for {age(domain, 'unreachable_since_time')}"
        state.append((absence, absence_style))
    lines = [
        Text("  ").join(styled(*part) for part in authority),
        Text("\n  ").join(styled(*part) for part in details),
        Text(", ").join(styled(*part) for part in state),
    ]
    if waiting := describe_waiting(domain):
        lines.append(waiting)
    if domain.id == domain.air_gap.domain and (air_gap := describe_air_gap(domain)):
        lines.append(air_gap)
    return Text("\n  ").join(
        [*lines, _format_peer(peer, on_schedule=domain.on_schedule)] if peer is not None else lines
    )


def _build_domain_trees(domains: Sequence[domain_pb2.Domain], peers: Iterable[controller_pb2.Peer]) -> list[Tree]:
    """Arranges domains into trees. Returns more than one tree if some parents are not visible to the caller."""
    peers_by_domain = {peer.domain: peer for peer in peers}
    trees: list[Tree] = []
    branches: dict[str, Tree] = {}
    for domain in domains:  # Parents come before their children.
        label = _format_domain_label(domain, peers_by_domain.get(domain.id))
        parent_branch = branches.get(domain.parent)
        branches[domain.id] = Tree(label) if parent_branch is None else parent_branch.add(label)
        if parent_branch is None:
            trees.append(branches[domain.id])
    return trees


def format_storage(storage: controller_pb2.LogStorage) -> list[str]:
    """Describes how much disk space a log uses."""
    used_bytes = storage.store_bytes - storage.store_free_bytes
    store, used_size, archive = (
        format_size(count) for count in (storage.store_bytes, used_bytes, storage.archive_bytes)
    )
    usage = f"{used_size} used of {store}" if storage.store_bytes else "size unknown"
    if storage.store_quota_bytes:
        usage += f" (quota {format_size(storage.store_quota_bytes)})"
    parts = [
        f"store {usage} from commit {storage.start_offset}",
        f"archive {archive} in {format_count(storage.archive_segments, 'file')} "
        f"before commit {storage.archived_offset}",
    ]
    if storage.limit_gib:
        parts.append(f"{storage.limit_used_share:.0%} of the {storage.limit_gib:g} GiB limit")
    return parts


def _format_retention(retention: controller_pb2.RetainedHistory, domains: Container[str]) -> str:
    """Formats a history retention setting, flagging a domain that is not in `domains` as a possible typo."""
    subject = f"history of {retention.domain}" if retention.domain else "history"
    if retention.domain and retention.domain not in domains:
        subject += " (not in the domain tree)"
    if retention.hold:
        return f"{subject}: retention hold; deletion is suspended"
    return f"{subject}: reports {retention.reports_days:g}d, state {retention.state_days:g}d"


@group.command("status", short_help="Show the controller's status and the domain tree.")
@click.argument("domain", metavar="[DOMAIN]", default="")
def status(session: Session, domain: str) -> None:
    """Show the controller's status and the domain tree, with authority, links and replication lag.

    Specify DOMAIN to show only its subtree.

    \b
    souverixctl federation status
    souverixctl federation status region-a
    souverixctl federation status -o json | jq .status.headHash
    """
    controller_status = session.connection.call(controller_pb2.GetStatusRequest())
    topology = fetch_domains(session, domain)
    peers, replicas = _fetch_peers_and_replicas(session, has_leader=not controller_status.no_leader_reason)
    if not session.output.is_table:
        session.output.document(
            {
                "status": as_document(controller_status),
                "availability": as_document(replicas),
                "topology": as_document(topology),
                "peers": as_document(peers),
            }
        )
        return
    role = styled("leader", "green") if controller_status.leader else styled("standby", "yellow")
    session.output.line(
        styled(controller_status.controller, "bold"),
        f"domain {controller_status.domain}",
        f"replica {controller_status.replica or EMPTY_CELL}",
        role,
        f"version {controller_status.version or '-'}",
    )
    if controller_status.recovery_mode:
        session.output.line(
            styled("in recovery mode after a restore", "red"),
            "next: souverixctl federation confirm-membership --dry-run",
        )
    if controller_status.backlog_hold:
        session.output.line(styled(f"incomplete sync: the controller {controller_status.backlog_hold}", "yellow"))
        session.output.line("  for the next step, run: souverixctl get attention --kind backlog-held")
    if controller_status.leader:
        session.output.line(
            f"lease {format_lease(controller_status)}", f"fencing token {controller_status.fencing_token}"
        )
    elif controller_status.no_leader_reason:
        _print_missing_leader(session, controller_status)
    else:
        session.output.line(f"lease holder {controller_status.leader_address}")
    if replicas.replicas:
        session.output.line(format_availability(replicas))
    session.output.line(
        f"log {controller_status.log_kind or '-'}",
        f"incarnation {controller_status.incarnation}",
        f"applied {controller_status.applied_offset} of {controller_status.next_offset}",
    )
    session.output.line(
        f"sync {format_sync_strategy(controller_status.sync)}" if controller_status.HasField("sync") else "no parent",
        f"{format_count(controller_status.connected_nodes, 'node')} connected",
    )
    if controller_status.HasField("log_storage"):
        for line in format_storage(controller_status.log_storage):
            session.output.line(line)
    domain_ids = {listed_domain.id for listed_domain in topology.domains}
    for retention in controller_status.retained_history:
        session.output.line(_format_retention(retention, domain_ids))
    for payload in controller_status.missing_payloads:
        session.output.line(f"payload {payload.digest} is missing: {payload.reason}")
    session.output.line()
    print_headline(session, topology.domains)
    for tree in _build_domain_trees(topology.domains, peers.peers):
        session.output.show(tree)


def _print_missing_leader(session: Session, controller_status: controller_pb2.GetStatusResponse) -> None:
    session.output.line(styled("no leader", "red"), controller_status.no_leader_reason)
    as_of = ""
    if controller_status.HasField("nodes_observed_time"):
        as_of = f" as of {format_time(controller_status.nodes_observed_time)}"
    session.output.line(f"writes fail, links are unknown, and node status is last known{as_of}")


def _fetch_peers_and_replicas(
    session: Session, *, has_leader: bool
) -> tuple[controller_pb2.ListPeersResponse, replica_pb2.ListReplicasResponse]:
    """Returns the controller's peers and replicas, or empty lists if the caller lacks permission to read them.

    Only a leader has peers.
    """
    call = session.connection.call
    try:
        peers = call(controller_pb2.ListPeersRequest()) if has_leader else controller_pb2.ListPeersResponse()
        return peers, call(replica_pb2.ListReplicasRequest())
    except ApiError as error:
        if error.code is not StatusCode.PERMISSION_DENIED:
            raise
        session.output.note("replicas and links are hidden because you have no role in the controller's own domain")
        return controller_pb2.ListPeersResponse(), replica_pb2.ListReplicasResponse()


@verbs.get.command("peers", short_help="List the parent and child controllers.")
@listing.options()
def list_peers(session: Session) -> None:
    """List the parent and child controllers with their link state, replication lag and last bundle exchange.

    \b
    souverixctl get peers
    """
    reply = session.connection.call(controller_pb2.ListPeersRequest())
    on_schedule: set[str] = set()
    if any(map(_is_disconnected, reply.peers)):
        on_schedule = session.data_age.find_controllers_on_schedule()
    columns = {**PEER_COLUMNS, "STATE": lambda peer: _format_state(peer, on_schedule=peer.controller in on_schedule)}
    present_rows(session, reply, columns, reply.peers, "no peers")


@group.command("lag", short_help="Show a domain's replication lag over time.")
@click.argument("domain")
@option("--last DURATION", "Length of the period to show, up to 30d.", type=parse_duration, default="1h")
def show_lag(session: Session, domain: str, last: Duration) -> None:
    """Show how far a domain lagged behind this controller over time, and how many events were queued for it.

    Each row shows the maximum values in its interval. An interval has no row if the controller was not running or had
    not yet heard from the domain.

    \b
    souverixctl federation lag edge-zone-a1 --last 7d
    """
    request = domain_pb2.GetDomainLagRequest(domain=domain, max_points=MAX_LAG_ROWS)
    request.start_time.FromDatetime(datetime.now(UTC) - last.ToTimedelta())
    reply = session.connection.call(request)
    present_rows(session, reply, LAG_COLUMNS, reply.points, "no lag measurements in this period")


@verbs.get.command("streams", short_help="List event streams with their received and applied positions.")
@options.scope_options
@listing.options()
def list_streams(session: Session, **option_values: Any) -> None:
    """List the event streams stored on the controller. RECEIVED events are durable, and APPLIED events are in effect.

    \b
    souverixctl get streams --domain edge-zone-a1
    """
    reply = send(session, controller_pb2.ListStreamsRequest(), option_values)
    present_rows(session, reply, STREAM_COLUMNS, reply.streams, "no streams")


@group.command("sync-now", short_help="Sync with the parent now.")
@options.wait_timeout_option("60s")
def sync_now(session: Session, wait_timeout: Duration) -> None:
    """Sync with the parent now, regardless of the sync mode, and wait until both sides are in sync.

    Exits with code 7 on timeout, after which the link continues in its normal mode.

    \b
    souverixctl federation sync-now --wait-timeout 5m
    """
    request = controller_pb2.SyncNowRequest(timeout=wait_timeout)
    reply = controller_pb2.SyncNowResponse()
    peak_backlog = 0
    with session.output.progress() as progress:
        task = progress.add_task("opening a session", total=None)
        for reply in session.connection.stream(request, duration_seconds(wait_timeout) + SYNC_MARGIN_S):
            backlog = count_backlog(reply.parent.lag)
            peak_backlog = max(peak_backlog, backlog)
            description = f"{enum_field_name(reply.parent, 'state').lower()}: {format_lag(reply.parent.lag)}"
            progress.update(task, total=peak_backlog or None, completed=peak_backlog - backlog, description=description)
    # Some sync modes close the session after syncing, so the link state is only meaningful if the sync is incomplete.
    text = styled("in sync", "green") if reply.in_sync else enum_cell(reply.parent, "state")
    detail = "both sides have the same events" if reply.in_sync else format_lag(reply.parent.lag)
    present(session, reply, lambda: session.output.line(text, detail))
    if not reply.in_sync:
        raise WaitedTooLong(
            f"sync did not complete within {format_duration(duration_seconds(wait_timeout))}",
            "check the link with `souverixctl get peers`, then retry with a longer --wait-timeout",
        )


group.add_command(transfer)
group.add_command(retire)
group.add_command(confirm_membership)
group.add_command(move)
group.add_command(diff_state)
group.add_command(replay_log)
