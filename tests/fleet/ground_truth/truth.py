"""Records what really happened in a fleet. Nothing here is read from the product.

Times are seconds since the epoch, on the virtual clock.
"""

import math
import time
from collections import defaultdict
from collections.abc import Iterable
from typing import NamedTuple

PARENTS = {"region": "global", "zone-a": "region", "zone-b": "global", "island": "region"}

#: A policy's upper limit for the load of every application.
MAX_LOAD = 900_000


class NodeState(NamedTuple):
    """The real state of a node at one time."""

    #: The domain whose running controller the running agent can reach, or "" if there is none.
    reached_domain: str
    is_healthy: bool
    version: str
    load: int | None = None


#: For each domain, the latest time at which any information can have left its controller and reached an observer.
Horizon = dict[str, float]


class Truth:
    """The history of every node, and an upper bound on what every controller can know."""

    def __init__(self) -> None:
        self._node_changes: dict[str, list[tuple[float, NodeState]]] = defaultdict(list)
        #: The horizon of each controller, by its domain.
        self.horizons: dict[str, Horizon] = defaultdict(dict)
        #: For each domain, when it revoked the controllers of its children. What they say from then on is not evidence.
        self.revoked_children: dict[str, dict[str, float]] = defaultdict(dict)
        #: For each node, every domain that it has been placed in.
        self.homes: dict[str, set[str]] = defaultdict(set)
        #: The nodes that a rollout can miss, because they were moved or a controller on their path was replaced.
        self.displaced_nodes: set[str] = set()
        #: The domains whose controllers were restored or rebuilt.
        self.domains_with_losses: set[str] = set()
        #: When each job was submitted, by resource name, and when each node's application last restarted.
        self.job_start_s: dict[str, float] = {}
        self.last_restart_s: dict[str, float] = defaultdict(float)

    def record_restart(self, node_id: str) -> None:
        """Records that a node's application is restarting without any change."""
        self.last_restart_s[node_id] = time.time()

    def record_node(self, node_id: str, state: NodeState) -> None:
        """Records a node's state from now on."""
        changes = self._node_changes[node_id]
        if not changes or changes[-1][1] != state:
            changes.append((time.time(), state))

    def get_states(self, node_id: str, start_s: float, end_s: float) -> list[NodeState]:
        """Returns every state that a node had during a period."""
        changes = self._node_changes[node_id]
        end_times_s = [since_s for since_s, _ in changes[1:]] + [math.inf]
        return [
            state
            for (since_s, state), until_s in zip(changes, end_times_s, strict=True)
            if since_s <= end_s and until_s >= start_s
        ]

    def record_transfer(self, horizon: Horizon, receiver: str) -> None:
        """Records that information with the given horizon has reached the controller of the domain `receiver`."""
        known = self.horizons[receiver]
        for domain, time_s in horizon.items():
            if time_s < self.revoked_children[receiver].get(domain, math.inf):
                known[domain] = max(known.get(domain, 0.0), time_s)

    def record_network(self, sources: Iterable[str], links: list[tuple[str, str]]) -> None:
        """Records that the present state of the domains `sources` can spread over `links`, in both directions."""
        for domain in sources:
            self.horizons[domain][domain] = time.time()
        for first, second in links * len(links):
            self.record_transfer(self.horizons[first], second)
            self.record_transfer(self.horizons[second], first)
