"""Tests that a replica prunes old events from its archive, and that the pruned log stays readable."""

import asyncio
import os
import shutil
from contextlib import aclosing, nullcontext
from itertools import cycle
from pathlib import Path

import pytest

from controller.config.history import DomainHistorySection, HistorySection
from controller.config.sections import ConfigError
from controller.eventlog.archive.archived_log import ArchivedLog
from controller.eventlog.archive.directory import file_name
from controller.eventlog.errors import HashUnknown, LogCorrupt, LogUnavailable
from controller.eventlog.last_seen_head import Continuity, LastSeenHead, check_continuity
from controller.eventlog.port import Head
from controller.features.audit.api import AuditService
from controller.features.peers.event_log.api import EventLogMethods
from controller.fleet.audit.entries import write_audit
from controller.replica import pruning_worker, retention
from controller.replica.pruning_worker import PruningJob, run_job
from controller.replica.retention import ArchivePruner
from controller.scheduling.steady_clock import wall_clock_ms
from federation.events.aspects import ACTUAL_STATE, NODE_SPEC
from federation.events.codec import stream_from_message
from federation.events.identifiers import Key
from federation.events.names import format_event_name
from souverix.v1 import audit_pb2, authority_pb2, controller_pb2, event_log_pb2, node_pb2
from tests.support.clock import Clock
from tests.unit.controller.harness import as_caller
from tests.unit.controller.replica.archive_steps import DAY_MS, archive_pruner, few_at_once, fill_archive, write_reports
from tests.unit.controller.replica.compacting_replica import SEGMENT_BYTES, CompactingReplica, leader, small_segments
from tools.lab.waiting import DEADLINE_S, until

__all__ = ["few_at_once", "leader", "small_segments"]


async def in_this_process(_: str, stdin: bytes) -> bytes:
    """Does the work of the child process, which has the lowest priority and takes seconds on a busy machine."""
    return b"%d" % run_job(PruningJob.from_json(stdin))


