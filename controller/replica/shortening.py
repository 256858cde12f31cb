"""Removes old events from consecutive segments of the archive, in a process of its own.

Reading millions of events would delay the controller's calls. So the controller starts this module with a lower
priority. The job comes as JSON on standard input. The result is files: a segment that is shortened stands beside those
that it replaces, until the controller has noticed it.
"""

from __future__ import annotations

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
from federation.storage.retention import SupersededEventFinder, compact_commits
from souverix.internal.v1 import aspect_pb2, event_pb2

#: Priority of the process: it gets the time that nobody else needs.
NICENESS = 19

#: What nodes report again and again. It is kept for a shorter time than other facts about them.
REPORTED_ASPECTS = frozenset(
    aspect
    for aspect in ASPECTS.values()
    if aspect.options.retention == aspect_pb2.RETENTION_REPORTS
)


@dataclass(frozen=True, slots=True)
class Cutoff:
    """Times in milliseconds since the epoch. Values that were superseded before them are removed."""

    reports_ms: int
    state_ms: int


@dataclass(frozen=True, slots=True)
class Job:
    """What to shorten. `segments` are file names in the archive, oldest first, without gaps."""

    directory: str
    segments: Sequence[str]
    #: The streams that may lack events, each as domain, controller, incarnation and lane.
    streams: Sequence[tuple[str, str, int, int]]
    #: By domain.
    cutoffs: Mapping[str, Cutoff]

    def to_json(self) -> bytes:
        """Returns the job as it is passed to the process."""
        return json.dumps(asdict(self)).encode()

    @classmethod
    def from_json(cls, text: bytes) -> Job:
        """Returns the job that was passed to the process."""
        fields = json.loads(text)
        cutoffs = {domain: Cutoff(**cutoff) for domain, cutoff in fields.pop("cutoffs").items()}
        return cls(**fields, cutoffs=cutoffs)


def run_job(job: Job) -> int:
    """Writes the shortened segments, and returns the number of removed events. Raises `OSError` and `LogCorrupt`."""
    directory = ArchiveDirectory(Path(job.directory))
    segments = [directory.at(name) for name in job.segments]
    streams = {
        StreamId(domain, Origin(controller, incarnation), Lane(lane))
        for domain, controller, incarnation, lane in job.streams
    }

    def is_old(stream: StreamId, event: event_pb2.Event, aspect: Aspect, time_ms: int) -> bool:
        cutoff = job.cutoffs[stream.domain]
        is_report = aspect in REPORTED_ASPECTS
        return time_ms < (cutoff.reports_ms if is_report else cutoff.state_ms)

    superseded = SupersededEventFinder(streams.__contains__, is_old)
    for segment in reversed(segments):
        for commit in reversed(directory.read(segment).commits):
            superseded.scan(event_pb2.Commit.FromString(commit))
    for parts, commits in _joined(directory, segments, superseded.events):
        remaining = [
            (each.offset, each.SerializeToString()) for each in compact_commits(commits, {})
        ]
        directory.write(build_pruned_segment(parts, remaining), remaining)
    return sum(map(len, superseded.events.values()))


def _joined(
    directory: ArchiveDirectory,
    segments: Sequence[Segment],
    superseded: Mapping[StreamId, set[int]],
) -> Iterator[tuple[list[Segment], list[event_pb2.Commit]]]:
    """Yields the remaining commits in groups that fit into one segment, each with its source segments."""
    parts: list[Segment] = []
    commits: list[event_pb2.Commit] = []
    size = 0
    for segment in segments:
        read = map(event_pb2.Commit.FromString, directory.read(segment).commits)
        remaining = compact_commits(read, superseded)
        remaining_bytes = sum(commit.ByteSize() for commit in remaining)
        if parts and size + remaining_bytes > SEGMENT_BYTES:
            yield parts, commits
            parts, commits, size = [], [], 0
        parts.append(segment)
        commits += remaining
        size += remaining_bytes
    yield parts, commits


if __name__ == "__main__":
    os.nice(NICENESS)
    gc.disable()  # Events have no cycles, and the process ends soon.
    sys.stdout.write(str(run_job(Job.from_json(sys.stdin.buffer.read()))))
