"""Detects that a node's certificate is used at two controllers at once.

An agent may call this controller by mistake, or while its own controller does not answer. But there are two agents if
the node's own controller has another run of the agent linked without a break, from before the first call here until a
call much later. Times are monotonic seconds.
"""

from __future__ import annotations

from collections import OrderedDict
from typing import NamedTuple

from controller.fleet.connectivity.due import MAX_CONNECT_S
from controller.fleet.connectivity.timing import MAX_NOTICE_S
from controller.fleet.facts import Facts
from federation.events.aspects import LINK_STATE
from federation.events.identifiers import Key
from souverix.transport.path import MAX_SILENCE_S
from souverix.v1 import connectivity_pb2

#: Least time between these two calls. By then, a controller that lost the node has noticed it, and the news has
#: arrived here.
APART_S = MAX_NOTICE_S + 45.0

#: Number of remembered nodes. If more call the wrong controller at once, the fleet is misconfigured, which shows
#: elsewhere.
MAX_REMEMBERED = 10_000

_LINKED = (connectivity_pb2.CONNECTIVITY_MODE_LIVE, connectivity_pb2.CONNECTIVITY_MODE_DELAYED)


class _Sighting(NamedTuple):
    at_s: float
    run: str
    #: Stamp of the fact that says that the node's own controller has another run linked.
    stamp: int


class DuplicateAgents:
    """The calls received here from nodes that belong to other controllers."""

    def __init__(self) -> None:
        self._seen: OrderedDict[str, _Sighting] = OrderedDict()

    def is_duplicate(self, facts: Facts, domain: str, node: str, run: str, now_s: float) -> bool:
        """Notes a call by a run of a node's agent. Returns whether another run is linked to the node's own controller.

        That controller must be reachable. Otherwise, the known state of its link may be old.
        """
        write = facts.winner(Key(domain, f"nodes/{node}", LINK_STATE))
        if write is None or not _has_another(write.body(), run):
            self._seen.pop(node, None)
            return False
        first = self._seen.get(node)
        if first is None or (first.run, first.stamp) != (run, write.stamp):
            self._seen[node] = _Sighting(now_s, run, write.stamp)
            while len(self._seen) > MAX_REMEMBERED:
                self._seen.popitem(last=False)
            return False
        # A far node is noticed later.
        is_far = write.body().mode == connectivity_pb2.CONNECTIVITY_MODE_DELAYED
        return now_s - first.at_s >= APART_S + is_far * (MAX_SILENCE_S + MAX_CONNECT_S)


def _has_another(link: connectivity_pb2.LinkState, run: str) -> bool:
    return link.mode in _LINKED and link.run not in ("", run)
