"""Manages the segment files in the archive directory. All methods block.

Files are written atomically and durably. A segment is deleted only after a pruned segment has replaced it.

A file name contains the segment's offset range and the log hash after its last commit. That hash depends on all earlier
commits, so the name is unique across logs and across diverged versions of the same log. Replicas can therefore exchange
files or share a directory. There is no separate index that could become inconsistent with the files.
"""

import fcntl
import json
import time
from collections.abc import Iterable, Sequence
from contextlib import ExitStack, suppress
from dataclasses import asdict, dataclass, field
from pathlib import Path
from typing import BinaryIO

from controller.eventlog.archive.segment import (
    MAX_HEADER_BYTES,
    Segment,
    SegmentContent,
    decode_header,
    decode_segment,
    encode_segment,
)
from controller.eventlog.errors import LogCorrupt
from controller.eventlog.port import CommitAt
from souverix.files import list_temporary_files, sync_directory, write_durably
from souverix.settings.stored import select_known_fields

SUFFIX = ".segment"
LOCK_FILE = ".shortening.lock"

#: Age at which a temporary file is considered abandoned. Another replica may still be writing a newer file.
ABANDONED_AFTER_S = 3600.0


def file_name(segment: Segment) -> str:
    """Return the name of a segment's file."""
    name = f"{segment.first:016x}-{segment.end:016x}-{segment.hash_after.hex()}"
    level = f"-{segment.level}" if segment.level else ""
    return f"{name}{level}{SUFFIX}"


class ArchiveDirectory:
    """A directory of segment files."""

    def __init__(self, path: Path) -> None:
        self.path = path

    def segment_path(self, segment: Segment) -> Path:
        """Return the path of a segment's file, whether it exists or not."""
        return self.path / file_name(segment)

    def read_header(self, name: str) -> Segment:
        """Read the header of the segment file `name`. Raises OSError, LogCorrupt."""
        with (self.path / name).open("rb") as file:
            return decode_header(file.read(MAX_HEADER_BYTES))

    def segments(self, nonce: bytes) -> list[Segment]:
        """List the segments of the log identified by `nonce`, in no particular order. Raises OSError."""
        segments: list[Segment] = []
        if not self.path.exists():
            return segments
        for path in self.path.iterdir():
            if path.suffix != SUFFIX:
                continue
            with path.open("rb") as file:
                header = file.read(MAX_HEADER_BYTES)
            try:
                segment = decode_header(header)
            except LogCorrupt:
                continue
            if segment.nonce == nonce and self.segment_path(segment) == path:
                segments.append(segment)
        return segments

    def disk_usage_bytes(self, segments: Iterable[Segment]) -> int:
        """Return the disk usage of segments in bytes. Raises OSError."""
        return sum(self.segment_path(segment).stat().st_size for segment in segments)

    def write(self, segment: Segment, commits: Sequence[CommitAt]) -> None:
        """Write a segment durably and verify it. Raises OSError or LogCorrupt if it may not have been stored."""
        self._create_directory()
        path = self.segment_path(segment)
        write_durably(path, encode_segment(segment, commits))
        if self.read(segment).commits != [commit for _, commit in commits]:
            raise LogCorrupt(f"segment {path} failed verification after it was written")

    def read(self, segment: Segment) -> SegmentContent:
        """Return the verified commits of a segment. Raises OSError, LogCorrupt."""
        return self._read_and_verify(segment)[1]

    def read_file(self, segment: Segment) -> bytes:
        """Return the raw bytes of a segment file after verifying them. Raises OSError, LogCorrupt."""
        return self._read_and_verify(segment)[0]

    def _read_and_verify(self, segment: Segment) -> tuple[bytes, SegmentContent]:
        path = self.segment_path(segment)
        data = path.read_bytes()
        try:
            content = decode_segment(data)
        except LogCorrupt as error:
            raise LogCorrupt(f"{path}: {error}; copy it from another replica's archive or from a backup") from error
        if content.segment != segment:
            raise LogCorrupt(
                f"the content of segment {path} does not match its file name; copy it from "
                "another replica's archive or from a backup"
            )
        return data, content

    def add(self, data: bytes) -> Segment:
        """Verify a segment file from another archive, store it durably and return it. Raises OSError, LogCorrupt."""
        segment = decode_segment(data).segment
        self._create_directory()
        write_durably(self.segment_path(segment), data)
        return segment

    def try_lock(self) -> BinaryIO | None:
        """Acquire the directory's pruning lock, which is held until the returned file is closed.

        Without the lock, two replicas could merge segments into overlapping ranges that do not form a chain. Return
        None if another replica holds the lock. Raises OSError.
        """
        self._create_directory()
        with ExitStack() as stack:
            file = stack.enter_context((self.path / LOCK_FILE).open("ab"))
            try:
                fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
            except BlockingIOError:
                return None
            stack.pop_all()
        return file

    def delete(self, segments: Iterable[Segment]) -> None:
        """Delete the files of segments that have been replaced. Raises OSError."""
        for segment in segments:
            self.segment_path(segment).unlink(missing_ok=True)

    def delete_temporary_files(self) -> int:
        """Delete abandoned temporary files. Return the total size of the remaining temporary files. Raises OSError."""
        remaining_bytes = 0
        for path in list_temporary_files(self.path):
            with suppress(FileNotFoundError):  # The writer has already renamed the file.
                file_stat = path.stat()
                if time.time() - file_stat.st_mtime > ABANDONED_AFTER_S:
                    path.unlink()
                else:
                    remaining_bytes += file_stat.st_size
        return remaining_bytes

    def _create_directory(self) -> None:
        missing_directories = [self.path, *self.path.parents]
        missing_directories = missing_directories[
            : next(i for i, path in enumerate(missing_directories) if path.exists())
        ]
        self.path.mkdir(parents=True, exist_ok=True, mode=0o700)
        for path in missing_directories:
            sync_directory(path.parent)


@dataclass(frozen=True, slots=True)
class PruningProgress:
    """A log's pruning progress, stored in the archive directory. Losing it only causes work to be repeated."""

    #: Segments before this offset were pruned after all their events had expired.
    finished_to: int = 0
    #: Domains whose expired events were left in pruned segments because of a retention hold.
    held: list[str] = field(default_factory=list)

    @classmethod
    def read(cls, directory: Path, nonce: bytes) -> PruningProgress:
        """Read the progress of the log identified by `nonce`, defaulting to no progress. Raises OSError."""
        try:
            return cls(**select_known_fields(cls, json.loads(_progress_path(directory, nonce).read_bytes())))
        except FileNotFoundError, ValueError, TypeError:
            return cls()

    def write(self, directory: Path, nonce: bytes) -> None:
        """Durably store the progress of the log identified by `nonce`. Raises OSError."""
        write_durably(_progress_path(directory, nonce), json.dumps(asdict(self)).encode())


def _progress_path(directory: Path, nonce: bytes) -> Path:
    return directory / f"{nonce.hex()}.progress"
