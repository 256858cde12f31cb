"""Determines how current this replica's data is for each domain, and whether the domain's controller is reachable.

A domain's *as-of time* is the time up to which this replica knows the domain's state:

- Local domains are as current as the log: up to now, unless this replica has lost its connection to the log.
- A remote domain is known up to the time at which its controller wrote its newest event (`progress.py`), or up to the
  last time that all links to that controller were up and in sync. An idle domain is therefore as fresh as a busy one.
- An open link says nothing about a controller whose reports are not being recorded or applied, for example because it
  was revoked. Its domains count as unreachable, even on that controller itself, and so do the domains behind it.

This replica observes the first link on a route directly. For each further link, it relies on the record written by the
controller at the nearer end (`hops.py`), which reports a failure only after a delay.

Invariant: an "up" record is trusted only if every earlier link has been in sync for at least that
delay. For example, on the route global -> region -> zone, a region that has just restarted does not know yet that the
zone is disconnected. Global treats the zone as unreachable until the region has had time to report a failure. A
standby has no links of its own, and gives its leader the same time.

This design is specific to Souverix.
"""

import math
import sys
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from functools import cached_property
from itertools import filterfalse, starmap
from typing import NamedTuple, Protocol

from google.protobuf.timestamp_pb2 import Timestamp

from controller.fleet.connectivity.peer_links import SYNC_OVERDUE, SYNC_STALLED
from controller.fleet.connectivity.schedule import DEFAULT_FREQUENCY_S, LATEST_MS, Schedule, grace_s
from controller.fleet.connectivity.spectrum import AUTONOMOUS_AFTER_S
from controller.fleet.connectivity.table import ConnectivityTable, LinkMeasurements
from controller.fleet.log_rollback import list_unfinished_records
from controller.fleet.state_view import StateView, get_authority_table, is_retired, timestamp
from controller.fleet.twin.hops import (
    Hop,
    get_allowance_ms,
    get_recorded_down_since_ms,
    is_continuous_link,
    is_manual,
    is_opportunistic,
    parse_link_schedule,
    recorded_link,
)
from controller.fleet.twin.limit_acks import LimitAcks
from controller.fleet.twin.progress import (
    ORDERED_LANES,
    cap_at_backlog,
    cap_at_report_stall,
    find_last_write_ms,
    is_revoked,
)
from controller.fleet.twin.routes import Routes
from federation.events.aspects import EXISTENCE
from federation.events.identifiers import Lane
from federation.state.data_policy import BLOBS, OBSERVATIONS, restricting_domain
from federation.state.state import FederationState
from federation.sync.replay import ReplayProgress
from souverix.internal.v1 import bundle_pb2, records_pb2
from souverix.v1 import data_policy_pb2


class PeerReachability(Protocol):
    """The live status of this replica's sync sessions with other controllers."""

    def link_up(self, controller: str) -> bool:
        """Returns whether a sync session with the next hop towards `controller` is open."""

    def in_sync_since_s(self, controller: str) -> float | None:
        """Returns the monotonic time at which the session with the next hop towards `controller` caught up, or None.

        A session has caught up once all events that were pending when it started have arrived.
        """

    def known_until_s(self, controller: str, report_delay_s: float) -> float | None:
        """Returns the monotonic time up to which the data from the next hop towards `controller` is known to be
        complete.

        `report_delay_s` is how long the hop can take to report a change. Returns None if the data has never been
        complete since this process started.
        """

    def measure_child_replay(self, controller: str) -> ReplayProgress | None:
        """Returns the progress of a child's replay, or None if `controller` is not a replaying child."""


@dataclass(frozen=True, slots=True)
class LiveView:
    """A replica's live node connections and sync sessions at the monotonic time `now_s`."""

    table: ConnectivityTable
    reach: PeerReachability
    now_s: float


class AirGap(NamedTuple):
    """A manual link without an open session. Times are in milliseconds since the epoch."""

    hop: Hop
    #: When the far side wrote the newest data that has arrived, or 0 if none has.
    last_sync_ms: int
    #: Whether that data came in a bundle that this controller imported.
    is_by_bundle: bool
    #: When the sync becomes overdue, or None if it never does.
    overdue_ms: int | None
    is_overdue: bool


#: Allowance for a link failure record to reach this controller after the failure is detected.
PROPAGATION_DELAY_S = 2.0


