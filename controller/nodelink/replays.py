"""Tracks the progress of active and recently finished backlog replays. Times are monotonic seconds."""

from collections.abc import Iterator
from dataclasses import dataclass

from controller.nodelink.session_states import FINAL_STATES, SessionState

#: Number of finished replays to retain.
MAX_FINISHED_REPLAYS = 1000


@dataclass(slots=True)
class ReplayStatus:
    """The progress of one node's backlog replay."""

    node: str
    domain: str
    total: int
    start_s: float
    state: SessionState = SessionState.ADMITTED
    staged: int = 0
    applied: int = 0
    resumed: int = 0
    slot_granted_s: float | None = None
    ended_s: float | None = None
    reason: str = ""
    drift_objects: int | None = None

    @property
    def arrived(self) -> int:
        """Number of reports that have arrived, applied or not."""
        return max(self.staged, self.applied)

    def rate_per_s(self, now_s: float) -> float | None:
        """Returns the replay rate in reports per second, or None if no new report has arrived."""
        if self.slot_granted_s is None:
            return None
        elapsed_s = (self.ended_s if self.ended_s is not None else now_s) - self.slot_granted_s
        new_reports = self.arrived - self.resumed
        return new_reports / elapsed_s if new_reports > 0 and elapsed_s > 0 else None


class ReplayTracker:
    """The latest replay of each node."""

    def __init__(self) -> None:
        self._by_node: dict[str, ReplayStatus] = {}
        self._ended: dict[str, None] = {}

    def __iter__(self) -> Iterator[ReplayStatus]:
        return iter(list(self._by_node.values()))

    def add(self, replay: ReplayStatus) -> None:
        """Starts tracking the replay of a node that has connected with a backlog."""
        self._by_node[replay.node] = replay
        self._ended.pop(replay.node, None)

    def set_state(self, replay: ReplayStatus, state: SessionState, now_s: float) -> None:
        """Updates a replay's session state, unless the replay has already finished."""
        if replay.ended_s is not None:
            return
        replay.state = state
        if state in FINAL_STATES or state in (SessionState.LIVE, SessionState.QUARANTINED):
            replay.ended_s = now_s
            if self._by_node.get(replay.node) is replay:
                self._ended[replay.node] = None
                while len(self._ended) > MAX_FINISHED_REPLAYS:
                    oldest = next(iter(self._ended))
                    del self._ended[oldest], self._by_node[oldest]

    def clear(self) -> None:
        """Drops all progress records. Called when a new leadership term starts."""
        self._by_node.clear()
        self._ended.clear()
