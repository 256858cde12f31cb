"""The controller detects a report that was removed from the backlog on an agent's disk."""

import contextlib
import sqlite3
from pathlib import Path

import pytest

from controller.nodelink.staging import BacklogViolation, StagedBacklog
from souverix.agent.v1 import nodelink_pb2
from souverix.node.link.replay import CHUNK_BYTES, Replay
from souverix.node.storage.backlog import Backlog
from souverix.node.storage.identity import AgentIdentity
from souverix.node.storage.statedir import StateDir
from tests.unit.node.agent_fixtures import NODE, state_report

REPORTS = 6


def record_backlog(directory: Path) -> None:
    """Simulates an agent that recorded reports and started to send them, but got only the first acknowledged."""
    state = StateDir.open(directory)
    backlog = Backlog(state.database, AgentIdentity(state.database, NODE))
    for number in range(REPORTS):
        backlog.append(state_report(f"v{number}"), {})
    assert backlog.next_after(0)
    backlog.acknowledge(1)
    state.close()


def replay_backlog(directory: Path) -> StagedBacklog:
    """Stages the agent's replay as a controller would. Raises `BacklogViolation`."""
    state = StateDir.open(directory)
    try:
        identity = AgentIdentity(state.database, NODE)
        turn = nodelink_pb2.ReplayTurn(first_sequence=2, max_reports=100)
        replay = Replay(Backlog(state.database, identity), identity, b"token", turn)
        staging = StagedBacklog(NODE, identity.source, 2)
        staging.add_chunk(replay.next_chunk(CHUNK_BYTES))
    finally:
        state.close()
    return staging


def test_intact_backlog_is_accepted_and_tampering_is_detected(tmp_path: Path) -> None:
    record_backlog(tmp_path)
    assert len(replay_backlog(tmp_path).reports) == REPORTS - 1
    gone = REPORTS - 1
    with contextlib.closing(sqlite3.connect(tmp_path / "agent.db")) as database, database:
        database.execute("DELETE FROM report WHERE sequence = ?", (gone,))
    with pytest.raises(BacklogViolation, match=f"out of sequence: expected {gone},") as exc_info:
        replay_backlog(tmp_path)
    assert exc_info.value.reason == "SEQUENCE_BROKEN"
