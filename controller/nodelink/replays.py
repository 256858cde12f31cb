"""Progress records of returning nodes: the current returns, and the last that ended. Times are monotonic seconds."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass

from controller.nodelink.session_states import FINAL_STATES, SessionState

#: Number of ended returns that are still shown.
MAX_ENDED = 1000


@dataclass(slots=True)
class Replay:
    """The return of one node."""

    node: str
    domain: str
    total: int
    began_s: float
    state: SessionState = SessionState.ADMITTED
    staged: int = 0
    applied: int = 0
    resumed: int = 0
    turn_s: float | None = None
    ended_s: float | None = None
    reason: str = ""
    drift_objects: int | None = None

    @property
    def arrived(self) -> int:
        """Number of reports that have arrived, applied or not."""
        return max(self.staged, self.applied)

    def rate_per_s(self, now_s: float) -> float | None:
        """Returns the reports per second since the node's turn began, or None if none has arrived."""
        if self.turn_s is None:
            return None
        took_s = (self.ended_s if self.ended_s is not None else now_s) - self.turn_s
        fresh = self.arrived - self.resumed
        return fresh / took_s if fresh > 0 and took_s > 0 else None


class Replays:
    """The returns of all nodes."""

    def __init__(self) -> None:
        self._by_node: dict[str, Replay] = {}
        self._ended: dict[str, None] = {}

    def __iter__(self) -> Iterator[Replay]:
        return iter(list(self._by_node.values()))

    def add(self, replay: Replay) -> None:
        """Adds the record of a node that came with a backlog."""
        self._by_node[replay.node] = replay
        self._ended.pop(replay.node, None)

    def move(self, replay: Replay, state: SessionState, now_s: float) -> None:
        """Notes the new state of a session. Does nothing if the record has already ended."""
        if replay.ended_s is not None:
            return
        replay.state = state
        if state in FINAL_STATES or state in (SessionState.LIVE, SessionState.QUARANTINED):
            replay.ended_s = now_s
            if self._by_node.get(replay.node) is replay:
                self._ended[replay.node] = None
                while len(self._ended) > MAX_ENDED:
                    oldest = next(iter(self._ended))
                    del self._ended[oldest], self._by_node[oldest]

    def clear(self) -> None:
        """Drops all records. The next leadership starts again."""
        self._by_node.clear()
        self._ended.clear()
