"""ControllerService: this controller's status, peers and event streams."""

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import aclosing
from typing import Final

from controller.auth.caller import Caller
from controller.config.history import HistoryRetention
from controller.eventlog.errors import LogError
from controller.features.peers.site import describe_site
from controller.fleet.backlog_status import describe_holds, scan_held_work
from controller.fleet.state_view import optional_timestamp, set_duration, timestamp
from controller.fleet.twin.connectivity import build_air_gap_message, build_replay_message
from controller.replica.node_rules import get_current_freshness
from controller.replica.replica import Replica
from controller.replica.retention import get_effective_retention
from controller.rpc.scopes import domain_filter
from controller.rpc.services import ServicePart
from controller.scheduling.sliced_scan import iter_in_slices
from controller.scheduling.steady_clock import wall_clock_ms
from controller.sync.bundle.ledger import BundleLedger
from controller.sync.bundle.pending_changes import PendingChanges, get_peer_positions
from controller.sync.link_scope import get_link_scope
from controller.sync.links import Links
from controller.sync.peer_view import PeerView
from controller.sync.strategy import get_effective_sync_strategy
from federation.errors import InvalidField, WrongState
from federation.events.clock import hlc_to_ms
from federation.events.codec import stream_to_message
from federation.sync.lag import SyncDebt, compute_sync_debt
from federation.sync.phases import SyncPhase
from souverix.payloads.transfers import Payloads
from souverix.v1 import authority_pb2, child_limit_pb2, connectivity_pb2, controller_pb2
from souverix.version import VERSION

#: Default and maximum time to wait for a sync, in seconds.
DEFAULT_SYNC_TIMEOUT_S = 60.0
MAX_SYNC_TIMEOUT_S = 3600.0

#: The `Peer` fields that describe bundle exchanges. The bundle ledger uses the same field names.
_BUNDLE_FIELDS: Final = {"export_time", "import_time", "imported_counter", "imported_create_time"}