class Freshness:
    """Computes and caches domain freshness for one request. Times are in milliseconds since the epoch.

    Args:
        state: The committed state.
        own_domain: This controller's domain.
        now_ms: The time to evaluate freshness at.
        live_view: The replica's live connections, if available.
        historical_state: The state for a point-in-time query. Only recorded link states are then used.
        log_age_ms: The time since this replica last confirmed that it had the complete log.
        is_log_stale: Whether `log_age_ms` is so large that every domain must be treated as unreachable.
        stalled_since_ms: Since when this controller has been unable to record the state of its nodes, if it is.
        leader_since_ms: On a standby, since when a leader is known to have been recording link failures.
        get_bundle_history: Returns this replica's record of the bundles exchanged with a peer, if any.
        limit_acks: A reader for `state` whose cache outlives the request, if available.
        routes: The routes in `state`, if they are cached between requests.
    """

    def __init__(
        self,
        state: FederationState,
        own_domain: str,
        now_ms: int,
        live_view: LiveView | None = None,
        *,
        historical_state: StateView | None = None,
        log_age_ms: int = 0,
        is_log_stale: bool = False,
        stalled_since_ms: int | None = None,
        leader_since_ms: int | None = None,
        get_bundle_history: Callable[[str], bundle_pb2.LedgerPeer | None] = lambda _: None,
        limit_acks: LimitAcks | None = None,
        routes: Routes | None = None,
    ) -> None:
        self._limit_acks = limit_acks or LimitAcks(historical_state or state)
        self._get_bundle_history = get_bundle_history
        self._historical_state = historical_state
        self._is_log_stale = is_log_stale
        self._stalled_since_ms = stalled_since_ms
        self._leader_since_ms = leader_since_ms
        #: The time up to which this replica's copy of the log is known to be complete.
        self.known_ms = now_ms - log_age_ms
        self._live_view = live_view
        self._stale_since_ms: dict[str, int | None] = {}
        self._reachable: set[str] = set()
        self._schedules: dict[str, Sequence[Schedule]] = {}
        self._air_gaps: dict[str, AirGap | None] = {}
        self._routes = Routes(state, own_domain) if routes is None else routes
        #: By peer and route length: whether the first link vouches for the rest of the route.
        self._trusted_peers: dict[tuple[str, int], bool] = {}
        self._known_until_ms: dict[tuple[str, float], int] = {}
        self._state = state
        self.own_domain = own_domain
        self.now_ms = now_ms
        self._replays: dict[str, ReplayProgress | None] = {}
        self._revoked: dict[str, bool] = {}
        self._last_write_ms: dict[str, int] = {}
        self._as_of_by_domain: dict[str, int | None] = {}
        self._restricted_data: dict[str, list[data_policy_pb2.RestrictedData]] = {}

    def as_of_ms(self, domain: str) -> int | None:
        """Returns the time as of which a domain's data is current, or None if the domain has never synced."""
        if domain not in self._as_of_by_domain:
            self._as_of_by_domain[domain] = self._compute_as_of_ms(domain)
        return self._as_of_by_domain[domain]

    def as_of(self, domain: str) -> Timestamp | None:
        """Like `as_of_ms`, but returns a protobuf `Timestamp`."""
        as_of_ms = self.as_of_ms(domain)
        return timestamp(as_of_ms) if as_of_ms is not None else None

    def confirmed_ms(self, domain: str, time_ms: int) -> int:
        """Caps `time_ms` at the latest time at which the links to a reachable domain were confirmed to be up."""
        if self._live_view is None or not self.is_reachable(domain):
            return time_ms
        return min(time_ms, self.as_of_ms(domain) or time_ms)

    def find_oldest_as_of_time(self, domains: Iterable[str]) -> Timestamp | None:
        """Returns the oldest as-of time among `domains`, or None if any of them has no as-of time."""
        domain_ids, oldest_ms = list(domains), self.known_ms
        if not domain_ids:
            return None
        for domain in self._select_possibly_stale(self.exclude_reachable(domain_ids)):
            as_of_ms = self.as_of_ms(domain)
            if as_of_ms is None:
                return None
            oldest_ms = min(oldest_ms, as_of_ms)
        for domain in self._reachable.intersection(domain_ids):
            # Events can only show a later time than the session does, so most domains' events need not be read.
            if self._get_synced_ms(domain) < oldest_ms:
                if (as_of_ms := self.as_of_ms(domain)) is None:
                    return None
                oldest_ms = min(oldest_ms, as_of_ms)
        return timestamp(oldest_ms)

    def unreachable_since_ms(self, domain: str) -> int | None:
        """Returns when a domain's controller became unreachable, or None if it is reachable or its status is
        unknown.

        A controller that has never synced has been unreachable for as long as both its domain and this controller's
        domain have existed.
        """
        since_ms = self._get_stale_since_ms(domain)
        if since_ms != 0:
            return since_ms
        return min(self.now_ms, max(map(self._get_create_ms, (domain, self.own_domain))))

    def unreachable_domains(self, domains: Sequence[str]) -> dict[str, int]:
        """Maps each unreachable domain in `domains` to the time at which it became unreachable."""
        return {
            domain: since_ms
            for domain in self._select_possibly_stale(self.exclude_reachable(domains))
            if (since_ms := self.unreachable_since_ms(domain)) is not None
        }

    def exclude_reachable(self, domains: Iterable[str]) -> list[str]:
        """Returns `domains` without those that `_is_route_intact` shows to be reachable, which is most of a fleet."""
        others = list(filterfalse(self._reachable.__contains__, domains))
        unchecked = filterfalse(self._stale_since_ms.__contains__, others)
        self._reachable.update(filter(self._is_route_intact, unchecked))
        return list(filterfalse(self._reachable.__contains__, others))

    def awaits_limit_ack(self, domain: str) -> bool:
        """Returns whether a domain's controller is reachable, but has not acknowledged the domain's value limits."""
        return self._limit_acks.is_awaited(domain, self._state.controller) and self.unreachable_since_ms(domain) is None

    def unacknowledged_domains(self, domains: Sequence[str]) -> list[str]:
        """Returns the domains in `domains` for which `awaits_limit_ack` is true."""
        candidates = self._select_possibly_stale(self._limit_acks.exclude_acknowledged(domains))
        return list(filter(self.awaits_limit_ack, candidates))

    def unexpectedly_unreachable(self, domains: Sequence[str]) -> list[str]:
        """Returns the unreachable domains, excluding those that only wait for a scheduled sync or a bundle."""
        return [
            domain
            for domain in self.unreachable_domains(domains)
            if not (self.schedules(domain) or self.is_air_gapped(domain))
        ]

    def is_disconnected(self, domain: str) -> bool:
        """Returns whether a link towards a domain's controller is down.

        Unlike `unreachable_since_ms`, the result changes only with a sync session or a commit, never with time alone.
        """
        return any(self.get_link_down_since_ms(hop) is not None for hop in self._hops_to(domain))

    def explain_unreachable(self, domains: Sequence[str]) -> list[str]:
        """Returns a human-readable explanation for each unreachable domain."""
        return [
            f"{domain} {self.explain_stall(domain) or self._explain_disconnection(domain)}"
            for domain in self.unreachable_domains(domains)
        ]

    def explain_stall(self, domain: str) -> str:
        """Returns why a domain's data would not be current even over open links, as a verb phrase, or ""."""
        controller = self._serving_controller(domain)
        if self._historical_state is not None:
            return ""
        if self.is_controller_revoked(domain):
            return "has a revoked controller"
        if (domain, controller) in self._blocked_reporters:
            return "has reports that could not be applied"
        if controller == self._state.controller and self._stalled_since_ms is not None:
            return "has a controller that cannot record reports"
        # A link's failure would go unnoticed if the records from its nearer end are rejected.
        for hop in self._hops_to(domain)[1:]:
            if self._is_revoked(hop.near):
                return "syncs through a revoked controller"
            if (hop.domain, hop.near) in self._blocked_reporters:
                return "syncs through a controller whose events could not be applied"
        return ""

    def is_controller_revoked(self, domain: str) -> bool:
        """Returns whether the controller that serves a domain is revoked. Always False in a point-in-time query."""
        return self._historical_state is None and self._is_revoked(self._serving_controller(domain))

    def measure_replay(self, domain: str) -> ReplayProgress | None:
        """Returns the progress of a domain whose controller has reconnected, but whose data is not current yet.

        Only the leader of that controller's parent sees the replay. Other replicas return None.
        """
        if self._live_view is None or self._historical_state is not None:
            return None
        if self._get_stale_since_ms(domain) is None or self.is_controller_revoked(domain):
            return None
        # One controller can serve many domains, and a measurement visits all its streams.
        controller = self._serving_controller(domain)
        if controller not in self._replays:
            self._replays[controller] = self._live_view.reach.measure_child_replay(controller)
        return self._replays[controller]

    def is_between_syncs(self, domain: str) -> bool:
        """Returns whether a domain is *on schedule*: unreachable only because links are closed until their next sync.

        Nothing is known about a link after a nearer one has closed, so it is judged as of that moment. A link that had
        already failed by then remains a failure.
        """
        if self.schedules(domain):
            return True
        if self._is_log_stale or self.explain_stall(domain):
            return False
        if (air_gap := self.find_air_gap(domain)) is not None:
            return not air_gap.is_overdue
        closed_links, known_ms = self._find_closed_links(domain), self.now_ms
        for hop, since_ms in closed_links.items():
            if not self._is_closed_as_planned(hop, since_ms, known_ms):
                return False
            known_ms = min(known_ms, since_ms)
        return bool(closed_links)

    def unscheduled_sync_due_ms(self, domain: str) -> int | None:
        """Returns the time by which the closed opportunistic links towards a domain must have synced to be on schedule.

        Returns None unless the domain is between syncs, and none of the closed links is manual or has a schedule.
        """
        if not self.is_between_syncs(domain):
            return None
        closed_links = self._find_closed_links(domain)
        if any(is_manual(self._state.authority, hop) or self.get_link_schedule(hop) for hop in closed_links):
            return None
        return max(map(int, starmap(self._get_overdue_ms, closed_links.items())), default=None)

    def find_air_gap(self, domain: str) -> AirGap | None:
        """Returns the air gap on the route to a domain, or None if there is none or any other link has failed.

        Of several air gaps, the nearest overdue one is returned, or else the farthest.
        """
        if domain not in self._air_gaps:
            self._air_gaps[domain] = self._compute_air_gap(domain)
        return self._air_gaps[domain]

    def find_air_gap_or_uplink(self, domain: str) -> AirGap | None:
        """Like `find_air_gap`, but for a domain that this controller serves, returns the air gap to its parent."""
        record = self._state.authority.records.get(self.own_domain)
        if record is not None and record.parent and not self._hops_to(domain):
            domain = record.parent
        return self.find_air_gap(domain)

    def select_connected_to(self, site: str, domains: Iterable[str]) -> list[str]:
        """Returns the domains within a downstream `site` whose links to the site's controller were last seen up."""
        hop_count = len(self._hops_to(site))
        return [
            domain
            for domain in domains
            if self.find_air_gap(domain)
            and all(self.get_link_down_since_ms(hop) is None for hop in self._hops_to(domain)[hop_count:])
        ]

    def get_last_bundle_ms(self, peer: str) -> int:
        """Returns when a peer created its last imported bundle, or 0. An idle parent's bundle has no recent event."""
        history = self._get_bundle_history(peer) or bundle_pb2.LedgerPeer()
        create_ms: int = history.imported_create_time.ToMilliseconds()
        import_ms: int = history.import_time.ToMilliseconds()
        return min(create_ms, import_ms)

    def is_air_gapped(self, domain: str) -> bool:
        """Returns whether a domain's controller is unreachable only because of an air gap that is not overdue."""
        air_gap = self.find_air_gap(domain)
        return air_gap is not None and not air_gap.is_overdue

    def schedules(self, domain: str) -> Sequence[Schedule]:
        """Returns the sync schedules of the links towards a domain's controller, nearest first.

        The result is empty unless the controller is unreachable only because links are waiting for their next scheduled
        sync.
        """
        if domain not in self._schedules:
            is_closed = (
                not self._is_log_stale
                and self.unreachable_since_ms(domain) is not None
                and not self.explain_stall(domain)
            )
            self._schedules[domain] = self._route_schedules(self._hops_to(domain)) if is_closed else ()
        return self._schedules[domain]

    def next_sync_ms(self, domain: str) -> int | None:
        """Returns when the nearest scheduled link towards a domain next syncs, or None if there is no such link."""
        return next((schedule.next_ms for schedule in self.schedules(domain)), None)

    def get_link_schedule(self, hop: Hop) -> Schedule | None:
        """Returns the recorded schedule of a link that is closed until its next periodic sync, otherwise None."""
        return parse_link_schedule(recorded_link(self._historical_state or self._state, hop))

    def restricted_data(self, domain: str) -> Sequence[data_policy_pb2.RestrictedData]:
        """Returns the kinds of a domain's data that a data policy withholds from this controller."""
        if domain not in self._restricted_data:
            self._restricted_data[domain] = [
                data_policy_pb2.RestrictedData(kind=kind, domain=policy_domain)
                for kind in (BLOBS, OBSERVATIONS)
                if (policy_domain := restricting_domain(self._state, kind, domain, self.own_domain))
            ]
        return self._restricted_data[domain]

    def is_reachable(self, domain: str) -> bool | None:
        """Returns whether a domain's controller is reachable, or None if the domain is local or its status is
        unknown.
        """
        if self.unreachable_since_ms(domain) is not None:
            return False
        has_link_data = self._live_view is not None or self._historical_state is not None
        return True if has_link_data and self._hops_to(domain) else None

    def get_link_measurements(self, node: str) -> LinkMeasurements | None:
        """Returns live measurements of a node's connection, or None if this replica does not track the node."""
        if self._live_view is None:
            return None
        return self._live_view.table.get_measurements(node, self._live_view.now_s)

    def wall_ms(self, monotonic_s: float) -> int:
        """Converts a monotonic time in seconds to milliseconds since the epoch."""
        now_s = self._live_view.now_s if self._live_view is not None else monotonic_s
        return self.now_ms - max(0, int((now_s - monotonic_s) * 1000))

    def get_link_down_since_ms(self, hop: Hop, remaining_hops: Sequence[Hop] = ()) -> int | None:
        """Returns when a link between two controllers went down, 0 if it was never up, or None if it is up.

        A link that has not been in sync for long enough is treated as down. If `remaining_hops` lists further hops on
        the route, the result is when the link stopped providing information about the route's last controller.
        """
        state_view, live_view = self._historical_state or self._state, self._live_view
        report_delay_s = self._report_delay_s(len(remaining_hops))
        if live_view and self._historical_state is None and hop.near == self._state.controller:
            since_ms = self._get_observed_down_since_ms(live_view, hop, report_delay_s)
        else:
            since_ms = self._get_reported_down_since_ms(hop, int(report_delay_s * 1000))
        if since_ms is None:
            return None
        # Events can still arrive, for example in a bundle. Those of a stalled peer arrive without its reports.
        controller = (hop, *remaining_hops)[-1].far
        if recorded_link(state_view, hop).reason == SYNC_STALLED:
            if since_ms and not remaining_hops:
                return since_ms
            return max(since_ms, self._get_last_report_ms(controller))
        return max(since_ms, self._get_last_write_ms(controller), self._get_bundled_write_ms(hop, controller))

    def _get_observed_down_since_ms(self, live_view: LiveView, hop: Hop, report_delay_s: float) -> int | None:
        """Returns when one of this replica's own links was last in sync, or None if it is in sync now."""
        in_sync_since_s = live_view.reach.in_sync_since_s(hop.far)
        if in_sync_since_s is not None and live_view.now_s - in_sync_since_s >= report_delay_s:
            return None
        since_ms = self._get_known_until_ms(live_view, hop.far, report_delay_s)
        if not report_delay_s and (schedule := self.get_link_schedule(hop)) is not None:
            return max(since_ms, min(schedule.last_ms, self.known_ms))
        # The record outlives a failover. That of the parent link is not used, because a child can return the record to
        # a restored controller, but not the parent's events that it describes.
        if not report_delay_s and hop.domain != self.own_domain:
            return max(since_ms, get_recorded_down_since_ms(self._state, hop) or 0)
        return since_ms

    def _get_reported_down_since_ms(self, hop: Hop, report_delay_ms: int) -> int | None:
        """Returns when a link was last in sync according to its record, or None if the record shows it as up."""
        state_view = self._historical_state or self._state
        since_ms = get_recorded_down_since_ms(state_view, hop, self.now_ms - report_delay_ms)
        if since_ms is None:
            return None if recorded_link(state_view, hop).state else 0
        return max(0, since_ms - report_delay_ms)

    def _get_create_ms(self, domain: str) -> int:
        """Returns when a domain was created, or 0 if its record has not arrived."""
        existence = EXISTENCE.read(self._state, domain, f"domains/{domain}")
        return existence.time.ToMilliseconds() if existence is not None else 0

    def _get_stale_since_ms(self, domain: str) -> int | None:
        """Returns when a domain's data stopped arriving, 0 if it never arrived, or None if it still arrives."""
        if domain not in self._stale_since_ms:
            self._stale_since_ms[domain] = self._compute_stale_since_ms(domain)
        return self._stale_since_ms[domain]

    def _compute_stale_since_ms(self, domain: str) -> int | None:
        if domain in self._reachable or self._is_route_intact(domain):
            self._reachable.add(domain)
            return None
        since_times_ms = [self.known_ms] if self._is_log_stale else []
        if self.explain_stall(domain):
            since_times_ms.append(self._get_last_report_ms(self._serving_controller(domain)))
        hops = self._hops_to(domain)
        if self._stalled_since_ms is not None and not hops:
            since_times_ms.append(self._stalled_since_ms)
        since_times_ms += [
            since_ms
            for position, hop in enumerate(hops, 1)
            if (since_ms := self.get_link_down_since_ms(hop, hops[position:])) is not None
        ]
        if hops and not since_times_ms and self._may_predate_outage(hops[0]):
            return self._get_last_write_ms(hops[-1].far)
        return min(since_times_ms, default=None)

    def _is_route_intact(self, domain: str) -> bool:
        """Returns whether a downstream domain is certainly reachable, without reading any of its records.

        This is a shortcut for the common case. It may return False for a reachable domain, but never the reverse.
        """
        _, hops, intact_since_ms = self._routes[domain]
        if intact_since_ms is None or self._is_log_stale or self._historical_state is not None:
            return False
        if self._blocked_reporters and self.explain_stall(domain):
            return False
        if len(hops) == 1 and (live_view := self._live_view) and self._leader_since_ms is None:
            since_s = live_view.reach.in_sync_since_s(hops[0].far)
            return since_s is not None and since_s <= live_view.now_s
        # An intermediate link must have been up for long enough to vouch for the links behind it.
        delay_s = self._report_delay_s(len(hops) - 2) if len(hops) > 2 else 0
        if intact_since_ms > self.now_ms - delay_s * 1000:
            return False
        key = hops[0].far, len(hops)
        if key not in self._trusted_peers:
            is_up = self.get_link_down_since_ms(hops[0], hops[1:]) is None
            self._trusted_peers[key] = is_up and not self._may_predate_outage(hops[0])
        return self._trusted_peers[key]

    def _may_predate_outage(self, hop: Hop) -> bool:
        """Returns whether a standby's "up" record of a direct link may be left over from an outage or a backup.

        The record is confirmed by a recent event from the peer, or once the leader has had time to correct it.
        """
        if self._leader_since_ms is None:
            return False
        delay_ms = self._report_delay_s(1) * 1000
        return (
            self.now_ms < self._leader_since_ms + delay_ms
            and self._get_last_write_ms(hop.far) < self._leader_since_ms - delay_ms
        )

    def _is_revoked(self, controller: str) -> bool:
        if controller not in self._revoked:
            self._revoked[controller] = is_revoked(self._state, controller)
        return self._revoked[controller]

    def _explain_disconnection(self, domain: str) -> str:
        if self.measure_replay(domain) is not None:
            return "is catching up"
        if (air_gap := self.find_air_gap(domain)) is not None:
            return "is air-gapped" + (", and its sync is overdue" if air_gap.is_overdue else "")
        return "is between syncs" if self.is_between_syncs(domain) else "cannot be reached"

    def _find_closed_links(self, domain: str) -> dict[Hop, int]:
        """Maps each link towards a domain that is down to the result of `get_link_down_since_ms`."""
        hops = self._hops_to(domain)
        return {
            hop: since_ms
            for position, hop in enumerate(hops, 1)
            if (since_ms := self.get_link_down_since_ms(hop, hops[position:])) is not None
        }

    def _is_closed_as_planned(self, hop: Hop, since_ms: int, time_ms: int) -> bool:
        """Returns whether a link's sync mode lets it be down from `since_ms` (0 if it was never up) to `time_ms`."""
        state_view = self._historical_state or self._state
        tree, link = get_authority_table(state_view), recorded_link(state_view, hop)
        if is_continuous_link(tree, hop) or link.reason in (SYNC_OVERDUE, SYNC_STALLED):
            return False
        if link.HasField("next_sync_time"):
            return True
        is_periodic = not (is_manual(tree, hop) or is_opportunistic(tree, hop))
        if is_periodic and link.state != records_pb2.PEER_LINK_STATE_UP:
            return False  # The link went down without a completed sync.
        return time_ms < self._get_overdue_ms(hop, since_ms)

    def _get_overdue_ms(self, hop: Hop, since_ms: int) -> float:
        """Returns when a link without a schedule, which is down since `since_ms`, becomes overdue. May be infinite."""
        tree = get_authority_table(self._historical_state or self._state)
        allowance_ms = get_allowance_ms(tree, hop, 0 if is_manual(tree, hop) else DEFAULT_FREQUENCY_S) or math.inf
        return (since_ms or self._get_create_ms(hop.domain)) + allowance_ms

    def _compute_air_gap(self, domain: str) -> AirGap | None:
        tree, hops = self._state.authority, self._hops_to(domain)
        if not any(is_manual(tree, hop) for hop in hops):
            return None
        if self._is_log_stale or self.explain_stall(domain):
            return None
        # Data also waits at each closed link on its way here, so the allowances add up.
        air_gap, allowance_ms = None, 0.0
        for hop in hops:
            if (since_ms := self.get_link_down_since_ms(hop)) is None:
                continue
            if is_manual(tree, hop):
                allowance_ms += get_allowance_ms(tree, hop) or math.inf
                air_gap = self._build_air_gap(hop, since_ms, allowance_ms)
                if air_gap.is_overdue:
                    break
            elif (schedule := self.get_link_schedule(hop)) is not None:
                allowance_ms += schedule.interval_ms + grace_s(schedule.interval_ms / 1000) * 1000
            else:
                return None
        return air_gap

    def _build_air_gap(self, hop: Hop, last_sync_ms: int, allowance_ms: float) -> AirGap:
        history, is_by_bundle = self._get_bundle_history(hop.far), False
        if history is not None and history.HasField("import_time") and not self._list_unfinished_restores(hop.far):
            import_ms = history.import_time.ToMilliseconds()
            is_by_bundle = import_ms + PROPAGATION_DELAY_S * 1000 >= last_sync_ms
            last_sync_ms = max(last_sync_ms, self.get_last_bundle_ms(hop.far))
        overdue_ms = (last_sync_ms or self._get_create_ms(hop.domain)) + allowance_ms
        return AirGap(
            hop,
            last_sync_ms,
            is_by_bundle,
            int(overdue_ms) if overdue_ms <= LATEST_MS else None,
            self.now_ms >= overdue_ms,
        )

    @cached_property
    def _blocked_reporters(self) -> set[tuple[str, str]]:
        """(domain, writer) for each stream of node reports that has received events which are not applied."""
        return {
            (stream.domain, stream.origin.controller) for stream in self._state.blocked if stream.lane is Lane.STATE
        }

    def _route_schedules(self, hops: Sequence[Hop]) -> Sequence[Schedule]:
        """Returns the schedules of the closed links on a route, or an empty sequence if any link has failed."""
        schedules = []
        for hop in hops:
            link = recorded_link(self._historical_state or self._state, hop)
            if (schedule := parse_link_schedule(link)) is not None:
                schedules.append(schedule)
            elif link.state != records_pb2.PEER_LINK_STATE_UP or self._is_direct_link_down(hop):
                return ()
        return schedules

    def _is_direct_link_down(self, hop: Hop) -> bool:
        """Returns whether a hop is one of this replica's own links and has no open session."""
        live_view = self._live_view if self._historical_state is None else None
        is_own = hop.near == self._state.controller
        return is_own and live_view is not None and not live_view.reach.link_up(hop.far)

    def _get_known_until_ms(self, live_view: LiveView, controller: str, report_delay_s: float) -> int:
        """Returns the time up to which the next hop towards a controller has delivered all events, or 0 if it never
        has.
        """
        key = controller, report_delay_s
        if key not in self._known_until_ms:
            known_s = live_view.reach.known_until_s(controller, report_delay_s)
            self._known_until_ms[key] = 0 if known_s is None else min(self.wall_ms(known_s), self.known_ms)
        return self._known_until_ms[key]

    def _get_synced_ms(self, domain: str) -> int:
        """Returns the time up to which the live session shows a reachable domain's data to be complete, or 0."""
        hops = self._routes[domain].hops
        if self._live_view is None or self._historical_state is not None or not hops:
            return 0
        return self._get_known_until_ms(self._live_view, hops[0].far, self._report_delay_s(len(hops) - 1))

    def _report_delay_s(self, hop_count: int) -> float:
        """Returns how long it can take to learn that a link `hop_count` hops further along the route has failed."""
        if self._live_view is None:
            return hop_count * (AUTONOMOUS_AFTER_S + PROPAGATION_DELAY_S)
        return hop_count * (self._live_view.table.default.autonomous_after_s + PROPAGATION_DELAY_S)

    def _hops_to(self, domain: str) -> Sequence[Hop]:
        return self._routes[domain].hops

    def _compute_as_of_ms(self, domain: str) -> int | None:
        controller = self._serving_controller(domain)
        if (stale_since_ms := self._get_stale_since_ms(domain)) is not None:
            return stale_since_ms or None
        if domain == self.own_domain or controller == self._state.controller:
            return self.known_ms
        if self._historical_state is not None:
            # A later event shows that the links, which were recorded as up, really were.
            as_of_ms = min(find_last_write_ms(self._state, controller, sys.maxsize), self.now_ms)
        else:
            as_of_ms = max(self._get_last_write_ms(controller), self._get_synced_ms(domain))
        return as_of_ms or None

    def _select_possibly_stale(self, domains: Sequence[str]) -> Sequence[str]:
        """Returns the domains whose data can be out of date. Normally, these are remote and not retired."""
        if self._is_log_stale or not domains:
            return domains
        local_domains = self._state.authority.find_domains_represented_by(self._state.controller)
        if self.explain_stall(self.own_domain):
            local_domains = frozenset()
        if local_domains.issuperset(domains):
            return []
        retired, state_view = self._state.authority.retired, self._historical_state or self._state
        return [
            domain
            for domain in domains
            if domain not in local_domains and not (domain in retired and is_retired(state_view, domain))
        ]

    def _serving_controller(self, domain: str) -> str:
        return self._routes[domain].controller

    def _get_last_write_ms(self, controller: str) -> int:
        """Returns the time up to which a controller's events have arrived, or 0 if none has."""
        if controller not in self._last_write_ms:
            self._last_write_ms[controller] = self._routes.get_last_write_ms(
                controller, self.now_ms, self._compute_last_write_ms
            )
        return self._last_write_ms[controller]

    def _compute_last_write_ms(self, controller: str) -> int:
        state = self._state
        domain = state.authority.find_domain_served_by(controller) or ""
        if any(is_manual(state.authority, hop) for hop in self._hops_to(domain)):
            restores = self._list_unfinished_restores(controller)
            write_ms = find_last_write_ms(state, controller, self.now_ms, before_restores=restores)
            return cap_at_report_stall(state, domain, cap_at_backlog(state, controller, self.now_ms, write_ms))
        write_ms = find_last_write_ms(state, controller, self.now_ms, ORDERED_LANES)
        return write_ms or find_last_write_ms(state, controller, self.now_ms)

    def _get_bundled_write_ms(self, hop: Hop, controller: str) -> int:
        """Returns the time up to which the parent's last bundle has delivered an upstream controller's events, or 0.

        A parent's audit events are not sent downstream, so its bundle can end with control events, which
        `cap_at_backlog` ignores. The result is 0 unless `hop` is the link to the parent.
        """
        if hop.domain != self.own_domain or not (bundle_ms := self.get_last_bundle_ms(hop.far)):
            return 0
        state = self._state
        write_ms = min(find_last_write_ms(state, controller, self.now_ms), bundle_ms)
        return cap_at_report_stall(state, state.authority.find_domain_served_by(controller) or "", write_ms)

    def _list_unfinished_restores(self, controller: str) -> Sequence[records_pb2.LogRolledBack]:
        """Returns the restores from which a downstream controller has not recovered. Empty for other controllers."""
        tree = self._state.authority
        domain = tree.find_domain_served_by(controller)
        if not domain or not tree.is_within(domain, self.own_domain):
            return ()
        return list_unfinished_records(self._historical_state or self._state, domain)

    def _get_last_report_ms(self, controller: str) -> int:
        """Like `_get_last_write_ms`, for a controller whose other events may keep arriving without its reports."""
        return find_last_write_ms(self._state, controller, self.now_ms, (Lane.STATE,))
