"""Caches what the committed state says about the route to each domain's controller.

A summary of a thousand zones needs the reachability of each one. Reading their link records for every request would
dominate its cost, although the records rarely change. Nothing that depends on the time or on a sync session is cached,
so the cache never delays a status.
"""

from collections.abc import Callable
from typing import NamedTuple

from controller.fleet.state_view import arrived_ms
from controller.fleet.twin.hops import Hop, get_link_key, hops_between, recorded_link
from controller.fleet.twin.progress import is_revoked
from federation.events.aspects import PEER_LINK, STREAM_REVOKED, TIMESTAMP_CAP
from federation.state.applied import AppliedCommit
from federation.state.state import FederationState
from souverix.internal.v1 import records_pb2


class Route(NamedTuple):
    """The way from this controller to the controller that serves a domain."""

    #: The domain's own controller, or else its nearest ancestor's. Empty if unknown.
    controller: str
    #: The links, nearest first. Empty for a local domain. If the route is unknown, a single direct hop is assumed.
    hops: tuple[Hop, ...] = ()
    #: Since when all links after the first are recorded as up, in milliseconds since the epoch. None if one is not, if
    #: a controller on the route was revoked, or if the route does not lead to an active downstream domain.
    intact_since_ms: int | None = None


class Routes(dict[str, Route]):
    """The routes by domain, computed on first use. Call `on_commit` after each commit."""

    def __init__(self, state: FederationState, own_domain: str) -> None:
        super().__init__()
        self._state, self._own_domain = state, own_domain
        #: By controller: the applied position of each of its streams, and the time of its last write at that point.
        self._last_writes: dict[str, tuple[list[int], int]] = {}
        self._last_commit_ms = 0

    def __missing__(self, domain: str) -> Route:
        route = self._find_route(domain)
        if domain in self._state.authority.records:
            self[domain] = route
        return route

    def get_last_write_ms(self, controller: str, now_ms: int, compute: Callable[[str], int]) -> int:
        """Returns `compute(controller)`, which is cached until another event of that controller is applied."""
        if now_ms < self._last_commit_ms:
            return compute(controller)  # The result omits the events that arrived after `now_ms`.
        streams = self._state.stream_directory.list_written_by(controller)
        positions = [self._state.streams[stream].applied for stream in streams]
        cached = self._last_writes.get(controller)
        if cached is None or cached[0] != positions:
            cached = self._last_writes[controller] = positions, compute(controller)
        return cached[1]

    def on_commit(self, applied: AppliedCommit, time_ms: int) -> None:
        """Drops the entries that a commit made at `time_ms` can have changed."""
        self._last_commit_ms = max(self._last_commit_ms, time_ms)
        if applied.authority_changed or applied.select_keys(TIMESTAMP_CAP, STREAM_REVOKED):
            self.clear()
            self._last_writes.clear()
        for key in applied.select_keys(PEER_LINK):
            for domain in self._state.authority.list_subtree(key.domain):
                self.pop(domain, None)

    def _find_route(self, domain: str) -> Route:
        table, own_controller = self._state.authority, self._state.controller
        record = table.records.get(domain)
        fallback = record.master_of_record if record is not None else ""
        controller = next(iter(table.controllers_on_path(domain)), fallback)
        if controller in ("", own_controller):
            return Route(controller)
        hops = tuple(hops_between(table, self._own_domain, domain))
        if hops and record is not None and table.is_within(domain, self._own_domain):
            return Route(controller, hops, self._find_intact_since_ms(hops))
        return Route(controller, hops or (Hop(own_controller, controller, domain),))

    def _find_intact_since_ms(self, hops: tuple[Hop, ...]) -> int | None:
        state, since_ms = self._state, 0
        if any(is_revoked(state, hop.far) for hop in hops):
            return None
        for hop in hops[1:]:
            key = get_link_key(hop)
            write = state.winner(key)
            if write is None or recorded_link(state, hop).state != records_pb2.PEER_LINK_STATE_UP:
                return None
            since_ms = max(since_ms, arrived_ms(state, key, write) or 0)
        return since_ms