class ControllerService(ServicePart):
    """Implements the core ControllerService RPCs. `connected_nodes` returns the number of connected nodes."""

    def __init__(
        self,
        replica: Replica,
        links: Links,
        ledger: BundleLedger,
        changes: PendingChanges,
        payloads: Payloads,
        connected_nodes: Callable[[], int],
    ) -> None:
        super().__init__(replica)
        self._links = links
        self._payloads = payloads
        self._ledger = ledger
        self._changes = changes
        self._connected_nodes = connected_nodes

    async def list_peers(
        self, request: controller_pb2.ListPeersRequest, caller: Caller
    ) -> controller_pb2.ListPeersResponse:
        """Returns the parent and child controllers. Standbys reject the request, because only the leader has sync
        links.
        """
        self._replica.require_leader()
        peers = await self._build_peer_messages(self._links.peers())
        return controller_pb2.ListPeersResponse(peers=peers)

    async def get_peer_backlog(self, controller: str) -> connectivity_pb2.SyncBacklog | None:
        """Returns the backlog that a peer has not acknowledged, or None if it is unknown."""
        view = next((link for link in self._links.peers() if link.controller == controller), None)
        if view is None or not self._replica.is_leader:
            return None
        peer = await self._build_peer_message(view)
        return peer.lag.backlog if peer.HasField("lag") else None

    async def get_site(self, request: controller_pb2.GetSiteRequest, caller: Caller) -> controller_pb2.GetSiteResponse:
        """Returns this controller's position in the domain tree, and its backlog for the parent."""
        replica, parent = self._replica, self._replica.config.parent
        is_visible = replica.authorizer.build_visibility_predicate(caller)
        site = describe_site(replica, replica.authorizer.list_visible_roots(caller))
        if parent is None or not replica.is_leader or not is_visible(site.domain):
            return site
        if (progress := self._links.measure_own_replay()) is not None:
            site.replay.CopyFrom(build_replay_message(progress, wall_clock_ms()))
        if site.HasField("unreachable_since_time"):
            debt = self._links.get_parent_view(parent.controller).debt
            if debt is not None:
                site.waiting_events = debt.events
        return site

    async def get_status(
        self, request: controller_pb2.GetStatusRequest, caller: Caller
    ) -> controller_pb2.GetStatusResponse:
        """Returns this controller's status. If the event log is unavailable, the fields that depend on it are
        omitted.
        """
        replica, config = self._replica, self._replica.config
        is_visible = replica.authorizer.build_visibility_predicate(caller)
        status = controller_pb2.GetStatusResponse(
            controller=config.controller.id,
            replica=config.controller.replica,
            domain=config.controller.domain,
            incarnation=replica.incarnation,
            leader=replica.is_leader,
            recovery_mode=replica.recovery.is_recovery_mode,
            next_offset=replica.state.next_offset,
            applied_offset=replica.state.next_offset,
            log_kind=config.log.kind,
            clock=timestamp(max(wall_clock_ms(), hlc_to_ms(replica.state.clock))),
            version=VERSION,
            connected_nodes=self._connected_nodes(),
            missing_payloads=self._payloads.missing if is_visible(self._own_domain) else (),
            retained_history=[
                _to_retention_message("", config.history),
                *(
                    _to_retention_message(
                        override.domain, get_effective_retention(config.history, replica.state, override.domain)
                    )
                    for override in config.history.domains
                    if is_visible(override.domain)
                ),
            ],
        )
        if replica.is_leader:
            status.fencing_token = replica.journal().fencing_token
            if replica.lease_ttl_s is not None:
                status.lease_ttl.FromSeconds(replica.lease_ttl_s)
        if is_visible(self._own_domain):
            held_names = {name async for name in iter_in_slices(scan_held_work(replica.state)) if name}
            status.backlog_hold = describe_holds(replica.state, held_names)
        storage = replica.log_storage
        unwritable_reason = storage.store.unwritable_reason if storage and storage.store else ""
        no_leader_reason = unwritable_reason or "no replica has won the election yet"
        try:
            head = await replica.continuity.read_head()
            status.next_offset = head.next_offset
            status.head_hash = head.hash.hex()
            status.leader_address = await replica.log.current_leader() or ""
        except LogError:
            no_leader_reason = "this replica cannot reach its event log, which elects the leader"
        if not (status.leader or status.leader_address):
            status.no_leader_reason = no_leader_reason
            if replica.nodes_observed_ms:
                status.nodes_observed_time.FromMilliseconds(replica.nodes_observed_ms)
        if storage is not None:
            status.log_storage.CopyFrom(
                controller_pb2.LogStorage(
                    start_offset=storage.start,
                    archived_offset=storage.archived_to,
                    archive_segments=storage.segments,
                    archive_bytes=storage.archive_bytes,
                    archived_commit_bytes=storage.archived_commit_bytes,
                    limit_gib=config.history.max_gib,
                    limit_used_share=storage.used_fraction,
                )
            )
            if storage.store is not None:
                status.log_storage.store_bytes = storage.store.file_bytes
                status.log_storage.store_free_bytes = storage.store.free_bytes
                status.log_storage.store_quota_bytes = storage.store.quota_bytes or 0
        if config.parent is not None:
            strategy = get_effective_sync_strategy(replica)
            status.sync.CopyFrom(
                authority_pb2.SyncStrategy(
                    mode=strategy.mode,  # type: ignore[arg-type]
                    batch_size=strategy.batch_events,
                )
            )
            # A manual link has no default frequency.
            if strategy.configured_frequency_s or strategy.mode != authority_pb2.SYNC_MODE_MANUAL:
                status.sync.frequency.FromMilliseconds(int(strategy.frequency_s * 1000))
        return status

    async def sync_now(
        self, request: controller_pb2.SyncNowRequest, caller: Caller
    ) -> AsyncIterator[controller_pb2.SyncNowResponse]:
        """Opens a session with the parent now, and streams its progress.

        Raises `InvalidField` if the timeout is not positive, and `WrongState` at the root, which has no parent.
        """
        timeout_s = DEFAULT_SYNC_TIMEOUT_S
        if request.HasField("timeout"):
            timeout_s = min(request.timeout.ToTimedelta().total_seconds(), MAX_SYNC_TIMEOUT_S)
        if timeout_s <= 0:
            raise InvalidField("timeout", "must be positive; omit it to use the default of 60s")
        self._replica.require_leader()
        if self._replica.config.parent is None:
            raise WrongState(
                "the root controller has no parent to sync with; start the sync at a child controller",
                domain=self._replica.config.controller.domain,
            )
        clock = asyncio.get_running_loop().time
        deadline_s = clock() + timeout_s
        async with aclosing(self._links.sync_now(timeout_s)) as steps:
            async for view in steps:
                yield controller_pb2.SyncNowResponse(parent=await self._build_peer_message(view))
        parent = await self._build_peer_message(self._links.get_parent_view(self._replica.config.parent.controller))
        yield controller_pb2.SyncNowResponse(parent=parent, in_sync=clock() < deadline_s)

    async def list_streams(
        self, request: controller_pb2.ListStreamsRequest, caller: Caller
    ) -> controller_pb2.ListStreamsResponse:
        """Returns the received and applied positions of each event stream."""
        in_scope = domain_filter(self._replica, request, caller)
        state = self._replica.state
        reply = controller_pb2.ListStreamsResponse()
        for stream in sorted(state.streams):
            if in_scope(stream.domain):
                stream_state = state.streams[stream]
                waiting_reason = stream_state.waiting_reason if stream_state.waiting else ""
                quarantined_count = len(stream_state.waiting) if stream_state.quarantine_reason else 0
                reply.streams.add(
                    stream=stream_to_message(stream),
                    received=stream_state.received,
                    applied=stream_state.applied,
                    pending_reason=stream_state.quarantine_reason or waiting_reason,
                    chain_hash=stream_state.chain_hash.hex(),
                    unapplied_batches=state.evidence.count_undecided(stream) + quarantined_count,
                )
        return reply

    async def _build_peer_message(self, view: PeerView) -> controller_pb2.Peer:
        return (await self._build_peer_messages([view]))[0]

    async def _build_peer_messages(self, views: list[PeerView]) -> list[controller_pb2.Peer]:
        freshness, tree, peers = get_current_freshness(self._replica), self._state.authority, []
        async for view in iter_in_slices(views):
            peers.append(peer := self._to_peer_message(view))
            if peer.state != controller_pb2.PEER_STATE_DISCONNECTED:
                continue
            if air_gap := freshness.find_air_gap(tree.find_domain_served_by(view.controller) or ""):
                peer.air_gap.CopyFrom(build_air_gap_message(air_gap, tree))
                peer.air_gap.MergeFrom(await self._changes.count(air_gap.hop))
        return peers

    def _to_peer_message(self, view: PeerView) -> controller_pb2.Peer:
        sync_debt, now_ms = view.debt, wall_clock_ms()
        ledger_entry = self._ledger.peer(view.controller)
        if ledger_entry is not None and (sync_debt is None or view.phase is SyncPhase.CLOSED):
            sync_debt = self._compute_bundle_debt(view.controller, now_ms)
        import_ms = ledger_entry.import_time.ToMilliseconds() if ledger_entry is not None else 0
        peer = controller_pb2.Peer(
            controller=view.controller,
            domain=view.domain,
            role=f"PEER_ROLE_{view.role.name}",
            state=peer_state(view),
            address=view.address,
            last_seen_time=optional_timestamp(view.last_seen_ms),
            lag=_to_lag_message(sync_debt, view, import_ms, now_ms) if sync_debt is not None else None,
            last_error=view.last_error,
            limit_uses=[
                child_limit_pb2.LimitUse(
                    data=f"LIMITED_DATA_{usage.measure.data.name}",
                    in_bytes=usage.measure.in_bytes,
                    used=round(usage.used),
                    limit=usage.limit,
                )
                for usage in view.uses
            ],
            limit_waits=[
                child_limit_pb2.LimitWait(
                    data=f"LIMITED_DATA_{wait.data.name}", until_time=timestamp(wait.until_ms), reason=wait.reason
                )
                for wait in view.waits
            ],
            next_attempt_time=optional_timestamp(view.next_attempt_ms),
            next_sync_time=optional_timestamp(view.next_sync_ms),
            **{
                field.name: value
                for field, value in (ledger_entry.ListFields() if ledger_entry is not None else ())
                if field.name in _BUNDLE_FIELDS
            },
        )
        is_sending = view.phase is not SyncPhase.CLOSED and view.next_sync_ms is None
        if sync_debt is not None and not is_sending:
            peer.lag.ClearField("estimated_duration")
            peer.lag.ClearField("replay_eta")
        if view.skew_ms is not None:
            peer.clock_skew.FromMilliseconds(view.skew_ms)
        return peer

    def _compute_bundle_debt(self, controller: str, now_ms: int) -> SyncDebt:
        """Computes a peer's sync debt from the acknowledgements in its bundles and its last session."""
        state = self._replica.state
        scope = get_link_scope(self._replica.config, state, controller)
        peer_positions = get_peer_positions(state, self._links, self._ledger, controller)
        return compute_sync_debt(scope, peer_positions, scope.is_sent, 0.0, now_ms)


