"""Derives the heartbeat interval and related timeouts from the number of nodes.

The interval grows with the node count, so that heartbeats use a bounded share of the controller's CPU. Nomad takes the
same approach with `max_heartbeats_per_second`.
"""

from dataclasses import dataclass, replace

from controller.fleet.connectivity.spectrum import Thresholds

#: Maximum heartbeat interval that scaling can produce. Limits how long it takes to detect a lost node.
MAX_INTERVAL_S = 60.0

#: Grace period for a heartbeat or its acknowledgement, as a fraction of the interval.
GRACE_FRACTION = 0.5

#: Minimum grace period for a heartbeat, as a multiple of the minimum interval. Takes effect in small zones.
MIN_GRACE_INTERVALS = 2

#: Target rate of connection attempts after all nodes have been disconnected at the same time. gRPC completes each TLS
#: handshake before the controller can throttle the caller. At this rate, handshakes use about a third of a core.
DIALS_PER_S = 300.0

#: Maximum period over which nodes spread their reconnection attempts. Agents enforce the same limit.
MAX_SPREAD_S = 60.0

#: Time allowed for reconnecting, as a multiple of the spread period. The margin covers the handshake.
SPREAD_MARGIN = 1.25

#: Assumed rate at which nodes reconnect and replay their reports after a failover. A conservative value for one core.
RECONNECTS_PER_S = 100.0


@dataclass(frozen=True, slots=True)
class LinkTiming:
    """Heartbeat intervals and timeouts for a controller with `nodes` nodes. The other fields come from its
    configuration.
    """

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
        """How long the controller waits for a frame from a node before it closes the link."""
        interval_s = self.interval_s
        return interval_s + max(MIN_GRACE_INTERVALS * self.min_interval_s, GRACE_FRACTION * interval_s)

    @property
    def leader_silence_s(self) -> float:
        """How long an agent waits for a frame from the controller before it reconnects.

        This is at least the lease TTL, because no new leader can be elected before the lease expires.
        """
        interval_s = self.interval_s
        return max(self.lease_ttl_s, interval_s + max(self.min_interval_s, GRACE_FRACTION * interval_s))

    @property
    def spread_s(self) -> float:
        """The period over which nodes spread their reconnection attempts."""
        return min(self.nodes / DIALS_PER_S, MAX_SPREAD_S)

    @property
    def failover_s(self) -> float:
        """The time that all nodes need to detect a failed leader and connect to the new leader."""
        return self.leader_silence_s + self.nodes / RECONNECTS_PER_S

    def adapt_thresholds(self, limits: Thresholds) -> Thresholds:
        """Returns the effective thresholds for this timing.

        The thresholds are raised so that a node does not become AUTONOMOUS during a backoff that the controller
        requested, or DELAYED because of a single slow heartbeat.
        """
        return replace(
            limits,
            autonomous_after_s=max(limits.autonomous_after_s, SPREAD_MARGIN * self.spread_s),
            rtt_settle_s=limits.rtt_settle_s + 2 * (self.interval_s - self.min_interval_s),
        )


#: Worst-case time to detect a lost node with the default configuration, regardless of the node count.
MAX_DETECTION_S = (1 + GRACE_FRACTION) * MAX_INTERVAL_S + SPREAD_MARGIN * MAX_SPREAD_S
