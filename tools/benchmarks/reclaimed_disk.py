"""Measures the disk space that is freed: of a zone's log when its controller compacts it, and of an agent's backlog
when it is acknowledged.
"""

from __future__ import annotations

import random
import time
from dataclasses import dataclass
from pathlib import Path

import grpc

from controller.eventlog.archive.segment import SEGMENT_BYTES, SEGMENT_COMMITS
from souverix.agent.v1 import nodelink_pb2
from souverix.node.storage.backlog import MAX_REPORTS, Backlog
from souverix.node.storage.identity import Identity
from souverix.node.storage.statedir import StateDir, open_to_read
from souverix.v1 import controller_pb2
from tools.benchmarks.cut_off_zone import ZONE, start_zone
from tools.benchmarks.report import say
from tools.benchmarks.workload import actual_state
from tools.lab.federation import LocalFederation
from tools.lab.stubs import Stub
from tools.lab.waiting import wait_until

NODE = "returning"

#: Maximum time for archiving in seconds. It has a low priority, at about 10 MB/s.
COMPACTION_TIMEOUT_S = 300.0
REPLAY_TIMEOUT_S = 120.0

#: Number of characters of the agent's log in an error message.
LAST_WORDS = 2_000


@dataclass(frozen=True, slots=True)
class Reclaimed:
    """Bytes on disk before and after."""

    before: int
    after: int

    def mib(self) -> list[float]:
        """Returns both as text."""
        return [round(self.before / (1 << 20), 1), round(self.after / (1 << 20), 1)]


@dataclass(frozen=True, slots=True)
class ReclaimedLog:
    """The log of a zone: the directory of its etcd, the file in it, and the archive."""

    directory: Reclaimed
    file: Reclaimed
    archive_bytes: int
    archived_commit_bytes: int
    took_s: float


def compact_zone(federation: LocalFederation) -> ReclaimedLog:
    """Starts the zone with its long log and its own etcd, and waits until the log is compacted."""
    etcd = federation.data_dir(ZONE) / "etcd"
    file = etcd / "data" / "member" / "snap" / "db"
    directory_before, file_before = bytes_on_disk(etcd), bytes_on_disk(file)
    start_zone(federation)
    began_s = time.perf_counter()
    with grpc.insecure_channel(federation.address(ZONE)) as channel:
        stub = Stub(channel)
        wait_until(lambda: _is_compacted(stub), "the zone's log is compacted", COMPACTION_TIMEOUT_S)
        held = stub.GetStatus(controller_pb2.GetStatusRequest()).log_storage
    return ReclaimedLog(
        Reclaimed(directory_before, bytes_on_disk(etcd)),
        Reclaimed(file_before, bytes_on_disk(file)),
        held.archive_bytes,
        held.archived_commit_bytes,
        time.perf_counter() - began_s,
    )


def drain_agent(federation: LocalFederation) -> Reclaimed:
    """Connects a node with a full backlog. Returns the size of the agent's directory before, and after the backlog
    was sent.
    """
    directory = federation.directory / f"agent-{NODE}"
    state = StateDir.open(directory)
    backlog = Backlog(state.database, Identity(state.database, NODE))
    chance = random.Random(1)
    with state.database.transaction():
        for number in range(MAX_REPORTS):
            body = actual_state(chance, number)
            report = nodelink_pb2.Report(time=body.report_time, actual_state=body)
            backlog.append(report, {})
    state.close()
    before = bytes_on_disk(directory)
    agent = federation.start_agent(ZONE, NODE)
    try:
        wait_until(
            lambda: _waiting(directory) == 0, "the agent's backlog is taken", REPLAY_TIMEOUT_S
        )
    except AssertionError:
        say(agent.log_path.read_text()[-LAST_WORDS:])
        raise
    finally:
        agent.stop()
    return Reclaimed(before, bytes_on_disk(directory))


def bytes_on_disk(path: Path) -> int:
    """Returns the size of a file or directory on disk, in blocks."""
    files = path.rglob("*") if path.is_dir() else [path]
    return sum(file.stat().st_blocks * 512 for file in files if file.is_file())


def _is_compacted(stub: Stub) -> bool:
    status = stub.GetStatus(controller_pb2.GetStatusRequest())
    held = status.log_storage
    left = status.next_offset - held.archived_offset
    level = bool(held.start_offset) and left < SEGMENT_COMMITS
    # The file itself shrinks last. Until then, new entries use its free space.
    is_small: bool = held.store_free_bytes < max(SEGMENT_BYTES, held.store_bytes // 2)
    return level and is_small


def _waiting(directory: Path) -> int:
    database = open_to_read(directory)
    try:
        return database.number("SELECT COUNT(*) FROM report WHERE node = ?", NODE)
    finally:
        database.close()


def tell(log: ReclaimedLog, agent: Reclaimed) -> None:
    """Returns both results as text."""
    directory, file = log.directory.mib(), log.file.mib()
    say(
        f"disk: the zone's etcd {directory[0]} MiB before, {directory[1]} MiB after compaction (its file {file[0]} and "
        f"{file[1]} MiB), {log.archive_bytes / (1 << 20):.1f} MiB in the archive for "
        f"{log.archived_commit_bytes / (1 << 20):.1f} MiB of commits, in {log.took_s:.0f} s"
    )
    before, after = agent.mib()
    say(
        f"disk: an agent with {MAX_REPORTS} reports {before} MiB, {after} MiB once they are acknowledged"
    )
