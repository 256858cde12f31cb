"""Reads the backlog on an agent's disk, and alters it like an attacker who has access to the node."""

from __future__ import annotations

import contextlib
import sqlite3
from dataclasses import dataclass
from pathlib import Path

from souverix.agent.v1 import nodelink_pb2
from souverix.node.storage.statedir import open_to_read
from souverix.v1 import node_pb2


@dataclass(frozen=True, slots=True)
class Waiting:
    """The backlog of one node: the number of waiting reports, and the last acknowledged and last assigned numbers."""

    reports: int
    acknowledged: int
    numbered: int

    @property
    def handed_out(self) -> int:
        """Number of reports that have a number but are not acknowledged. They may have arrived."""
        return self.numbered - self.acknowledged

    @property
    def kept_back(self) -> int:
        """Number of reports that were never handed out to be sent."""
        return self.reports - self.handed_out


def backlog_of(state_dir: Path, node: str) -> Waiting:
    """Reads the backlog on an agent's disk, even while it runs. Raises `StateDirUnusable`, `StateUnavailable`."""
    database = open_to_read(state_dir)
    try:
        reports = database.number("SELECT COUNT(*) FROM report WHERE node = ?", node)
        acknowledged = database.number("SELECT acknowledged FROM node WHERE node = ?", node)
        numbered = database.number("SELECT numbered FROM node WHERE node = ?", node)
    finally:
        database.close()
    return Waiting(reports, acknowledged, numbered)


def tamper(state_dir: Path, node: str, forged_version: str) -> int:
    """Removes a report from the backlog of an agent that is not running, and adds a forged one.

    Returns the number of the removed report.
    """
    numbered = backlog_of(state_dir, node).numbered
    state = node_pb2.ActualState(reported_version=forged_version)
    body = nodelink_pb2.Report(actual_state=state).SerializeToString()
    with contextlib.closing(sqlite3.connect(state_dir / "agent.db")) as database, database:
        database.execute("DELETE FROM report WHERE node = ? AND sequence = ?", (node, numbered - 1))
        database.execute(
            "INSERT INTO report (node, kind, body) VALUES (?, 'actual_state', ?)", (node, body)
        )
    return numbered - 1
