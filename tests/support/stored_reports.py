"""Reads the sequence numbers of a node's reports from the databases of relays and controllers."""

import sqlite3
from contextlib import closing
from pathlib import Path
from typing import Any

from controller.eventlog.encoding import ChainVerifier
from souverix.internal.v1 import event_pb2


def _query(file: Path, statement: str, *parameters: str) -> list[Any]:
    with closing(sqlite3.connect(f"file:{file}?mode=ro", uri=True)) as database:
        return database.execute(statement, parameters).fetchall()


def last_buffered_report(state_dir: Path, node: str) -> int:
    """Returns the sequence number of the last report that a relay buffers for a node, or 0 if there is none."""
    [(last,)] = _query(state_dir / "relay.db", "SELECT MAX(last) FROM kept WHERE node = ?", node)
    return int(last or 0)


def last_logged_report(data_dir: Path, node: str) -> int:
    """Returns the sequence number of a node's last report in a controller's log.

    Asserts that the log has every report up to that one exactly once, and in order within each lane.
    """
    rows = _query(data_dir / "log.sqlite", "SELECT log_offset, stored FROM commits ORDER BY log_offset")
    chain = ChainVerifier(0)
    lanes: dict[int, list[int]] = {}
    for row in rows:
        for batch in event_pb2.Commit.FromString(chain.verify_next(*row)[1]).batches:
            for event in map(event_pb2.Event.FromString, batch.events):
                if event.report_sequence and event.subject == f"nodes/{node}":
                    lanes.setdefault(batch.stream.lane, []).append(event.report_sequence)
    assert all(lane == sorted(lane) for lane in lanes.values())
    numbers = sorted(number for lane in lanes.values() for number in lane)
    assert numbers == list(range(1, len(numbers) + 1))
    return len(numbers)
