"""Tells up to which time the state of a domain is known here, and whether its controller can be reached now.

Domains served by this controller are known as far as its log is: up to now, unless this replica has lost its connection
to the log. Another domain is known up to the last commit here that holds an event of its controller. If the links to
that controller are up and in sync, the domain is known up to the last time when they were. So a domain without any
events is known as well as a busy one.

This replica sees by itself whether the first link towards a domain's controller is up. For each further link it uses
what the controller at the nearer end recorded (`hops.py`). That controller records a broken link only after a while. So
a missing record means "up" only if all links before it have been up for at least that long: a controller that has just
restarted does not know yet which peers are missing.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from functools import cached_property
from typing import Protocol

from google.protobuf.timestamp_pb2 import Timestamp

from controller.fleet.connectivity.peer_links import SYNC_OVERDUE
from controller.fleet.connectivity.schedule import Schedule
from controller.fleet.connectivity.spectrum import AUTONOMOUS_AFTER_S
from controller.fleet.connectivity.table import ConnectivityTable, LinkMeasurements
from controller.fleet.facts import Facts, is_retired, timestamp
from controller.fleet.twin.hops import (
    Hop,
    hops_between,
    is_kept_open,
    is_manual,
    recorded_down_since_ms,
    recorded_link,
    schedule_in,
)
from federation.events.clock import hlc_to_ms
from federation.state.data_policy import BLOBS, OBSERVATIONS, restricting_domain
from federation.state.state import FederationState
from souverix.internal.v1 import facts_pb2
from souverix.v1 import data_policy_pb2


class Reach(Protocol):
    """The links to other controllers."""

    def link_up(self, controller: str) -> bool:
        """Tells whether there is a session now with the next hop towards a controller."""

    def in_sync_since_s(self, controller: str) -> float | None:
        """Returns since when the session with the next hop towards a controller is in sync, in monotonic seconds; None
        if there is no such session. In sync means that everything which waited when the session began has arrived.
        """

    def known_until_s(self, controller: str, report_delay_s: float) -> float | None:
        """Returns a time in monotonic seconds, or None. Everything that the next hop towards a controller reports
        within `report_delay_s` was known here up to that time. None means that this process never knew it.
        """


@dataclass(frozen=True, slots=True)
class LiveView:
    """The state at one moment. `now_s` is in monotonic seconds."""

    table: ConnectivityTable
    reach: Reach
    now_s: float


#: Time between the moment when one end of a link notices that the link is down, and the arrival of its record here.
PROPAGATION_DELAY_S = 2.0


class Freshness:
    """Computes how fresh the data of domains is, for one answer. `now_ms` is milliseconds since the epoch.

    `live_view` is the replica's live view at that time, or None if it has none. `past` holds the facts of a past time,
    for an answer about that time. What this replica saw of its own links is then not known, so only recorded links
    count.

    `log_age_ms` is the time since this replica last knew that it had the complete log. `is_old` tells that this is too
    long ago. In that case the present state of no domain is known.
    """

    def __init__(
        self,
        state: FederationState,
        own_domain: str,
        now_ms: int,
        live_view: LiveView | None = None,
        *,
        past: Facts | None = None,
        log_age_ms: int = 0,
        is_old: bool = False,
    ) -> None:
        self._past = past
        self._is_old = is_old
        #: The time up to which this replica knows the log, in milliseconds since the epoch.
        self.known_ms = now_ms - log_age_ms
        self._live_view = live_view
        self._unreachable_since: dict[str, int | None] = {}
        self._schedules: dict[str, Sequence[Schedule]] = {}
        self._state = state
        self.own_domain = own_domain
        self.now_ms = now_ms
        self._last_heard_ms: dict[str, int] | None = None
        self._as_of_by_domain: dict[str, int | None] = {}
        self._restricted_data: dict[str, list[data_policy_pb2.RestrictedData]] = {}

    def as_of_ms(self, domain: str) -> int | None:
        """Returns until when the domain is known (ms since the epoch); None if nothing of it has arrived."""
        if domain not in self._as_of_by_domain:
            self._as_of_by_domain[domain] = self._compute(domain)
        return self._as_of_by_domain[domain]

    def as_of(self, domain: str) -> Timestamp | None:
        """Returns the result of `as_of_ms` as a message."""
        as_of_ms = self.as_of_ms(domain)
        return timestamp(as_of_ms) if as_of_ms is not None else None

    def confirmed_ms(self, domain: str, time_ms: int) -> int:
        """Limits a time (ms since the epoch) to that up to which the links to a domain are seen to have been up."""
        if self._live_view is None or not self.reachable(domain):
            return time_ms
        return min(time_ms, self.as_of_ms(domain) or time_ms)

    def oldest(self, domains: Iterable[str]) -> Timestamp | None:
        """Returns the oldest as-of time of several domains, or None if one of them is not known at all."""
        domain_ids, oldest_ms = list(domains), self.known_ms
        if not domain_ids:
            return None
        for domain in self._remote_domains(domain_ids):
            as_of_ms = self.as_of_ms(domain)
            if as_of_ms is None:
                return None
            oldest_ms = min(oldest_ms, as_of_ms)
        return timestamp(oldest_ms)

    def unreachable_since_ms(self, domain: str) -> int | None:
        """Returns since when a domain's controller cannot be reached, so that the domain's state is unknown, in
        milliseconds since the epoch. Returns None if the controller can be reached, or if this cannot be determined.
        """
        if domain not in self._unreachable_since:
            self._unreachable_since[domain] = self._cut_off_since_ms(domain)
        return self._unreachable_since[domain]

    def cut_off(self, domains: Sequence[str]) -> dict[str, int]:
        """Returns the domains whose controllers cannot be reached, each with its `unreachable_since_ms`."""
        unreachable = {}
        for domain in domains if self._is_old else self._remote_domains(domains):
            since_ms = self.unreachable_since_ms(domain)
            if since_ms is not None:
                unreachable[domain] = since_ms
        return unreachable

    def lost(self, domains: Sequence[str]) -> list[str]:
        """Returns the domains that are `cut_off`, except those that sync periodically and are on time."""
        return [domain for domain in self.cut_off(domains) if not self.schedules(domain)]

    def is_disconnected(self, domain: str) -> bool:
        """Returns whether a link towards a domain's controller is down.

        Unlike `cut_off`, the result changes only with a sync session or a commit, and never with time alone.
        """
        return any(self.link_down_since_ms(hop) is not None for hop in self._hops_to(domain))

    def why_unknown(self, domains: Sequence[str]) -> list[str]:
        """Returns a sentence for each domain that is `cut_off`."""
        return [
            f"{domain} {'is between two syncs' if self.schedules(domain) else 'cannot be reached'}"
            for domain in self.cut_off(domains)
        ]

    def is_between_syncs(self, domain: str) -> bool:
        """Tells whether a domain's controller cannot be reached only because links are closed until the next sync."""
        if self.schedules(domain):
            return True
        hops = self._hops_to(domain)
        down = [
            hop
            for passed, hop in enumerate(hops, 1)
            if self.link_down_since_ms(hop, hops[passed:]) is not None
        ]
        return bool(down) and not any(
            is_kept_open(self._state.authority, hop)
            or recorded_link(self._state, hop).reason == SYNC_OVERDUE
            for hop in down
        )

    def schedules(self, domain: str) -> Sequence[Schedule]:
        """Returns the schedules of the periodic links towards a domain's controller, nearest first. Empty unless they
        are on time, and are the only reason why it cannot be reached.
        """
        if domain not in self._schedules:
            is_closed = not self._is_old and self.unreachable_since_ms(domain) is not None
            self._schedules[domain] = self._schedules_of(self._hops_to(domain)) if is_closed else ()
        return self._schedules[domain]

    def next_sync_ms(self, domain: str) -> int | None:
        """Returns when the first of `schedules` is due, in milliseconds since the epoch; None if there is none."""
        return next((schedule.next_ms for schedule in self.schedules(domain)), None)

    def link_schedule(self, hop: Hop) -> Schedule | None:
        """Returns the schedule of a link that is closed until its next periodic sync, as its nearer end recorded it."""
        return schedule_in(recorded_link(self._past or self._state, hop))

    def restricted_data(self, domain: str) -> Sequence[data_policy_pb2.RestrictedData]:
        """Returns what is missing here of a domain, because a data policy keeps it elsewhere."""
        if domain not in self._restricted_data:
            self._restricted_data[domain] = [
                data_policy_pb2.RestrictedData(kind=kind, domain=keeper)
                for kind in (BLOBS, OBSERVATIONS)
                if (keeper := restricting_domain(self._state, kind, domain, self.own_domain))
            ]
        return self._restricted_data[domain]

    def reachable(self, domain: str) -> bool | None:
        """Tells whether a domain's controller can be reached; None if it is this one, or that is unknown."""
        if self.unreachable_since_ms(domain) is not None:
            return False
        # A link that breaks is recorded, so that without a record it was up.
        is_seen = self._live_view is not None or self._past is not None
        return True if is_seen and self._hops_to(domain) else None

    def measured(self, node: str) -> LinkMeasurements | None:
        """Returns the measurements of a node's link to this replica, or None if it has no link here."""
        if self._live_view is None:
            return None
        return self._live_view.table.measured(node, self._live_view.now_s)

    def wall_ms(self, monotonic_s: float) -> int:
        """Converts a monotonic time in seconds to milliseconds since the epoch."""
        now_s = self._live_view.now_s if self._live_view is not None else monotonic_s
        return self.now_ms - max(0, int((now_s - monotonic_s) * 1000))

    def link_down_since_ms(self, hop: Hop, rest: Sequence[Hop] = ()) -> int | None:
        """Returns since when a link between two controllers is down, or not in sync for long enough, in milliseconds
        since the epoch. Returns None if the link is up, or if nothing is recorded about it.

        `rest` holds the hops that follow on a path over this link. The result then tells since when the link gives no
        information about the controller at the end of that path.
        """
        if self._past is not None:
            return recorded_down_since_ms(self._past, hop)
        report_delay_s = self._report_delay_s(len(rest))
        if self._live_view is not None and hop.near == self._state.controller:
            since_s = self._live_view.reach.in_sync_since_s(hop.far)
            if since_s is not None and self._live_view.now_s - since_s >= report_delay_s:
                return None
            heard_ms = self._last_heard().get((hop, *rest)[-1].far, 0)
            if since_s is None and self._live_view.reach.link_up(hop.far):
                # What arrives now is the backlog of the outage, and says nothing about the present.
                heard_ms = min(heard_ms, recorded_down_since_ms(self._state, hop) or heard_ms)
            if not rest and (schedule := self.link_schedule(hop)) is not None:
                heard_ms = max(heard_ms, min(schedule.last_ms, self.known_ms))
            return max(heard_ms, self._known_until_ms(self._live_view, hop.far, report_delay_s))
        up_before_ms = self.now_ms - int(report_delay_s * 1000)
        since_ms = recorded_down_since_ms(self._state, hop, up_before_ms)
        return max(since_ms or 0, self._carried_until_ms(hop)) or since_ms

    def _is_carried(self, hop: Hop) -> bool:
        """Tells whether a hop is a manual link that is closed now."""
        if self._past is not None or not is_manual(self._state.authority, hop):
            return False
        return recorded_link(self._state, hop).state != facts_pb2.PEER_LINK_STATE_UP

    def _carried_until_ms(self, hop: Hop) -> int:
        """Returns when the newest event from beyond a closed manual link was made; 0 for other links, or without one.

        Bundles leave no record of the link, and their events may have waited at other links since.
        """
        if not self._is_carried(hop):
            return 0
        return min(self._last_made_ms.get(hop.far, 0), self._last_heard().get(hop.far, 0))

    @cached_property
    def _last_made_ms(self) -> dict[str, int]:
        made: dict[str, int] = {}
        for stream, held in self._state.streams.items():
            time_ms, writer = (
                hlc_to_ms(held.index.made_by(len(held.index) - 1)),
                stream.origin.controller,
            )
            made[writer] = max(time_ms, made.get(writer, 0))
        return made

    def _cut_off_since_ms(self, domain: str) -> int | None:
        """Returns the earliest time at which a hop on the path failed. Nothing beyond that hop was known after it."""
        if self._controller_of(domain) == self._state.controller:
            return self.known_ms if self._is_old else None
        since_times_ms = [self.known_ms] if self._is_old else []
        hops = self._hops_to(domain)
        since_times_ms += [
            since_ms
            for passed, hop in enumerate(hops, 1)
            if (since_ms := self.link_down_since_ms(hop, hops[passed:])) is not None
        ]
        return min(since_times_ms, default=None)

    def _schedules_of(self, hops: Sequence[Hop]) -> Sequence[Schedule]:
        """Returns the schedules of the closed links on a path; none if one of its links has failed."""
        schedules = []
        for hop in hops:
            link = recorded_link(self._past or self._state, hop)
            if (schedule := schedule_in(link)) is not None:
                schedules.append(schedule)
            elif (
                link.state == facts_pb2.PEER_LINK_STATE_DOWN
                or self._is_seen_down(hop)
                or self._is_carried(hop)
            ):
                return ()
        return schedules

    def _is_seen_down(self, hop: Hop) -> bool:
        """Tells whether a hop is a link of this replica, and has no session now."""
        live_view = self._live_view if self._past is None else None
        is_own = hop.near == self._state.controller
        return is_own and live_view is not None and not live_view.reach.link_up(hop.far)

    def _known_until_ms(self, live_view: LiveView, controller: str, report_delay_s: float) -> int:
        """Returns until when the next hop to a controller had delivered everything (ms since the epoch); 0: never."""
        known_s = live_view.reach.known_until_s(controller, report_delay_s)
        return min(self.wall_ms(known_s), self.known_ms) if known_s is not None else 0

    def _report_delay_s(self, hop_count: int) -> float:
        """Returns the seconds that it takes to learn of a failed link `hop_count` hops behind another one."""
        if self._live_view is None:
            return hop_count * (AUTONOMOUS_AFTER_S + PROPAGATION_DELAY_S)
        return hop_count * (self._live_view.table.default.autonomous_after_s + PROPAGATION_DELAY_S)

    def _hops_to(self, domain: str) -> list[Hop]:
        """Returns the hops to a domain's controller; only the first if the tree in between is not known."""
        controller = self._controller_of(domain)
        if controller in ("", self._state.controller):
            return []
        hops = hops_between(self._state.authority, self.own_domain, domain)
        return hops or [Hop(self._state.controller, controller, domain)]

    def _compute(self, domain: str) -> int | None:
        controller = self._controller_of(domain)
        if domain == self.own_domain or controller == self._state.controller:
            return self.known_ms
        heard_ms = self._last_heard().get(controller)
        if heard_ms is None:
            return None
        unreachable_since_ms = self.unreachable_since_ms(domain)
        if unreachable_since_ms is not None:
            return unreachable_since_ms
        if self._past is not None:
            return min(heard_ms, self.now_ms)
        hops = self._hops_to(domain)
        if self._live_view is None or not hops:
            return heard_ms
        report_delay_s = self._report_delay_s(len(hops) - 1)
        return max(heard_ms, self._known_until_ms(self._live_view, hops[0].far, report_delay_s))

    def _remote_domains(self, domains: Sequence[str]) -> list[str]:
        """Returns the domains that another controller serves, and that are not retired. Often there are none; this is
        checked first.
        """
        own = self._state.authority.domains_represented_by(self._state.controller)
        if own.issuperset(domains):
            return []
        return [d for d in domains if d not in own and not is_retired(self._past or self._state, d)]

    def _controller_of(self, domain: str) -> str:
        """Returns the controller that serves a domain: its own, or that of the nearest domain above."""
        above = self._state.authority.controllers_above(domain)
        if above:
            return above[0]
        record = self._state.authority.records.get(domain)
        return record.master_of_record if record is not None else ""

    def _last_heard(self) -> dict[str, int]:
        if self._last_heard_ms is None:
            heard: dict[str, int] = {}
            for stream, stream_state in self._state.streams.items():
                time_ms = stream_state.index.time_ms_of(stream_state.received)
                if time_ms is not None and time_ms > self.now_ms and self._past is None:
                    # This controller's clock was ahead when the event arrived. Use the last event that arrived before
                    # the present time.
                    before = stream_state.index.first_after(self.now_ms) - 1
                    time_ms = stream_state.index.time_ms_of(before) if before else None
                if time_ms is not None and time_ms > heard.get(stream.origin.controller, 0):
                    heard[stream.origin.controller] = time_ms
            self._last_heard_ms = heard
        return self._last_heard_ms
