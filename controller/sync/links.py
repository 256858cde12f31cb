"""The registry of a replica's sync sessions.

It propagates acknowledgements to children, dispatches frames for forwarded writes, blobs and SBOMs, and reports the
status of each peer.
"""

import asyncio
import logging
from collections.abc import AsyncGenerator, Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from itertools import pairwise

from controller.auth.caller import Caller
from controller.content.blobs import BlobStore
from controller.errors.exceptions import AccessDenied
from controller.fleet.connectivity.peer_links import InSyncPeriod, append_period, known_until_s
from controller.replica.children import get_child_controllers
from controller.replica.replica import Replica
from controller.sync.child_budgets import ChildBudgets
from controller.sync.content.blobs import BlobExchange
from controller.sync.content.sboms import SbomExchange
from controller.sync.driver import SessionDriver, monotonic_ms, wall_ms
from controller.sync.feeds import FeedExchange
from controller.sync.forwarded_writes import LocalExecutor, WriteForwarder
from controller.sync.parent_addresses import ParentAddresses
from controller.sync.peer_view import PeerView
from controller.sync.pending_grants import PendingGrants
from controller.sync.scheduler import TICK_S, SessionScheduler
from controller.sync.schedules import SyncSchedules
from controller.sync.verification import StateVerifier
from federation.events.identifiers import StreamId
from federation.sync.child_limits import ChildThrottle
from federation.sync.lag import compute_sync_debt
from federation.sync.link.transport import PeerPath
from federation.sync.phases import SyncPhase
from federation.sync.replay import ReplayProgress
from federation.sync.session import SyncSession
from federation.sync.settings import PeerRole
from souverix.internal.v1 import event_pb2, sync_pb2
from souverix.tasks import spawn
from souverix.v1.replica_pb2 import ReplicaAddresses
from souverix.v1.tunnel_pb2 import TunnelRequest

_log = logging.getLogger(__name__)

#: Reconnect interval during a manually requested sync. It is short because a user is waiting.
REDIAL_INTERVAL_S = 2.0

#: Interval between progress updates during a manually requested sync.
PROGRESS_INTERVAL_S = 0.1

#: How long the old session may stay open after a peer switches certificates. It matches the forwarded write timeout.
DRAIN_TIMEOUT_S = 10.0

#: Interval between checks of whether the old session has drained, in addition to the round-trip time.
DRAIN_POLL_INTERVAL_S = 1.0


@dataclass(frozen=True, slots=True)
class _PeerHistory:
    last_seen_ms: int | None = None
    last_error: str = ""
    last_in_sync_ms: int | None = None
    next_attempt_ms: int | None = None