@pytest.fixture(autouse=True)
def _no_child_process(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(retention, "run_module", in_this_process)


async def run_retention(retained: ArchivePruner, days: int) -> None:
    """Runs all retention work that is due a number of days from now."""
    for passed_ms in (0, days * DAY_MS):
        await retained.run_once(wall_clock_ms() + passed_ms, passed_ms)


async def test_superseded_reports_are_pruned(leader: CompactingReplica) -> None:
    before = await fill_archive(leader, 150)
    assert len(before) >= 3
    winner = leader.replica.state.winner(Key("zone", "nodes/n1", ACTUAL_STATE))
    files = [leader.log.directory.segment_path(segment) for segment in before]
    size = sum(file.stat().st_size for file in files)

    assert not await archive_pruner(leader).prune_next(wall_clock_ms())
    assert await archive_pruner(leader).prune_next(wall_clock_ms() + 31 * DAY_MS)

    [shortened] = [segment for segment in leader.log.segments if segment.level]
    assert (shortened.first, shortened.end) == (before[0].first, before[2].end)
    assert not any(file.exists() for file in files[:3])
    assert sum(leader.log.directory.disk_usage_bytes([segment]) for segment in leader.log.segments) < size
    assert await leader.all_offsets() == list(range(leader.replica.state.next_offset))
    assert leader.replica.state.winner(Key("zone", "nodes/n1", ACTUAL_STATE)) == winner


async def test_replica_that_lost_its_store_replays_a_pruned_log(leader: CompactingReplica, tmp_path: Path) -> None:
    await fill_archive(leader, 150)
    assert await archive_pruner(leader).prune_next(wall_clock_ms() + 31 * DAY_MS)
    state = leader.replica.state
    before = {key: [w.raw for w in held] for key, held in state.table.items()}
    await leader.stop()
    for file in (tmp_path / "r1").glob("store.sqlite*"):
        file.unlink()
    again = CompactingReplica(tmp_path, "r1")
    try:
        await asyncio.wait_for(again.replica.wait_until_replayed(), DEADLINE_S)
        table = again.replica.state.table
        assert {key: [w.raw for w in held] for key, held in table.items()} == before
        assert again.replica.continuity.applied_head == await again.log.head()
    finally:
        await again.stop()


async def test_audit_watch_reads_pruned_segments_on_the_leader_and_a_standby(
    leader: CompactingReplica, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("controller.eventlog.recent_commits.MAX_RECENT_COMMITS", 1)
    for _ in range(15):
        await leader.replica.journal().submit(
            lambda proposal: write_audit(proposal, audit_pb2.AuditRecord(action="test"), domain="zone")
        )
        await write_reports(leader, 3)
    await fill_archive(leader, 100)
    assert await archive_pruner(leader).prune_next(wall_clock_ms() + 500 * DAY_MS)
    shutil.copytree(leader.log.directory.path, tmp_path / "r2" / "archive")
    standby = CompactingReplica(tmp_path, "r2")
    try:
        await asyncio.wait_for(standby.replica.wait_until_replayed(), DEADLINE_S)
        assert not standby.replica.is_leader
        request = audit_pb2.WatchAuditEntriesRequest(from_oldest=True)
        for sequence, host in zip(range(1, 16), cycle((leader, standby))):
            async with aclosing(AuditService(host.replica).watch_audit_entries(request, as_caller())) as watch:
                response = await anext(watch)
            assert response.changed.sequence == sequence
            request.resume_token = response.resume_token
    finally:
        await standby.stop()


async def test_event_log_api_marks_pruned_ranges(leader: CompactingReplica, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("controller.eventlog.recent_commits.MAX_RECENT_COMMITS", 1)
    await fill_archive(leader, 150)
    assert await archive_pruner(leader).prune_next(wall_clock_ms() + 31 * DAY_MS)
    api = EventLogMethods(leader.replica)

    async def list_oldest_first(resource: str = "") -> list[event_log_pb2.LogEvent]:
        request = controller_pb2.ListLogEventsRequest(resource=resource)
        listed: list[event_log_pb2.LogEvent] = []
        while True:
            page = await api.list_log_events(request, as_caller())
            listed += page.events
            if not page.next_page_token:
                return listed[::-1]
            request.page_token = page.next_page_token

    events = await list_oldest_first()
    stream = stream_from_message(events[-1].stream)
    pruned = [event for event in events if event.state == event_log_pb2.LOG_EVENT_STATE_PRUNED]
    assert max(event.pruned_count for event in pruned) > 1
    states = {
        event.sequence + index: event.state
        for event in events
        if event.stream == events[-1].stream
        for index in range(event.pruned_count or 1)
    }
    assert list(states) == list(range(1, leader.replica.state.received(stream) + 1))
    for sequence, state in states.items():
        get = controller_pb2.GetLogEventRequest(name=format_event_name(stream, sequence))
        assert (await api.get_log_event(get, as_caller())).event.state == state
    for resource, expected in (("nodes/n1", pruned), ("nodes/other", [])):
        matches = await list_oldest_first(resource)
        assert [event for event in matches if event.pruned_count] == expected


def on_hold(at: CompactingReplica, domain: str) -> ArchivePruner:
    """Returns a retention with a hold, in a tree in which `region` has the children `zone` and `other`."""
    for name, parent in (("region", ""), ("zone", "region"), ("other", "region")):
        at.replica.state.authority.put(authority_pb2.AuthorityRecord(domain=name, parent=parent))
    return archive_pruner(at, HistorySection(domains=(DomainHistorySection(domain, hold=True),)))


@pytest.mark.parametrize(("domain", "removes"), [("zone", False), ("region", False), ("other", True)])
async def test_hold_retains_all_events_of_its_subtree(leader: CompactingReplica, domain: str, removes: bool) -> None:
    before = await fill_archive(leader, 150)
    assert await on_hold(leader, domain).prune_next(wall_clock_ms() + 500 * DAY_MS) == removes
    assert leader.log.directory.segment_path(before[0]).exists() != removes


async def test_hold_on_an_unknown_domain_retains_everything_and_warns_repeatedly(
    leader: CompactingReplica, caplog: pytest.LogCaptureFixture
) -> None:
    await fill_archive(leader, 150)
    retained = on_hold(leader, "zone-typo")
    assert not await retained.prune_next(wall_clock_ms() + 500 * DAY_MS)
    for _ in range(2):
        await retained.run_once(wall_clock_ms(), 0)
    assert caplog.text.count("unknown domain in history.domains") == 2


async def test_replica_on_hold_retains_files_that_others_have_pruned(leader: CompactingReplica) -> None:
    before = await fill_archive(leader, 150)
    directory = leader.log.directory
    run_job(PruningJob(str(directory.path), [file_name(before[0])], [], {}))
    await run_retention(on_hold(leader, "other"), 500)
    assert leader.log.segments[0].level
    assert directory.segment_path(before[0]).exists()


async def test_last_seen_head_in_a_pruned_range_is_not_treated_as_a_rollback(leader: CompactingReplica) -> None:
    first, *_ = await fill_archive(leader, 150)
    log = leader.log
    offset = first.first + 3
    seen = LastSeenHead(log.identity, Head(offset, await log.hash_before(offset), first.nonce))
    assert await archive_pruner(leader).prune_next(wall_clock_ms() + 31 * DAY_MS)
    with pytest.raises(HashUnknown):
        await log.hash_before(offset)
    assert await check_continuity(seen, log) is Continuity.SAME


async def test_corrupt_pruned_segment_is_reported(leader: CompactingReplica) -> None:
    await fill_archive(leader, 150)
    assert await archive_pruner(leader).prune_next(wall_clock_ms() + 31 * DAY_MS)
    [shortened] = [segment for segment in leader.log.segments if segment.level]
    path = leader.log.directory.segment_path(shortened)
    data = bytearray(path.read_bytes())
    data[len(data) // 2] ^= 1
    path.write_bytes(data)
    with pytest.raises(LogCorrupt, match="copy it from another replica"):
        await leader.log.read(shortened.first, 1)


async def test_files_left_by_a_crash_are_deleted(leader: CompactingReplica, tmp_path: Path) -> None:
    before = await fill_archive(leader, 150)
    file = leader.log.directory.segment_path(before[0])
    copy = file.read_bytes()
    assert await archive_pruner(leader).prune_next(wall_clock_ms() + 31 * DAY_MS)
    file.write_bytes(copy)
    assert await leader.log.delete_replaced_segments() == 1
    assert not file.exists()


async def restart_replica(at: CompactingReplica, directory: Path, limit_bytes: int) -> CompactingReplica:
    """Restarts a replica with a disk space limit for its log."""
    await at.stop()
    again = CompactingReplica(directory, "r1", limit_bytes)
    await asyncio.wait_for(again.replica.wait_until_replayed(), DEADLINE_S)
    await until(lambda: again.replica.is_leader, "leadership")
    return again


async def test_log_near_its_size_limit_shortens_retention(leader: CompactingReplica, tmp_path: Path) -> None:
    await fill_archive(leader, 150)
    used = await leader.log.measure_storage()
    assert used.store is not None
    used_bytes = used.archive_bytes + used.store.file_bytes - used.store.free_bytes
    tight = await restart_replica(leader, tmp_path, int(used_bytes / 0.9))
    try:
        before = (await tight.log.measure_storage()).used_fraction
        assert before > retention.DISK_PRESSURE_FRACTION
        await archive_pruner(tight).relieve_disk_pressure(wall_clock_ms())
        assert (await tight.log.measure_storage()).used_fraction < before
        assert tight.log.segments[0].level
    finally:
        await tight.stop()


async def test_log_at_its_size_limit_rejects_writes_with_a_remedy(leader: CompactingReplica, tmp_path: Path) -> None:
    await fill_archive(leader, 60)
    full = await restart_replica(leader, tmp_path, 1024)
    try:
        await full.log.measure_storage()
        with pytest.raises(LogUnavailable, match=r"history\.max_gib"):
            await full.write(1)
    finally:
        await full.stop()


async def test_nothing_is_pruned_without_a_copy(leader: CompactingReplica, tmp_path: Path) -> None:
    await fill_archive(leader, 150)
    place = tmp_path / "copies"
    retained = archive_pruner(leader, HistorySection(copies=str(place)))
    place.rmdir()
    place.write_text("not a directory")
    with pytest.raises(LogUnavailable, match="failed to copy"):
        await retained.copy_all()


def test_unusable_copy_destination_is_a_configuration_error(leader: CompactingReplica) -> None:
    with pytest.raises(ConfigError, match=r"history\.copies"):
        archive_pruner(leader, HistorySection(copies="gopher://archive"))


async def test_newly_archived_commits_are_copied_before_pruning(leader: CompactingReplica, tmp_path: Path) -> None:
    retained = archive_pruner(leader, HistorySection(copies=str(tmp_path / "copies")))
    await retained.copy_all()
    first, *_ = await fill_archive(leader, 150)
    assert await retained.prune_next(wall_clock_ms() + 31 * DAY_MS)
    assert (tmp_path / "copies" / file_name(first)).exists()


async def test_corrupt_segment_is_copied_once_repaired(leader: CompactingReplica, tmp_path: Path) -> None:
    first, *_ = await fill_archive(leader, 150)
    retained = archive_pruner(leader, HistorySection(copies=str(tmp_path / "copies")))
    file = leader.log.directory.segment_path(first)
    intact = file.read_bytes()
    file.write_bytes(intact[:-1])
    with pytest.raises(LogCorrupt, match=file.name):
        await retained.copy_all()
    file.write_bytes(intact)
    await retained.copy_all()
    assert (tmp_path / "copies" / file.name).read_bytes() == intact


async def test_merged_segment_replaces_its_parts_however_often_they_were_pruned(leader: CompactingReplica) -> None:
    await fill_archive(leader, 150)
    log = leader.log
    for count in (1, 1, 2):
        names = [file_name(segment) for segment in log.segments[:count]]
        run_job(PruningJob(str(log.directory.path), names, [], {}))
        await log.delete_replaced_segments()
    assert {path.name for path in log.directory.path.iterdir()} == set(map(file_name, log.segments))


async def test_archive_that_cannot_shrink_is_not_rewritten_repeatedly(
    leader: CompactingReplica, tmp_path: Path
) -> None:
    await fill_archive(leader, 60)
    full = await restart_replica(leader, tmp_path, 1024)
    try:
        retained = archive_pruner(full)
        await retained.relieve_disk_pressure(wall_clock_ms())
        before = list(full.log.segments)
        await retained.relieve_disk_pressure(wall_clock_ms())
        assert full.log.segments == before
    finally:
        await full.stop()


async def test_a_full_log_on_hold_keeps_its_complete_segments(leader: CompactingReplica, tmp_path: Path) -> None:
    before = await fill_archive(leader, 60)
    full = await restart_replica(leader, tmp_path, 1024)
    try:
        await archive_pruner(full, HistorySection(hold=True)).relieve_disk_pressure(wall_clock_ms())
        assert full.log.trimmed_segments() == before
    finally:
        await full.stop()


async def test_state_history_is_pruned_from_segments_already_pruned_for_reports(
    leader: CompactingReplica, monkeypatch: pytest.MonkeyPatch
) -> None:
    # As in a large log, a pruned segment is still too big to merge with the next one.
    monkeypatch.setattr(pruning_worker, "SEGMENT_BYTES", SEGMENT_BYTES)
    for number in range(60):
        spec = node_pb2.NodeSpec(display_name=f"{number} " + "x" * 2048)
        await leader.replica.journal().submit(
            lambda p, spec=spec: p.write("zone", "nodes/n1", NODE_SPEC, spec, principal="u")
        )
    await fill_archive(leader, 0)
    sizes = []
    for days in (31, 401):
        while await archive_pruner(leader).prune_next(wall_clock_ms() + days * DAY_MS):
            pass
        sizes.append((await leader.log.measure_storage()).archived_commit_bytes)
    assert sizes[1] < sizes[0] - 2 * SEGMENT_BYTES


async def test_disk_usage_is_known_after_another_replica_prunes_the_archive(leader: CompactingReplica) -> None:
    await fill_archive(leader, 150)
    other = ArchivedLog(leader.stored_log, leader.log.directory)
    await other.open(leader.replica.log_nonce)
    assert await archive_pruner(leader).prune_next(wall_clock_ms() + 31 * DAY_MS)
    assert await other.measure_storage() == await leader.log.measure_storage()


async def test_replicas_prune_a_shared_archive_one_at_a_time(leader: CompactingReplica) -> None:
    await fill_archive(leader, 60)
    other = leader.log.directory.try_lock()
    assert other is not None
    with other:
        await run_retention(archive_pruner(leader), 31)
        assert not leader.log.segments[0].level
    await run_retention(archive_pruner(leader), 31)
    assert leader.log.segments[0].level


async def test_pruning_releases_its_lock_if_it_is_cancelled_while_locking(
    leader: CompactingReplica, monkeypatch: pytest.MonkeyPatch
) -> None:
    await fill_archive(leader, 60)
    loop, lock = asyncio.get_running_loop(), leader.log.directory.try_lock()
    assert lock is not None

    def cancel_and_lock(_: object) -> object:
        loop.call_soon_threadsafe(pruning.cancel)
        return lock

    monkeypatch.setattr(type(leader.log.directory), "try_lock", cancel_and_lock)
    pruning = asyncio.create_task(run_retention(archive_pruner(leader), 31))
    await asyncio.wait([pruning])
    await Clock.running().idle()

    assert pruning.cancelled()
    assert lock.closed


async def test_a_clock_that_is_years_ahead_for_a_week_removes_nothing(leader: CompactingReplica) -> None:
    before = await fill_archive(leader, 150)
    retained = archive_pruner(leader)
    for day in range(8):
        await retained.run_once(wall_clock_ms() + (3650 + day) * DAY_MS, day * DAY_MS)
    assert leader.log.trimmed_segments() == before


@pytest.mark.parametrize("days", [31, 500])
async def test_lifting_a_hold_frees_its_events_in_pruned_segments(
    leader: CompactingReplica, monkeypatch: pytest.MonkeyPatch, days: int
) -> None:
    monkeypatch.setattr(pruning_worker, "SEGMENT_BYTES", SEGMENT_BYTES)
    before = await fill_archive(leader, 150)
    held = on_hold(leader, "zone")
    # Segments are only shortened if some domain is not on hold.
    streams = leader.replica.state.streams
    stream = next(iter(streams))
    with monkeypatch.context() as patch:
        patch.setitem(streams, stream._replace(domain="other"), streams[stream])
        await run_retention(held, days)
    assert leader.log.segments[0].level >= retention.MAX_EARLY_PRUNING_LEVEL
    assert leader.log.segments[0].commit_bytes > before[0].commit_bytes / 2

    lifted = archive_pruner(leader)
    with leader.log.directory.try_lock() or nullcontext():
        await run_retention(lifted, 0)  # Only starts its clock.
    await lifted.run_once(wall_clock_ms() + days * DAY_MS, days * DAY_MS)
    freed = list(leader.log.segments)
    assert (
        sum(segment.commit_bytes for segment in freed if segment.end <= before[2].end)
        < sum(segment.commit_bytes for segment in before[:3]) / 2
    )
    await run_retention(archive_pruner(leader), days)
    assert leader.log.segments == freed


async def test_temporary_file_of_a_killed_writer_is_counted_and_later_deleted(
    leader: CompactingReplica, monkeypatch: pytest.MonkeyPatch
) -> None:
    first, *_ = await fill_archive(leader, 60)
    directory, used_bytes = leader.log.directory, (await leader.log.measure_storage()).archive_bytes
    files = set(directory.path.iterdir())
    with monkeypatch.context() as killed:
        for step in ("replace", "unlink"):
            killed.setattr(Path, step, lambda *_, **__: None)
        directory.add(directory.read_file(first))
    [draft] = set(directory.path.iterdir()) - files

    await run_retention(archive_pruner(leader), 0)
    assert (await leader.log.measure_storage()).archive_bytes == used_bytes + draft.stat().st_size
    os.utime(draft, (0, 0))
    await run_retention(archive_pruner(leader), 0)
    assert not draft.exists()
    assert (await leader.log.measure_storage()).archive_bytes == used_bytes
