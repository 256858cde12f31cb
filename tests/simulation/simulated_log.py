"""A controller's log, modeled on the etcd backend. It survives crashes."""

from typing import NamedTuple

from federation.events.codec import stream_from_message
from federation.events.identifiers import StreamId
from federation.writes.proposal import BuiltCommit
from souverix.internal.v1 import event_pb2
from tests.simulation.world import InvariantViolated


class LogCopy(NamedTuple):
    """A snapshot of a log's commits, both parsed and serialized."""

    commits: tuple[event_pb2.Commit, ...]
    data: tuple[bytes, ...]
    complete: tuple[event_pb2.Commit, ...]


class SimulatedLog:
    """The commits, the valid fencing token, and the last durable event of each stream."""

    def __init__(self, controller: str) -> None:
        self.controller = controller
        self.commits: list[event_pb2.Commit] = []
        self.data: list[bytes] = []
        self.token = 0
        #: Whether the log is full. Operations other than appends still work.
        self.is_full = False
        self.durable: dict[StreamId, int] = {}
        #: The commits before pruning.
        self.complete: list[event_pb2.Commit] = []

    def elect(self) -> int:
        """Starts a new leadership term, which invalidates all earlier fencing tokens."""
        self.token += 1
        return self.token

    def append(self, token: int, built: BuiltCommit) -> bool:
        """Makes a commit durable if the token is valid and no concurrent write has occurred."""
        if self._is_fenced(token) or built.commit.offset != len(self.commits):
            return False
        if token < self.token:
            raise InvariantViolated("I6", f"{self.controller}: a replica fenced at {token} appended under {self.token}")
        self.commits.append(built.commit)
        self.data.append(built.data)
        for batch, _ in self.batches_added_by(built.commit):
            stream = stream_from_message(batch.stream)
            self.durable[stream] = max(batch.signature.sequence, self.durable.get(stream, 0))
        return True

    def shorten(self, first: int, commits: list[event_pb2.Commit]) -> None:
        """Replaces the commits from offset `first` onward with their pruned versions."""
        end = first + len(commits)
        self.complete += [
            old for old, new in zip(self.commits[first:end], commits, strict=True) if old.batches != new.batches
        ]
        self.commits[first:end] = commits
        self.data[first:end] = [commit.SerializeToString() for commit in commits]

    def copy(self) -> LogCopy:
        """Returns a copy for a backup."""
        return LogCopy(tuple(self.commits), tuple(self.data), tuple(self.complete))

    def restore(self, copy: LogCopy) -> None:
        """Restores an earlier copy. The record of durable events is not changed."""
        self.commits[:], self.data[:], self.complete[:] = copy
        self.token += 1

    def list_requests(self) -> set[str]:
        """Returns the IDs of the requests whose writes by this controller are in the log."""
        return {
            event_pb2.Event.FromString(event).request_id
            for commit in (*self.commits, *self.complete)
            for batch in commit.batches
            if batch.stream.controller == self.controller
            for event in batch.events
        }

    def batches_added_by(self, commit: event_pb2.Commit) -> list[tuple[event_pb2.EventBatch, event_pb2.Commit]]:
        """Returns a commit's batches and those that its truncations adopt, each with the commit in which it arrived."""
        return [(batch, commit) for batch in commit.batches] + [
            (adopted.batch, earlier)
            for truncation in commit.repair.truncations
            if truncation.HasField("adopted_offset")
            for earlier in self.commits[truncation.adopted_offset : commit.offset]
            for adopted in earlier.repair.adopted
            if adopted.peer == commit.repair.peer and adopted.batch.stream == truncation.stream
        ]

    def _is_fenced(self, token: int) -> bool:
        return token != self.token
