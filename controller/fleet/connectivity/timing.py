"""Derives the heartbeat interval, and the time limits that depend on it, from the number of a controller's nodes.

A controller takes a fixed number of heartbeats per second, so the interval grows with the nodes, as in Nomad
(`max_heartbeats_per_second`). Decision 111 has the reasons.
"""

from __future__ import annotations

from dataclasses import dataclass, replace

from controller.fleet.connectivity.spectrum import Thresholds

#: Longest interval that the number of nodes can cause. It bounds how late a lost node is noticed.
MAX_INTERVAL_S = 60.0

#: Share of its interval by which a heartbeat, or its answer, may always be late.
LATE_SHARE = 0.5

#: The same for a heartbeat, in shortest intervals. It decides in a small zone.
LATE_INTERVALS = 2

#: Attempts to connect per second after all nodes have lost their links at once. gRPC does a TLS handshake for each
#: before the controller can make the caller wait. At this rate, they take about a third of a core.
DIALS_PER_S = 300.0

#: Longest time over which nodes spread these attempts. Agents accept no longer one.
MAX_SPREAD_S = 60.0

#: Time that a node gets to be linked again, as a multiple of the spread. The rest is for its handshake.
SPREAD_MARGIN = 1.25

#: Nodes per second that are expected back after a change of leader, with their reports. One core takes more.
RETURNS_PER_S = 100.0


@dataclass(frozen=True, slots=True)
class Timing:
    """The times for a controller with `nodes` nodes. The other fields are its settings."""

    nodes: int
    min_interval_s: float
    max_heartbeats_per_s: float
    lease_ttl_s: float

    @property
    def interval_s(self) -> float:
        """Time between two heartbeats of a node."""
        return max(self.min_interval_s, min(self.nodes / self.max_heartbeats_per_s, MAX_INTERVAL_S))

    @property
    def node_silence_s(self) -> float:
        """Time without a frame from a node after which the controller ends its link."""
        interval_s = self.interval_s
        return interval_s + max(LATE_INTERVALS * self.min_interval_s, LATE_SHARE * interval_s)

    @property
    def leader_silence_s(self) -> float:
        """Time without a frame from the controller after which an agent dials again.

        It is at least the lease: before that has passed, there is no other leader to find.
        """
        interval_s = self.interval_s
        return max(self.lease_ttl_s, interval_s + max(self.min_interval_s, LATE_SHARE * interval_s))

    @property
    def spread_s(self) -> float:
        """Time over which nodes spread their attempts to connect again."""
        return min(self.nodes / DIALS_PER_S, MAX_SPREAD_S)

    @property
    def failover_s(self) -> float:
        """Time within which all nodes notice that their leader is gone, and are linked to the next one."""
        return self.leader_silence_s + self.nodes / RETURNS_PER_S

    def adapted(self, limits: Thresholds) -> Thresholds:
        """Returns the thresholds in force.

        A node is not AUTONOMOUS for a pause that the controller asked for, nor DELAYED for one late heartbeat.
        """
        return replace(
            limits,
            autonomous_after_s=max(limits.autonomous_after_s, SPREAD_MARGIN * self.spread_s),
            rtt_settle_s=limits.rtt_settle_s + 2 * (self.interval_s - self.min_interval_s),
        )


#: Longest time after which a controller with the default settings has noticed that a node is gone, however many it has.
MAX_NOTICE_S = (1 + LATE_SHARE) * MAX_INTERVAL_S + SPREAD_MARGIN * MAX_SPREAD_S
