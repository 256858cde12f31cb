"""Controllers prune old events from their logs, even during partitions and restarts."""

from functools import partial

from federation.events.identifiers import StreamId
from federation.state.state import FederationState
from federation.storage.retention import IsExpired, SupersededEventFinder, can_prune_stream, prune_commits
from souverix.internal.v1 import event_pb2
from tests.simulation.fleet import Controller, Fleet

#: Events from client requests are retained until no client can still be retrying.
REQUESTS_KEPT_MS = 2_500


class Retention:
    """Prunes random ranges of random logs."""

    def __init__(self, fleet: Fleet) -> None:
        self._fleet = fleet

    def shorten_one(self, retention_ms: int) -> None:
        """Prunes a part of one controller's log."""
        world = self._fleet.world
        controller: Controller = world.rng.choice(self._fleet.controllers)
        leader, log = controller.leader, controller.log
        if leader is None or leader.state.next_offset != len(log.commits):
            return
        now_ms = controller.wall_ms()

        def is_old(stream: StreamId, event: event_pb2.Event, aspect: str, time_ms: int) -> bool:
            kept_ms = REQUESTS_KEPT_MS if event.request_id else retention_ms
            return time_ms < now_ms - kept_ms

        # Commits that a lagging replica has yet to read are too recent to prune.
        newest = min(r.state.next_offset for r in controller.replicas if r.alive)
        first, end = sorted(world.between(0, newest) for _ in range(2))
        if world.happens(0.5):
            first, end = 0, newest
        self.shorten(controller, leader.state, first, end, is_old)

    def shorten(self, controller: Controller, state: FederationState, first: int, end: int, is_old: IsExpired) -> None:
        """Prunes long-superseded events from the commits from `first` to `end` (exclusive)."""
        log = controller.log
        superseded = SupersededEventFinder(partial(can_prune_stream, state, controller.domain), is_old)
        for commit in reversed(log.commits[first:end]):
            superseded.scan(commit)
        if superseded.events:
            log.shorten(first, prune_commits(log.commits[first:end], superseded.events))
            removed = sum(map(len, superseded.events.values()))
            self._fleet.history.figures.removed += removed
            self._fleet.history.faults.add("pruning")
            self._fleet.world.trace(f"{removed} old events leave the log of {controller.name}")
