import sqlite3
from contextlib import closing
from pathlib import Path

import pytest

from souverix.node.errors import StateUnavailable
from souverix.node.storage.backlog import NUMBERING_BATCH, Backlog
from souverix.node.storage.identity import AgentIdentity
from souverix.node.storage.statedir import StateDir
from tests.support.builders.components import app_state
from tests.unit.node.agent_fixtures import NODE, inventory_report, open_database, state_report


def backlog(path: Path, max_reports: int = 100, max_chunk_bytes: int = 1000) -> Backlog:
    store = open_database(path)
    return Backlog(store, AgentIdentity(store, NODE), max_reports, max_chunk_bytes)


def drain_backlog(kept: Backlog) -> list[tuple[int, str]]:
    """Sends and acknowledges each pending report. Returns (sequence number, content) pairs."""
    found = []
    while (report := kept.next_after(kept.acknowledged)) is not None:
        text = report.inventory.hostname or app_state(report.actual_state).version
        found.append((report.sequence, text))
        assert kept.acknowledge(report.sequence) == 1
    return found


def test_reports_are_ordered_with_contiguous_sequence_numbers(tmp_path: Path) -> None:
    kept = backlog(tmp_path)
    count = 2 * NUMBERING_BATCH + 3
    for number in range(count):
        kept.append(state_report(f"v{number}"), {})
    assert (kept.waiting, kept.oldest) == (count, 1)
    assert drain_backlog(kept) == [(number + 1, f"v{number}") for number in range(count)]
    assert (kept.waiting, kept.oldest, kept.acknowledged) == (0, 0, count)


def test_an_empty_backlog_does_not_use_the_database(tmp_path: Path) -> None:
    database = open_database(tmp_path)
    kept = Backlog(database, AgentIdentity(database, NODE))
    kept.append(state_report("v1"), {})
    drain_backlog(kept)

    database.close()

    assert kept.next_after(kept.acknowledged) is None


def test_everything_survives_a_restart(tmp_path: Path) -> None:
    state = StateDir.open(tmp_path)
    before = Backlog(state.database, AgentIdentity(state.database, NODE))
    for number in range(3):
        before.append(state_report(f"v{number}"), {})
    assert before.next_after(0)
    before.acknowledge(1)
    source = AgentIdentity(state.database, NODE).source
    state.close()
    store = open_database(tmp_path)
    after = Backlog(store, AgentIdentity(store, NODE))
    assert AgentIdentity(store, NODE).source == source
    assert (after.waiting, after.acknowledged, after.oldest) == (2, 1, 2)
    after.append(state_report("v3"), {})
    assert drain_backlog(after) == [(2, "v1"), (3, "v2"), (4, "v3")]


def test_a_report_sent_twice_keeps_its_number(tmp_path: Path) -> None:
    kept = backlog(tmp_path)
    kept.append(state_report("v0"), {})
    first = kept.next_after(0)
    assert first == kept.next_after(0)
    assert first is not None
    assert kept.next_after(first.sequence) is None


def test_full_backlog_drops_superseded_telemetry_first_and_counts_it(tmp_path: Path) -> None:
    kept = backlog(tmp_path, max_reports=4)
    kept.append(state_report("v0"), {})
    for number in range(4):
        kept.append(inventory_report(f"h{number}"), {})
    kept.append(state_report("v1"), {})
    assert (kept.waiting, kept.superseded) == (4, 2)
    assert drain_backlog(kept) == [(1, "v0"), (2, "h2"), (3, "h3"), (4, "v1")]


def test_a_full_backlog_always_keeps_the_newest_of_each_kind(tmp_path: Path) -> None:
    kept = backlog(tmp_path, max_reports=2)
    for number in range(5):
        kept.append(inventory_report(f"h{number}"), {})
        kept.append(state_report(f"v{number}"), {})
    assert drain_backlog(kept) == [(1, "h4"), (2, "v4")]
    assert kept.superseded == 8


