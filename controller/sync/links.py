"""All open sync sessions of a replica. Passes acknowledgements down to the children, and hands forwarded writes and
chunks to `forwarded_writes`, `blobs` and `sboms`.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import AsyncGenerator, Callable, Mapping, Sequence
from dataclasses import dataclass, replace

from controller.auth.caller import Caller
from controller.errors.exceptions import AccessDenied
from controller.fleet.connectivity.peer_links import (
    InSyncPeriod,
    append_period,
    known_until_s,
)
from controller.replica.blobs import BlobStore
from controller.replica.children import child_controllers
from controller.replica.replica import Replica
from controller.sync.child_budgets import ChildBudgets
from controller.sync.content.blobs import BlobExchange
from controller.sync.content.sboms import SbomExchange
from controller.sync.driver import TICK_S, SessionDriver, monotonic_ms, wall_ms
from controller.sync.feeds import FeedExchange
from controller.sync.forwarded_writes import Forwards, LocalExecutor
from controller.sync.parent_addresses import ParentAddresses
from controller.sync.peer_view import PeerView
from controller.sync.pending_grants import PendingGrants
from controller.sync.schedules import Schedules
from federation.events.identifiers import StreamId
from federation.sync.child_limits import Wait
from federation.sync.link.transport import PeerPath
from federation.sync.phases import Phase
from federation.sync.session import Session
from federation.sync.settings import PeerRole
from souverix.internal.v1 import event_pb2, sync_pb2
from souverix.tasks import spawn
from souverix.v1.replica_pb2 import ReplicaAddresses
from souverix.v1.tunnel_pb2 import TunnelRequest

_log = logging.getLogger(__name__)

#: Interval in seconds at which an operator's sync request tries an unreachable parent again. It is short, because a
#: person waits.
REDIAL_INTERVAL_S = 2.0

#: Interval in seconds at which an operator's sync request reports its progress.
PROGRESS_S = 0.1

#: Maximum time in seconds for which a peer keeps two sessions while it changes to a new certificate: as long as a write
#: may take.
DRAIN_TIMEOUT_S = 10.0

#: Interval in seconds between two checks whether the earlier session is still in use, beyond the round trip.
QUIET_S = 1.0


@dataclass(frozen=True, slots=True)
class _PeerHistory:
    last_seen_ms: int | None = None
    last_error: str = ""
    last_in_sync_ms: int | None = None
    next_attempt_ms: int | None = None


class Links:
    """All sessions of one replica: at most one to the parent, at most one to each child."""

    # Set by `attach`.
    budgets: ChildBudgets
    grants: PendingGrants
    parent_addresses: ParentAddresses
    sboms: SbomExchange
    _replica: Replica
    _local: LocalExecutor
    _blob_exchange: BlobExchange
    _forwards: Forwards

    def __init__(self) -> None:
        self.parent: SessionDriver | None = None
        self.children: dict[str, SessionDriver] = {}
        self.feeds = FeedExchange(self.children)
        #: Called on the leader when a sync session has started, caught up or ended. A short outage causes no commit.
        self.session_listeners: list[Callable[[], None]] = []
        self._history: dict[str, _PeerHistory] = {}
        #: By peer, the last session that exchanged events. Even after its end, it knows what the peer acknowledged.
        self._last_session: dict[str, Session] = {}
        #: By peer, when such a session received its last frame before it ended, in monotonic seconds.
        self._heard_s: dict[str, float] = {}
        #: By peer, the periods in which earlier sessions had delivered everything.
        self._in_sync_periods: dict[str, list[InSyncPeriod]] = {}
        self.schedules = Schedules()
        self._advertised: ReplicaAddresses | None = None
        self._paths: dict[str, PeerPath] = {}
        #: Asks the dialer to open a session now. The dialer sets this function.
        self.dial_now: Callable[[], None] = lambda: None
        #: Takes a peer's request for a tunnel. The feature sets this function.
        self.on_tunnel: Callable[[SessionDriver, TunnelRequest], None] = lambda *_: None

    def attach(self, replica: Replica, blobs: BlobStore, local: LocalExecutor) -> None:
        """Connects the links to their replica. It is a step of its own, because each of the two needs the other."""
        self._replica = replica
        self.budgets = ChildBudgets(replica)
        self.grants = PendingGrants(replica)
        self.parent_addresses = ParentAddresses(replica)
        self._local = local
        self._blob_exchange = BlobExchange(replica, blobs, self.budgets, self.note_refusal)
        self.sboms = SbomExchange(replica, blobs, self.budgets, self.note_refusal)
        self._forwards = Forwards(replica, local, self._next_hop)

    # Sessions.

    def path_of(self, controller: str) -> PeerPath:
        """Returns what the sessions with a peer have measured, and left incomplete."""
        return self._paths.setdefault(controller, PeerPath())

    def advertise(self, addresses: ReplicaAddresses) -> None:
        """Tells the children, now and when they connect, where the replicas are reached."""
        self._advertised = addresses
        for child in list(self.children.values()):
            child.advertise(addresses)

    def opened(self, driver: SessionDriver, role: PeerRole) -> None:
        """Registers a session. An earlier one with the parent stays in use until this one exchanges events."""
        has_parent_session = self.parent is not None and self.parent.session.phase is Phase.SYNCING
        if role is PeerRole.PARENT and not has_parent_session:
            self.parent = driver

    def ended(
        self, driver: SessionDriver, message: str, next_attempt_ms: int | None = None
    ) -> None:
        """Removes a session. Writes that wait for an answer on it have an unknown outcome."""
        if self.parent is driver:
            self.parent = None
        for controller, child in list(self.children.items()):
            if child is driver:
                del self.children[controller]
        peer = driver.session.peer
        if self._last_session.get(peer) is driver.session and driver.heard_s is not None:
            self._heard_s[peer] = driver.heard_s
        period = driver.in_sync_period
        if self.schedules.ended(self._replica, driver):
            message = ""
            if period is not None:
                # The visit was short, but the child has watched its own links since it became leader.
                watched_s = driver.session.peer_hello.leader_for_ms / 1000
                period = period._replace(since_s=min(period.since_s, period.until_s - watched_s))
        if period is not None:
            self._in_sync_periods[peer] = append_period(self._in_sync_periods.get(peer, ()), period)
        if peer:
            earlier = self._history.get(peer, _PeerHistory())
            self._history[peer] = _PeerHistory(
                driver.last_seen_ms or earlier.last_seen_ms,
                message,
                driver.last_in_sync_wall_ms or earlier.last_in_sync_ms,
                next_attempt_ms,
            )
        self._blob_exchange.ended(driver)
        self.sboms.ended(driver)
        self._forwards.ended(driver)

    def attempt_failed(self, controller: str, message: str, next_attempt_ms: int) -> None:
        """Records that the parent could not be reached."""
        earlier = self._history.get(controller, _PeerHistory())
        self._history[controller] = _PeerHistory(
            earlier.last_seen_ms, message, earlier.last_in_sync_ms, next_attempt_ms
        )

    # Called by sessions.

    def live(self, driver: SessionDriver) -> None:
        """Registers a session that now exchanges events. Tells a child what is durable at higher levels."""
        self._last_session[driver.session.peer] = driver.session
        self._blob_exchange.live(driver)
        self.sboms.live(driver)
        self.schedules.began(self._replica, driver)
        if not driver.is_child:
            if self.parent is not None and self.parent is not driver:
                driver.inherit_in_sync_period(self.parent)
            self.parent = driver
            return
        earlier = self.children.get(driver.session.peer)
        if earlier is not None and earlier is not driver:
            self._replace(earlier, driver)
        self.children[driver.session.peer] = driver
        driver.advertise(self._advertised)
        self.feeds.live(driver)
        for domain, positions in self._replica.durability.vectors().items():
            driver.durable_above(domain, positions)

    def _replace(self, earlier: SessionDriver, driver: SessionDriver) -> None:
        """Ends a child's earlier session at once, unless the child only changed to a new certificate. In that case, the
        child ends the earlier session itself, when no write is in progress on it.
        """
        reason, message = sync_pb2.GOODBYE_REASON_REPLACED, "a newer session of this peer took over"
        if earlier.certificate == driver.certificate:
            earlier.close(reason, message)
        else:
            driver.inherit_in_sync_period(earlier)
            loop = asyncio.get_running_loop()
            loop.call_later(earlier.allow_s(DRAIN_TIMEOUT_S), earlier.close, reason, message)

    async def wait_until_drained(self, driver: SessionDriver) -> None:
        """Returns when a replaced session is no longer in use, or after a limited time."""
        for _ in range(int(DRAIN_TIMEOUT_S / QUIET_S)):
            # Frames that the other side sent before it learned of the new session may still arrive.
            await asyncio.sleep(driver.allow_s(QUIET_S))
            if not self._forwards.is_busy(driver):
                return

    def acknowledged(
        self, driver: SessionDriver, domain: str, positions: Mapping[StreamId, int]
    ) -> None:
        """Records an acknowledgement from the parent, and passes it on to the children."""
        if driver is not self.parent:
            return
        spawn(self._propagate_acknowledgement(domain, positions), on_failure=None)

    async def _propagate_acknowledgement(
        self, domain: str, positions: Mapping[StreamId, int]
    ) -> None:
        """Records and passes on an acknowledgement. A child that connects meanwhile gets all of them from `live`."""
        await self._replica.durability.advance(domain, positions)
        for child in list(self.children.values()):
            child.durable_above(domain, positions)

    def on_frame(self, driver: SessionDriver, frame: sync_pb2.Frame) -> None:
        """Handles frames that are not part of syncing."""
        kind = frame.WhichOneof("kind")
        exchange = self.sboms if frame.want_chunks.sbom or frame.chunk.sbom else self._blob_exchange
        if kind == "forward":
            spawn(self._forwards.serve(driver, frame.forward), on_failure=driver.abort)
        elif kind == "forward_reply":
            self._forwards.answered(driver, frame.forward_reply)
        elif kind == "want_chunks":
            exchange.on_want(driver, frame.want_chunks)
        elif kind == "chunk":
            exchange.on_chunk(driver, frame.chunk)
        elif kind == "feeds":
            self.feeds.on_notice(driver, frame.feeds)
        elif kind == "tunnel":
            self.on_tunnel(driver, frame.tunnel)

    async def note_refusal(self, driver: SessionDriver, frame: str, error: AccessDenied) -> None:
        """Records in the audit log that a peer did not get what it requested with a frame, such as "WantChunks"."""
        session = driver.session
        caller = Caller(f"controller:{session.peer}", driver.address, issued_by=session.peer_domain)
        await self._local.note_refusal(f"souverix.internal.v1.SyncService/{frame}", caller, error)

    def arriving(self, driver: SessionDriver, runs: Sequence[event_pb2.Run]) -> None:
        """Requests the blobs that arriving observations name."""
        self._blob_exchange.arriving(driver, runs)

    # Views.

    def syncing(self) -> dict[str, SessionDriver]:
        """Returns the sessions that exchange events now, by the id of the peer."""
        drivers = [*self.children.values(), *([self.parent] if self.parent is not None else [])]
        return {d.session.peer: d for d in drivers if d.session.phase is Phase.SYNCING}

    def parent_clock_ms(self) -> int | None:
        """Returns the parent's time in milliseconds since the epoch; None if it is not linked."""
        return self.parent.peer_clock_ms if self.parent is not None else None

    def parent_has_returned_streams(self) -> bool | None:
        """Returns whether the parent has returned this controller's streams; None if it is not linked."""
        if self._replica.config.parent is None:
            return True
        return self.parent.session.has_given_back if self.parent is not None else None

    def latest_clock_ms(self) -> int | None:
        """Returns the latest time of our clock and those of linked peers, or None if no peer has sent its time."""
        clocks_ms = [
            clock_ms
            for driver in self.syncing().values()
            if (clock_ms := driver.peer_clock_ms) is not None
        ]
        return max(wall_ms(), *clocks_ms) if clocks_ms else None

    def heard_s(self, controller: str) -> float | None:
        """Returns when the last frame from a peer arrived, in a session that exchanges or exchanged events, in
        monotonic seconds; None: never in this process.
        """
        driver = self.syncing().get(controller)
        return driver.heard_s if driver is not None else self._heard_s.get(controller)

    def acknowledged_by(self, controller: str, incarnation: int) -> Mapping[StreamId, int]:
        """Returns how far a peer acknowledged each stream in its last session with this process, if any.

        A session from before the peer's `incarnation` does not count: the peer has been restored since.
        """
        session = self._last_session.get(controller)
        if session is None or session.peer_hello.incarnation < incarnation:
            return {}
        return session.acked

    def peers(self) -> list[PeerView]:
        """Returns the parent, then the children sorted by id."""
        config = self._replica.config
        views = []
        if config.parent is not None:
            views.append(
                self._view(
                    config.parent.controller,
                    "",
                    PeerRole.PARENT,
                    self.parent,
                    ",".join(self.parent_addresses.current),
                )
            )
        known = child_controllers(config, self._replica.state)
        for controller in sorted(known.keys() | self.children.keys()):
            driver = self.children.get(controller)
            domain = known.get(controller) or (driver.session.peer_domain if driver else "")
            views.append(self._view(controller, domain, PeerRole.CHILD, driver, ""))
        return views

    async def sync_now(self, timeout_s: float) -> AsyncGenerator[PeerView, None]:
        """Opens a session with the parent, whatever the sync mode is. Yields the progress until both sides are in sync
        or the time is over.
        """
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
            view = self.peers()[0]
            yield view
            driver = self.parent
            if driver is not None and driver.session.is_in_sync and driver.session.peer_in_sync:
                return
            if driver is None and self._in_sync_ms(view.controller) != start_in_sync_ms:
                return
            if driver is not None:
                driver.stop_pacing(2 * PROGRESS_S)  # Else a busy link always has reports that wait.
            await asyncio.sleep(PROGRESS_S)

    def _in_sync_ms(self, controller: str) -> int | None:
        return self._history.get(controller, _PeerHistory()).last_in_sync_ms

    def _view(
        self,
        controller: str,
        domain: str,
        role: PeerRole,
        driver: SessionDriver | None,
        address: str,
    ) -> PeerView:
        history = self._history.get(controller, _PeerHistory())
        session = self._last_session.get(controller)
        view = PeerView(
            controller,
            domain,
            role,
            Phase.CLOSED,
            address,
            history.last_seen_ms,
            session.debt(wall_ms()) if session is not None else None,
            None,
            history.last_error,
            history.next_attempt_ms,
            history.last_in_sync_ms,
        )
        if role is PeerRole.CHILD:
            budget, now_ms = self.budgets.of(controller), monotonic_ms()
            uses, waits = budget.uses(now_ms), budget.waits(now_ms)
            view = replace(view, uses=uses, waits=[_in_wall_time(wait) for wait in waits])
        elif driver is not None:
            view = replace(view, waits=[_in_wall_time(wait) for wait in driver.session.waits])
        if driver is None:
            due_in_s, error = (None, view.last_error)
            if not error:
                due_in_s, error = self.schedules.status(controller)
            return replace(view, last_error=error, next_sync_ms=_wall_ms_in(due_in_s))
        if driver.downstream is not None and view.debt is not None:
            view = replace(
                view, next_sync_ms=_wall_ms_in(driver.downstream.due_in_s(view.debt.behind_ms))
            )
        holds_changes = driver.downstream is not None and driver.downstream.has_frequency
        is_new = view.debt is not None and view.debt.behind_ms <= 2 * TICK_S * 1000
        own_ms = wall_ms()
        clock_ms = driver.session.heartbeats.peer_clock_ms(monotonic_ms(), own_ms)
        return replace(
            view,
            domain=driver.session.peer_domain or domain,
            phase=driver.session.phase,
            address=driver.address,
            last_seen_ms=driver.last_seen_ms or history.last_seen_ms,
            skew_ms=clock_ms - own_ms if clock_ms is not None else None,
            next_attempt_ms=None,
            lacks_only_new_reports=is_new and not holds_changes and driver.is_idle,
            last_in_sync_ms=driver.last_in_sync_wall_ms or history.last_in_sync_ms,
        )

    # Forwarding (writes.Forwarder).

    def link_up(self, controller: str) -> bool:
        """Returns whether the next hop towards a controller has a session now."""
        return self._next_hop(controller) is not None

    def in_sync_since_s(self, controller: str) -> float | None:
        """Returns since when the session with the next hop towards a controller has delivered its initial backlog, in
        monotonic seconds; None if there is no such session.
        """
        driver = self._next_hop(controller)
        return (
            driver.in_sync_period.since_s
            if driver is not None and driver.in_sync_period is not None
            else None
        )

    def known_until_s(self, controller: str, report_delay_s: float) -> float | None:
        """Returns the time up to which this process knows everything that the next hop towards a controller reports
        within `report_delay_s` seconds. The time is in monotonic seconds; None: never in this process.
        """
        domain = self._replica.state.authority.domain_served_by(controller)
        periods = [
            period
            for peer, earlier in self._in_sync_periods.items()
            if self._leads_to(peer, domain)
            for period in earlier
        ]
        driver = self._next_hop(controller)
        if driver is not None and driver.in_sync_period is not None:
            periods.append(driver.in_sync_period)
        return known_until_s(periods, report_delay_s)

    async def forward(self, controller: str, method: str, request: bytes, caller: Caller) -> bytes:
        """Forwards a write to another controller (see `Forwards.forward`)."""
        return await self._forwards.forward(controller, method, request, caller)

    def _next_hop(self, controller: str) -> SessionDriver | None:
        replica = self._replica
        table = replica.state.authority
        own_domain = replica.config.controller.domain
        domain = table.domain_served_by(controller)
        if domain is None:
            return None
        if not table.is_within(domain, own_domain):
            driver = self.parent
        else:
            driver = next(
                (
                    d
                    for d in self.children.values()
                    if table.is_within(domain, d.session.peer_domain)
                ),
                None,
            )
        return driver if driver is not None and driver.session.phase is Phase.SYNCING else None

    def _leads_to(self, peer: str, domain: str | None) -> bool:
        """Returns whether a peer is the next hop towards a domain."""
        replica = self._replica
        table = replica.state.authority
        if domain is None:
            return False
        is_below = table.is_within(domain, replica.config.controller.domain)
        parent = replica.config.parent
        if parent is not None and peer == parent.controller:
            return not is_below
        served = table.domain_served_by(peer)
        return is_below and served is not None and table.is_within(domain, served)


def _in_wall_time(wait: Wait) -> Wait:
    """Returns a wait with its end in milliseconds since the epoch."""
    return wait._replace(until_ms=wait.until_ms - monotonic_ms() + wall_ms())


def _wall_ms_in(seconds: float | None) -> int | None:
    return None if seconds is None else wall_ms() + int(seconds * 1000)
