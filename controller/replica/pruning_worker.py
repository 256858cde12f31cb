"""A worker process that prunes expired events from consecutive archive segments.

Scanning millions of events would delay RPCs, so the controller runs this module as a low-priority child process and
passes the job as JSON on stdin. The worker writes the pruned segments next to the originals, which the controller then
deletes.
"""

import gc
import json
import os
import sys
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import asdict, dataclass
from pathlib import Path

from controller.eventlog.archive.directory import ArchiveDirectory
from controller.eventlog.archive.segment import SEGMENT_BYTES, Segment, build_pruned_segment
from federation.events.codec import ASPECTS
from federation.events.identifiers import Aspect, Lane, Origin, StreamId
from federation.storage.retention import SupersededEventFinder, prune_commits
from souverix.internal.v1 import aspect_pb2, event_pb2

#: Run at the lowest CPU priority.
NICENESS = 19

#: Aspects that nodes report frequently. They have a shorter retention period than other node state.
REPORTED_ASPECTS = frozenset(
    aspect for aspect in ASPECTS.values() if aspect.options.retention == aspect_pb2.RETENTION_REPORTS
)


@dataclass(frozen=True, slots=True)
class RetentionCutoff:
    """Retention cutoffs in Unix milliseconds. Values that were superseded before the cutoff are removed."""

    reports_ms: int
    state_ms: int


@dataclass(frozen=True, slots=True)
class PruningJob:
    """The input of the pruning worker. `segments` are the file names of consecutive segments, oldest first."""

    directory: str
    segments: Sequence[str]
    #: The streams that may be pruned, as (domain, controller, incarnation, lane).
    streams: Sequence[tuple[str, str, str, int]]
    #: The retention cutoffs, keyed by domain.
    cutoffs: Mapping[str, RetentionCutoff]

    def to_json(self) -> bytes:
        """Serializes the job for the worker process."""
        return json.dumps(asdict(self)).encode()

    @classmethod
    def from_json(cls, text: bytes) -> PruningJob:
        """Parses a job that was serialized with `to_json`."""
        fields = json.loads(text)
        cutoffs = {domain: RetentionCutoff(**cutoff) for domain, cutoff in fields.pop("cutoffs").items()}
        return cls(**fields, cutoffs=cutoffs)


def run_job(job: PruningJob) -> int:
    """Writes the pruned segments and returns the number of removed events. Raises `OSError` and `LogCorrupt`."""
    directory = ArchiveDirectory(Path(job.directory))
    segments = [directory.read_header(name) for name in job.segments]
    streams = {
        StreamId(domain, Origin(controller, incarnation), Lane(lane))
        for domain, controller, incarnation, lane in job.streams
    }

    def is_expired(stream: StreamId, event: event_pb2.Event, aspect: Aspect, time_ms: int) -> bool:
        cutoff = job.cutoffs[stream.domain]
        is_report = aspect in REPORTED_ASPECTS
        return time_ms < (cutoff.reports_ms if is_report else cutoff.state_ms)

    finder = SupersededEventFinder(streams.__contains__, is_expired)
    for segment in reversed(segments):
        for commit in reversed(directory.read(segment).commits):
            finder.scan(event_pb2.Commit.FromString(commit))
    for source_segments, commits in _prune_and_merge(directory, segments, finder.events):
        pruned_commits = [
            (pruned_commit.offset, pruned_commit.SerializeToString()) for pruned_commit in prune_commits(commits, {})
        ]
        directory.write(build_pruned_segment(source_segments, pruned_commits), pruned_commits)
    return sum(map(len, finder.events.values()))


def _prune_and_merge(
    directory: ArchiveDirectory, segments: Sequence[Segment], superseded: Mapping[StreamId, set[int]]
) -> Iterator[tuple[list[Segment], list[event_pb2.Commit]]]:
    """Prunes the segments, and yields (source segments, pruned commits) groups that each fit in one segment."""
    source_segments: list[Segment] = []
    commits: list[event_pb2.Commit] = []
    size_bytes = 0
    for segment in segments:
        original_commits = map(event_pb2.Commit.FromString, directory.read(segment).commits)
        pruned_commits = prune_commits(original_commits, superseded)
        pruned_bytes = sum(commit.ByteSize() for commit in pruned_commits)
        if source_segments and size_bytes + pruned_bytes > SEGMENT_BYTES:
            yield source_segments, commits
            source_segments, commits, size_bytes = [], [], 0
        source_segments.append(segment)
        commits += pruned_commits
        size_bytes += pruned_bytes
    yield source_segments, commits


if __name__ == "__main__":
    os.nice(NICENESS)
    gc.disable()  # Events have no reference cycles, and the process is short-lived.
    sys.stdout.write(str(run_job(PruningJob.from_json(sys.stdin.buffer.read()))))