def test_numbered_report_is_never_dropped(tmp_path: Path) -> None:
    kept = backlog(tmp_path, max_reports=3)
    for number in range(3):
        kept.append(inventory_report(f"h{number}"), {})
    assert kept.next_after(0) is not None
    for number in range(3, 8):
        kept.append(inventory_report(f"h{number}"), {})
    assert drain_backlog(kept) == [(1, "h0"), (2, "h1"), (3, "h2"), (4, "h7")]


def test_chunks_are_retained_while_a_report_references_them(tmp_path: Path) -> None:
    kept = backlog(tmp_path)
    kept.append(inventory_report("h0"), {"d": b"data", "e": b"else"})
    kept.append(inventory_report("h1"), {"d": b"data"})
    assert (kept.get_chunk("d"), kept.get_chunk("e"), kept.get_chunk("f")) == (b"data", b"else", None)
    assert kept.next_after(0)
    kept.acknowledge(1)
    assert (kept.get_chunk("d"), kept.get_chunk("e")) == (b"data", None)
    kept.acknowledge(2)
    assert kept.get_chunk("d") is None


def test_chunks_are_bounded_in_bytes(tmp_path: Path) -> None:
    kept = backlog(tmp_path, max_chunk_bytes=250)
    for number in range(5):
        kept.append(inventory_report(f"h{number}"), {str(number): bytes([number]) * 100})
    assert (kept.waiting, kept.superseded) == (2, 3)
    assert (kept.get_chunk("2"), kept.get_chunk("3")) == (None, bytes([3]) * 100)


def test_reset_renumbers_pending_reports_under_a_new_source(tmp_path: Path) -> None:
    store = open_database(tmp_path)
    identity = AgentIdentity(store, NODE)
    kept = Backlog(store, identity)
    source = identity.source
    for number in range(3):
        kept.append(state_report(f"v{number}"), {})
    assert kept.next_after(0)
    kept.acknowledge(1)
    kept.reset_sequence()
    assert identity.source != source
    assert AgentIdentity(store, NODE).source == identity.source
    assert drain_backlog(kept) == [(1, "v1"), (2, "v2")]


def test_nodes_sharing_a_file_do_not_see_each_other(tmp_path: Path) -> None:
    store = open_database(tmp_path)
    one, two = (Backlog(store, AgentIdentity(store, node)) for node in ("one", "two"))
    one.append(inventory_report("of-one"), {"d": b"shared"})
    two.append(inventory_report("of-two"), {"d": b"shared"})
    assert drain_backlog(one) == [(1, "of-one")]
    assert (one.get_chunk("d"), two.get_chunk("d")) == (None, b"shared")
    assert drain_backlog(two) == [(1, "of-two")]


def test_disk_space_is_reclaimed_when_all_reports_are_acknowledged(tmp_path: Path) -> None:
    kept = backlog(tmp_path, max_chunk_bytes=1 << 30)
    for number in range(6):
        digest = f"chunk {number}"
        kept.append(inventory_report(digest), {digest: bytes(1 << 20)})
    last = 0
    while (report := kept.next_after(last)) is not None:
        last = report.sequence

    def held() -> int:
        return sum(path.stat().st_size for path in tmp_path.glob("agent.db*"))

    kept.acknowledge(last - 1)
    assert held() > 6 << 20
    kept.acknowledge(last)
    assert held() < 1 << 20
    kept.append(state_report("v1"), {})
    assert drain_backlog(kept) == [(last + 1, "v1")]


def test_corrupt_report_is_identified_and_never_skipped(tmp_path: Path) -> None:
    kept = backlog(tmp_path)
    for number in range(3):
        kept.append(state_report(f"v{number}"), {})
    with closing(sqlite3.connect(tmp_path / "agent.db")) as disk, disk:
        disk.execute("UPDATE report SET body = X'ff' WHERE entry = 2")
    assert kept.next_after(0)
    for _ in range(2):
        with pytest.raises(StateUnavailable, match="report 2 is corrupt"):
            kept.next_after(1)
    assert kept.waiting == 3