def peer_state(view: PeerView) -> controller_pb2.PeerState:
    """Returns the state of a sync link. A peer whose backlog contains only the latest node reports is
    considered live.
    """
    if view.phase is SyncPhase.CLOSED and view.next_sync_ms is not None:
        return controller_pb2.PEER_STATE_SCHEDULED
    if view.phase is SyncPhase.CLOSED:
        return controller_pb2.PEER_STATE_DISCONNECTED
    if view.phase is not SyncPhase.SYNCING:
        return controller_pb2.PEER_STATE_HANDSHAKE
    is_behind = view.debt is not None and view.debt.events > 0 and not view.has_only_reports_pending
    return controller_pb2.PEER_STATE_CATCHING_UP if is_behind else controller_pb2.PEER_STATE_LIVE


def _to_lag_message(debt: SyncDebt, view: PeerView, import_ms: int, now_ms: int) -> connectivity_pb2.ReplicationLag:
    """Builds a peer's lag. `import_ms` is when the peer's last bundle was imported, or 0 if there was none."""
    lag = connectivity_pb2.ReplicationLag(
        last_sync_time=optional_timestamp(view.last_in_sync_ms),
        as_of_time=timestamp(now_ms),
        backlog=connectivity_pb2.SyncBacklog(
            messages=debt.by_kind.get("message", 0),
            config_updates=debt.by_kind.get("config", 0),
            policy_updates=debt.by_kind.get("policy", 0),
            version_updates=debt.by_kind.get("version", 0),
        ),
    )
    if view.phase is not SyncPhase.CLOSED or import_ms > (view.last_in_sync_ms or 0):
        set_duration(lag.behind, debt.behind_ms)
    elif view.last_in_sync_ms is not None:
        # The debt covers only this controller's events. Without a link, the peer may have unseen events of its own.
        set_duration(lag.behind, max(0, now_ms - view.last_in_sync_ms))
    elif debt.events:
        set_duration(lag.behind, debt.behind_ms)
    if debt.estimated_duration_ms is not None:
        set_duration(lag.estimated_duration, debt.estimated_duration_ms)
        lag.replay_eta.CopyFrom(timestamp(now_ms + debt.estimated_duration_ms))
    return lag


def _to_retention_message(domain: str, retained_history: HistoryRetention) -> controller_pb2.RetainedHistory:
    return controller_pb2.RetainedHistory(
        domain=domain,
        reports_days=retained_history.reports_days,
        state_days=retained_history.state_days,
        hold=retained_history.hold,
    )
