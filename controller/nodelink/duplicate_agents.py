"""Detects a node certificate that is in use at two controllers at the same time.

A single connection attempt proves nothing: the agent may be misconfigured, or unable to reach its own controller. A
duplicate is only reported if two attempts are far apart in time, and a different agent instance stayed connected to the
node's own controller throughout. Times are monotonic seconds.
"""

from collections import OrderedDict
from typing import NamedTuple

from controller.fleet.connectivity.due import MAX_CONNECT_S
from controller.fleet.connectivity.timing import MAX_DETECTION_S
from controller.fleet.state_view import StateView
from federation.events.aspects import LINK_STATE
from federation.events.identifiers import Key
from souverix.transport.path import MAX_SILENCE_S
from souverix.v1 import connectivity_pb2

#: Minimum time between the two attempts. Long enough for the node's controller to detect a lost link, and for that
#: event to replicate to this controller.
MIN_SIGHTING_GAP_S = MAX_DETECTION_S + 45.0

#: Maximum number of tracked nodes. If more connect to the wrong controller, the fleet is misconfigured.
MAX_TRACKED_NODES = 10_000

_CONNECTED_MODES = (connectivity_pb2.CONNECTIVITY_MODE_LIVE, connectivity_pb2.CONNECTIVITY_MODE_DELAYED)


class _Sighting(NamedTuple):
    at_s: float
    agent_instance_id: str
    #: HLC timestamp of the link record that shows a different agent instance at the node's own controller.
    hlc: int


class DuplicateAgents:
    """Tracks connection attempts from nodes that belong to other controllers."""

    def __init__(self) -> None:
        self._sightings: OrderedDict[str, _Sighting] = OrderedDict()

    def is_duplicate(self, state_view: StateView, domain: str, node: str, agent_instance_id: str, now_s: float) -> bool:
        """Records a connection attempt, and returns whether it proves that the node has a second agent.

        Only call this while the node's own controller is reachable, or the link record may be stale.

        Args:
            state_view: The replicated state to read.
            domain: The node's domain.
            node: The node ID.
            agent_instance_id: The instance ID of the connecting agent, which changes whenever the agent restarts.
            now_s: The current monotonic time.
        """
        write = state_view.winner(Key(domain, f"nodes/{node}", LINK_STATE))
        if write is None or not _is_other_instance_connected(write.body(), agent_instance_id):
            self._sightings.pop(node, None)
            return False
        first_sighting = self._sightings.get(node)
        if first_sighting is None or (first_sighting.agent_instance_id, first_sighting.hlc) != (
            agent_instance_id,
            write.hlc,
        ):
            self._sightings[node] = _Sighting(now_s, agent_instance_id, write.hlc)
            while len(self._sightings) > MAX_TRACKED_NODES:
                self._sightings.popitem(last=False)
            return False
        # Detecting a lost link takes longer when latency is high.
        is_high_latency = write.body().mode == connectivity_pb2.CONNECTIVITY_MODE_DELAYED
        return now_s - first_sighting.at_s >= MIN_SIGHTING_GAP_S + is_high_latency * (MAX_SILENCE_S + MAX_CONNECT_S)


def _is_other_instance_connected(link: connectivity_pb2.LinkState, agent_instance_id: str) -> bool:
    return link.mode in _CONNECTED_MODES and link.agent_instance_id not in ("", agent_instance_id)