class Links:
    """A replica's active sync sessions: at most one with the parent, and at most one per child."""

    # Set by `attach`.
    budgets: ChildBudgets
    grants: PendingGrants
    parent_addresses: ParentAddresses
    sboms: SbomExchange
    scheduler: SessionScheduler
    verifier: StateVerifier
    _replica: Replica
    _local: LocalExecutor
    _blob_exchange: BlobExchange
    _forwarder: WriteForwarder

    def __init__(self) -> None:
        self.parent: SessionDriver | None = None
        self.children: dict[str, SessionDriver] = {}
        self.feeds = FeedExchange(self.children)
        #: Called on the leader when a sync session starts, catches up or closes. These callbacks are needed because a
        #: short outage does not produce a commit.
        self.session_listeners: list[Callable[[], None]] = []
        #: The peers that have had a session closed. The link recorder empties this set.
        self.closed_peers: set[str] = set()
        #: Set when a session starts, catches up, stalls or closes. The link recorder clears it.
        self.changed = asyncio.Event()
        self._history: dict[str, _PeerHistory] = {}
        #: Each peer's most recent established session, retained after it closes for its acknowledged positions.
        self._last_session: dict[str, SyncSession] = {}
        #: The last `SessionDriver.last_current_s` of each peer's closed sessions.
        self._last_current_s: dict[str, float] = {}
        #: Each peer's in-sync periods from previous sessions.
        self._in_sync_periods: dict[str, list[InSyncPeriod]] = {}
        self.schedules = SyncSchedules()
        self._advertised: ReplicaAddresses | None = None
        self._paths: dict[str, PeerPath] = {}
        #: Requests an immediate connection to the parent. Set by the dialer.
        self.dial_now: Callable[[], None] = lambda: None
        #: Handles a tunnel request from a peer. Set by the tunnels feature.
        self.on_tunnel: Callable[[SessionDriver, TunnelRequest], None] = lambda *_: None
        #: Returns the stream positions that a peer has acknowledged by bundle or sync session. Set by the host.
        self.get_peer_positions: Callable[[str], dict[StreamId, int]] = lambda _: {}

    def attach(self, replica: Replica, blobs: BlobStore, local: LocalExecutor) -> None:
        """Completes initialization. This is a separate step because the replica and its links refer to each other."""
        self._replica = replica
        self.budgets = ChildBudgets(replica)
        self.grants = PendingGrants(replica)
        self.parent_addresses = ParentAddresses(replica)
        self.scheduler = SessionScheduler(replica.state, replica.changes)
        self.verifier = StateVerifier(replica)
        self._local = local
        self._blob_exchange = BlobExchange(replica, blobs, self.budgets, self.audit_denial)
        self.sboms = SbomExchange(replica, blobs, self.budgets, self.audit_denial)
        self._forwarder = WriteForwarder(replica, local, self._next_hop)
        replica.durability.add_waiter_listener(self._announce_waiters)

    # Sessions.

    def peer_path(self, controller: str) -> PeerPath:
        """Returns a peer's link measurements and partial transfers, which are preserved across sessions."""
        return self._paths.setdefault(controller, PeerPath())

    def advertise(self, addresses: ReplicaAddresses) -> None:
        """Sends this controller's replica addresses to all connected children, and to children that connect later."""
        self._advertised = addresses
        for child in list(self.children.values()):
            child.advertise(addresses)

    def on_session_opened(self, driver: SessionDriver, role: PeerRole) -> None:
        """Registers a new session. An existing parent session stays active until the new one is established."""
        has_parent_session = self.parent is not None and self.parent.session.phase is SyncPhase.SYNCING
        if role is PeerRole.PARENT and not has_parent_session:
            self.parent = driver

    def on_session_closed(self, driver: SessionDriver, message: str, next_attempt_ms: int | None = None) -> None:
        """Unregisters a closed session. Forwarded writes that were pending on it fail with an unknown outcome."""
        self.changed.set()
        if self.parent is driver:
            self.parent = None
        peer = driver.session.peer
        if self.children.get(peer) is driver:
            del self.children[peer]
        if driver.live.is_set() and self.find_active_session(peer) is not None:
            message = ""  # A newer session has taken over, for example after a certificate renewal.
        if self._last_session.get(peer) is driver.session and driver.last_current_s is not None:
            self._last_current_s[peer] = driver.last_current_s
        period = driver.in_sync_period
        if driver.closed is not None and driver.closed.reason == sync_pb2.GOODBYE_REASON_STRATEGY_CHANGED:
            message = ""  # The link has not failed, and in manual mode no later session would clear the error.
        if self.schedules.on_session_closed(self._replica, driver):
            message = ""
            if period is not None:
                # The session was brief, but the child's data covers the whole time since it became the leader.
                leader_for_s = driver.session.peer_hello.leader_for_ms / 1000
                period = period._replace(since_s=min(period.since_s, period.until_s - leader_for_s))
        if period is not None:
            self.on_in_sync_period_ended(peer, period)
        if peer:
            self.closed_peers.add(peer)
            history = self._history.get(peer, _PeerHistory())
            self._history[peer] = _PeerHistory(
                driver.last_seen_ms or history.last_seen_ms,
                message,
                driver.last_in_sync_wall_ms or history.last_in_sync_ms,
                next_attempt_ms,
            )
        self._blob_exchange.on_session_closed(driver)
        self.sboms.on_session_closed(driver)
        self.verifier.on_session_closed(driver)
        self._forwarder.on_session_closed(driver)
        self._replica.durability.set_waiting(driver, is_waiting=False)

    def on_in_sync_period_ended(self, peer: str, period: InSyncPeriod) -> None:
        """Remembers a period during which a peer's data was current."""
        self._in_sync_periods[peer] = append_period(self._in_sync_periods.get(peer, ()), period)

    def _announce_waiters(self) -> None:
        if self.parent is not None and self.parent.live.is_set():
            self.parent.announce_waiters()

    def record_failed_attempt(self, controller: str, message: str, next_attempt_ms: int) -> None:
        """Records that the parent could not be reached."""
        history = self._history.get(controller, _PeerHistory())
        self._history[controller] = _PeerHistory(
            history.last_seen_ms, message, history.last_in_sync_ms, next_attempt_ms
        )

    # Called by sessions.

    def on_session_started(self, driver: SessionDriver) -> None:
        """Activates an established session. A child is also sent all upstream acknowledgements."""
        self.changed.set()
        self._last_session[driver.session.peer] = driver.session
        self._blob_exchange.on_session_started(driver)
        self.sboms.on_session_started(driver)
        self.schedules.on_session_started(self._replica, driver)
        if not driver.is_child:
            if self.parent is not None and self.parent is not driver:
                driver.inherit_in_sync_period(self.parent)
            self.parent = driver
            if self._replica.durability.has_waiters:
                driver.announce_waiters()
            return
        previous_driver = self.children.get(driver.session.peer)
        if previous_driver is not None and previous_driver is not driver:
            self._close_replaced_session(previous_driver, driver)
        self.children[driver.session.peer] = driver
        driver.advertise(self._advertised)
        self.feeds.send_digest(driver)
        streams = driver.session.scope.get_shared_streams()
        for domain, vector in self._replica.durability.vectors().items():
            positions = {stream: vector[stream] for stream in streams if stream in vector}
            driver.forward_acknowledgement(domain, positions)

    def on_session_changed(self) -> None:
        """Wakes the link recorder."""
        self.changed.set()

    def _close_replaced_session(self, previous_driver: SessionDriver, driver: SessionDriver) -> None:
        """Closes a child's previous session.

        If the child is only switching certificates, the previous session gets a grace period, so that the child can
        drain its forwarded writes and close the session itself.
        """
        reason, message = sync_pb2.GOODBYE_REASON_REPLACED, "replaced by a newer session from the same peer"
        if previous_driver.certificate == driver.certificate:
            previous_driver.close(reason, message)
        else:
            driver.inherit_in_sync_period(previous_driver)
            loop = asyncio.get_running_loop()
            loop.call_later(
                previous_driver.compute_link_timeout_s(DRAIN_TIMEOUT_S), previous_driver.close, reason, message
            )

    async def wait_until_drained(self, driver: SessionDriver) -> None:
        """Waits, with a timeout, until a replaced session has no forwarded writes in flight."""
        for _ in range(int(DRAIN_TIMEOUT_S / DRAIN_POLL_INTERVAL_S)):
            # Frames that the other side sent before it learned of the new session may still arrive.
            await asyncio.sleep(driver.compute_link_timeout_s(DRAIN_POLL_INTERVAL_S))
            if not self._forwarder.is_busy(driver):
                return

    def on_acknowledgement(self, driver: SessionDriver, domain: str, positions: Mapping[StreamId, int]) -> None:
        """Records an acknowledgement from the parent, and forwards it to the children."""
        if driver is not self.parent:
            return
        spawn(self._propagate_acknowledgement(domain, positions), on_failure=None)

    async def _propagate_acknowledgement(self, domain: str, positions: Mapping[StreamId, int]) -> None:
        """Records and forwards an acknowledgement. Children that connect later receive it when their session starts."""
        await self._replica.durability.advance(domain, positions)
        positions_by_child: dict[SessionDriver, dict[StreamId, int]] = {}
        for stream, sequence in positions.items():
            if (child := self._find_child_towards(stream.domain)) is not None:
                positions_by_child.setdefault(child, {})[stream] = sequence
        for child, child_positions in positions_by_child.items():
            child.forward_acknowledgement(domain, child_positions)

    def _find_child_towards(self, domain: str) -> SessionDriver | None:
        """Returns the session of the child whose subtree contains `domain`, or None."""
        controllers = self._replica.state.authority.controllers_on_path(domain)
        return next(filter(None, map(self.children.get, controllers)), None)

    def on_frame(self, driver: SessionDriver, frame: sync_pb2.Frame) -> None:
        """Dispatches frames that are not part of event replication."""
        kind = frame.WhichOneof("kind")
        exchange = self.sboms if frame.want_chunks.sbom or frame.chunk.sbom else self._blob_exchange
        if kind == "forward":
            spawn(self._forwarder.serve(driver, frame.forward), on_failure=driver.abort)
        elif kind == "forward_reply":
            self._forwarder.on_reply(driver, frame.forward_reply)
        elif kind == "want_chunks":
            exchange.on_chunk_request(driver, frame.want_chunks)
        elif kind == "chunk":
            exchange.on_chunk(driver, frame.chunk)
        elif kind == "list_state":
            self.verifier.on_listing_request(driver, frame.list_state)
        elif kind == "state_listing":
            self.verifier.on_listing(driver, frame.state_listing)
        elif kind == "feeds":
            self.feeds.on_notice(driver, frame.feeds)
        elif kind == "durability_wait" and driver.is_child:
            self._replica.durability.set_waiting(driver, is_waiting=frame.durability_wait.active)
        elif kind == "tunnel":
            self.on_tunnel(driver, frame.tunnel)

    async def audit_denial(self, driver: SessionDriver, frame: str, error: AccessDenied) -> None:
        """Records in the audit log that a peer's request was denied. `frame` is its type, such as "WantChunks"."""
        session = driver.session
        caller = Caller(f"controller:{session.peer}", driver.address, issued_by=session.peer_domain)
        await self._local.audit_denial(f"souverix.internal.v1.SyncService/{frame}", caller, error)

    def on_batches_received(self, driver: SessionDriver, batches: Sequence[event_pb2.EventBatch]) -> None:
        """Requests the blobs that incoming events reference."""
        self._blob_exchange.on_batches_received(driver, batches)

    # Views.

    def get_active_sessions(self) -> dict[str, SessionDriver]:
        """Returns the established sessions, keyed by peer ID."""
        drivers = [*self.children.values(), *([self.parent] if self.parent is not None else [])]
        return {driver.session.peer: driver for driver in drivers if driver.session.phase is SyncPhase.SYNCING}

    def find_active_session(self, peer: str) -> SessionDriver | None:
        """Returns the established session with a peer, or None."""
        is_parent = self.parent is not None and self.parent.session.peer == peer
        driver = self.parent if is_parent else self.children.get(peer)
        return driver if driver is not None and driver.session.phase is SyncPhase.SYNCING else None

    def measure_child_replay(self, controller: str) -> ReplayProgress | None:
        """Returns the progress of a child's replay, or None if `controller` is not a replaying child."""
        driver = self.children.get(controller)
        return driver.measure_replay() if driver is not None else None

    def measure_own_replay(self) -> ReplayProgress | None:
        """Returns the progress of this controller's replay to its parent, or None if there is no replay."""
        driver = self.parent
        return driver.measure_replay() if driver is not None else None

    def get_parent_clock_ms(self) -> int | None:
        """Returns the parent's clock in Unix milliseconds, or None if the parent is disconnected."""
        return self.parent.peer_clock_ms if self.parent is not None else None

    def parent_has_returned_streams(self) -> bool | None:
        """Returns whether the parent has sent back this controller's own events, or None if it is disconnected."""
        if self._replica.config.parent is None:
            return True
        return self.parent.session.has_recovered_events if self.parent is not None else None

    def get_latest_clock_ms(self) -> int | None:
        """Returns the maximum of the local and connected peers' clocks, or None if no peer has reported its time."""
        clocks_ms = [
            clock_ms for driver in self.get_active_sessions().values() if (clock_ms := driver.peer_clock_ms) is not None
        ]
        return max(wall_ms(), *clocks_ms) if clocks_ms else None

    def last_current_s(self, controller: str) -> float | None:
        """Returns the monotonic time at which a peer was last connected without a backlog or stall, or None."""
        driver = self.find_active_session(controller)
        return (driver.last_current_s if driver else None) or self._last_current_s.get(controller)

    def acknowledged_by(self, controller: str, incarnation: str) -> Mapping[StreamId, int]:
        """Returns the stream positions that a peer acknowledged in its most recent session with this process.

        A session from before `incarnation` is ignored, because the peer has been restored since then.
        """
        session = self._last_session.get(controller)
        if session is None or session.peer_hello.incarnation < incarnation:
            return {}
        return session.acked

    def peers(self) -> list[PeerView]:
        """Returns the status of the parent, followed by the children sorted by ID."""
        config = self._replica.config
        views = [] if config.parent is None else [self.get_parent_view(config.parent.controller)]
        child_domains = get_child_controllers(config, self._replica.state)
        for controller in sorted(child_domains.keys() | self.children.keys()):
            driver = self.children.get(controller)
            domain = child_domains.get(controller) or (driver.session.peer_domain if driver else "")
            views.append(self._build_peer_view(controller, domain, PeerRole.CHILD, driver, ""))
        return views

    def find_peer(self, controller: str) -> PeerView | None:
        """Returns the status of the parent or of a child, or None if it has had no session with this process."""
        if (session := self._last_session.get(controller)) is None:
            return None
        parent = self._replica.config.parent
        if parent is not None and parent.controller == controller:
            return self.get_parent_view(controller)
        driver = self.children.get(controller)
        return self._build_peer_view(controller, session.peer_domain, PeerRole.CHILD, driver, "")

    def iter_lagging_peers(self, min_lag_ms: int) -> Iterator[str]:
        """Yields the connected peers that are at least `min_lag_ms` behind, unless they wait for a scheduled batch."""
        recent_ms = monotonic_ms() - min_lag_ms
        for controller, driver in self.get_active_sessions().items():
            in_sync_ms = driver.session.last_in_sync_ms
            if in_sync_ms is not None and in_sync_ms > recent_ms:
                continue  # This avoids computing the debt of almost every peer.
            peer = self.find_peer(controller)
            if peer and peer.debt and peer.debt.behind_ms >= min_lag_ms and not peer.next_sync_ms:
                yield controller

    def get_parent_view(self, controller: str) -> PeerView:
        """Returns the status of the parent, whose ID is `controller`."""
        address = ",".join(self.parent_addresses.current)
        return self._build_peer_view(controller, "", PeerRole.PARENT, self.parent, address)

    async def sync_now(self, timeout_s: float) -> AsyncGenerator[PeerView]:
        """Syncs with the parent regardless of the sync mode, yielding progress until in sync or timed out."""
        replica = self._replica
        if replica.config.parent is None:
            return
        loop = asyncio.get_running_loop()
        deadline_s = loop.time() + timeout_s
        start_in_sync_ms = self._in_sync_ms(replica.config.parent.controller)
        dial_at_s = loop.time()
        if self.parent is not None:
            self.parent.request_flush()
        while (now_s := loop.time()) < deadline_s:
            if self.parent is None and now_s >= dial_at_s:
                dial_at_s = now_s + REDIAL_INTERVAL_S
                self.dial_now()
            view = self.get_parent_view(replica.config.parent.controller)
            yield view
            driver = self.parent
            if driver is not None and driver.session.is_in_sync and driver.session.peer_in_sync:
                return
            if driver is None and self._in_sync_ms(view.controller) != start_in_sync_ms:
                return
            if driver is not None:
                # Otherwise, a busy link would always have batched reports and never be in sync.
                driver.stop_pacing(2 * PROGRESS_INTERVAL_S)
            await asyncio.sleep(PROGRESS_INTERVAL_S)

    def _in_sync_ms(self, controller: str) -> int | None:
        return self._history.get(controller, _PeerHistory()).last_in_sync_ms

    def _build_peer_view(
        self, controller: str, domain: str, role: PeerRole, driver: SessionDriver | None, address: str
    ) -> PeerView:
        history = self._history.get(controller, _PeerHistory())
        session = self._last_session.get(controller)
        local_ms, now_ms = wall_ms(), monotonic_ms()
        if session is None:
            debt = None
        elif driver is None and self._replica.get_bundle_history(controller) is not None:
            # The debt of a closed session omits the acknowledgements in later bundles.
            scope, positions = session.scope, self.get_peer_positions(controller)
            debt = compute_sync_debt(scope, positions, scope.is_sent, 0.0, local_ms)
        else:
            debt = session.debt(local_ms)
        view = PeerView(
            controller,
            domain,
            role,
            SyncPhase.CLOSED,
            address,
            history.last_seen_ms,
            debt,
            None,
            history.last_error,
            history.next_attempt_ms,
            history.last_in_sync_ms,
        )
        if role is PeerRole.CHILD:
            budget = self.budgets.for_child(controller)
            view.uses = budget.usage(now_ms)
            if view.uses:
                view.waits = list(map(_to_wall_time, budget.throttles(now_ms)))
        elif driver is not None:
            view.waits = list(map(_to_wall_time, driver.session.throttles))
        if driver is None:
            if not view.last_error:
                due_in_s, view.last_error = self.schedules.status(controller)
                view.next_sync_ms = _wall_ms_after(due_in_s)
            if session is not None and not view.last_error:
                view.last_skew_ms = _measure_skew_ms(session)
            return view
        view.domain = driver.session.peer_domain or domain
        view.phase, view.address, view.next_attempt_ms = driver.session.phase, driver.address, None
        view.last_seen_ms = driver.last_seen_ms or history.last_seen_ms
        view.last_in_sync_ms = driver.last_in_sync_wall_ms or history.last_in_sync_ms
        view.skew_ms = _measure_skew_ms(driver.session)
        if debt is not None and debt.events:
            if driver.downstream is not None and driver.downstream.is_batching:
                view.next_sync_ms = _wall_ms_after(driver.downstream.due_in_s(debt.behind_ms))
            else:
                is_debt_recent = debt.behind_ms <= 2 * TICK_S * 1000
                view.has_only_reports_pending = is_debt_recent and driver.is_idle
        return view

    # Forwarding (writes.Forwarder).

    def link_up(self, controller: str) -> bool:
        """Returns whether there is an established session with the next hop towards `controller`."""
        return self._next_hop(controller) is not None

    def in_sync_since_s(self, controller: str) -> float | None:
        """Returns the monotonic time at which the next hop towards `controller` finished sending its backlog.

        Returns None if that peer is disconnected or still catching up.
        """
        driver = self._next_hop(controller)
        return driver.in_sync_period.since_s if driver is not None and driver.in_sync_period is not None else None

    def known_until_s(self, controller: str, report_delay_s: float) -> float | None:
        """Returns the monotonic time up to which all changes from the direction of `controller` have been received.

        `report_delay_s` is the peer's maximum delay in reporting a change. Returns None if the link has not caught up
        since this process started.
        """
        driver = self._next_hop(controller)
        period = driver.in_sync_period if driver is not None else None
        if period is not None and period.duration_s >= report_delay_s:
            return period.until_s - report_delay_s
        earlier_periods = self._in_sync_periods.get(self._find_peer_towards(controller), ())
        return known_until_s(earlier_periods, report_delay_s)

    async def forward(self, controller: str, method: str, request: bytes, caller: Caller) -> bytes:
        """Forwards the serialised `request` for `method` to `controller`. See `WriteForwarder.forward`."""
        return await self._forwarder.forward(controller, method, request, caller)

    def _next_hop(self, controller: str) -> SessionDriver | None:
        """Returns the established session through which `controller` can be reached, or None."""
        table = self._replica.state.authority
        domain = table.find_domain_served_by(controller)
        if domain is None:
            return None
        if (driver := self.children.get(controller)) is None:
            is_downstream = table.is_within(domain, self._replica.config.controller.domain)
            driver = self._find_child_towards(domain) if is_downstream else self.parent
        return driver if driver is not None and driver.session.phase is SyncPhase.SYNCING else None

    def _find_peer_towards(self, controller: str) -> str:
        """Returns the ID of the next hop towards `controller`, even if it is disconnected, or "" if there is none."""
        config, table = self._replica.config, self._replica.state.authority
        domain = table.find_domain_served_by(controller)
        if domain is None:
            return ""
        if controller in self.children:
            return controller
        if not table.is_within(domain, config.controller.domain):
            return config.parent.controller if config.parent is not None else ""
        hops = pairwise(table.controllers_on_path(domain))
        return next((child for child, parent in hops if parent == config.controller.id), "")


def _to_wall_time(throttle: ChildThrottle) -> ChildThrottle:
    """Converts a throttle's end time from the monotonic clock to Unix milliseconds."""
    return throttle._replace(until_ms=throttle.until_ms - monotonic_ms() + wall_ms())


def _measure_skew_ms(session: SyncSession) -> int | None:
    """Returns how far the peer's clock is ahead of the local one, or None if the session has not measured it."""
    local_ms = wall_ms()
    clock_ms = session.heartbeats.peer_clock_ms(monotonic_ms(), local_ms)
    return None if clock_ms is None else clock_ms - local_ms


def _wall_ms_after(seconds: float | None) -> int | None:
    return None if seconds is None else wall_ms() + int(seconds * 1000)
