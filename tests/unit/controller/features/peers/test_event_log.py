"""The event log API: its redaction contract, limits, tokens and input checks."""

import re
from collections.abc import Container, Iterator
from contextlib import aclosing
from datetime import UTC, datetime
from pathlib import Path
from typing import Any
from unittest import mock

import pytest
from google.protobuf.descriptor import FieldDescriptor

from controller.features.peers.event_log import api, scan
from controller.features.peers.event_log.messages import build_log_event, decode_entry
from federation.errors import InvalidWrite, NotFound
from federation.events.aspects import DECLARED, NODE_SPEC
from federation.events.codec import ASPECTS
from federation.events.names import format_event_name
from federation.writes.proposal import Proposal
from souverix.internal.v1 import event_pb2
from souverix.v1 import controller_pb2, event_log_pb2, node_pb2, options_pb2
from tests.unit.controller.blocked_batches import DISCARD, ZONE_STREAM, blocked_batch, root, write_batch_decision
from tests.unit.controller.harness import Controller, as_caller
from tests.unit.controller.rpc.neighbours import ADMIN, ALICE, THEIRS, serve_sibling_domains

__all__ = ["blocked_batch", "root"]

VALUE = event_log_pb2.LogEventValue.DESCRIPTOR


def find_credential_fields(message: Any, visited: set[object], omitted: Container[str] = ()) -> Iterator[str]:
    """Yields the nested fields that are binary, or are strings with a name that suggests a credential.

    The fields of `message` that are in `omitted` are skipped.
    """
    visited.add(message)
    for field in message.fields:
        if field.name in omitted:
            continue
        is_suspect = re.search("secret|token|key|password|certificate|cipher|pem$", field.name)
        if field.type == FieldDescriptor.TYPE_BYTES or (
            field.type == FieldDescriptor.TYPE_STRING and is_suspect and not message.GetOptions().map_entry
        ):
            yield field.full_name
        if field.message_type is not None and field.message_type not in visited:
            omitted_names = list_omitted_fields(field) if message is VALUE else ()
            yield from find_credential_fields(field.message_type, visited, omitted_names)


def list_omitted_fields(value_field: Any) -> set[str]:
    """Returns the fields that an event's public value never has, because they are withheld or not stored."""
    stored_names = set(ASPECTS[value_field.name].message.DESCRIPTOR.fields_by_name)
    withheld_names = set(value_field.GetOptions().Extensions[options_pb2.withheld])
    return set(value_field.message_type.fields_by_name) - (stored_names - withheld_names)


def test_schema_of_an_event_has_no_field_for_a_credential() -> None:
    assert not list(find_credential_fields(event_log_pb2.LogEvent.DESCRIPTOR, set()))


@pytest.mark.parametrize("aspect", ["join_token", "wrapped_secret_key", "agent_key", "key_grant", "supply_policy"])
def test_schema_check_would_reject_a_type_with_credentials(aspect: str) -> None:
    assert list(find_credential_fields(ASPECTS[aspect].message.DESCRIPTOR, set()))


def test_every_public_value_names_an_event_type_and_withholds_existing_fields() -> None:
    for field in VALUE.fields:
        options: Any = field.GetOptions()
        stored_fields = ASPECTS[field.name].message.DESCRIPTOR.fields_by_name
        assert set(options.Extensions[options_pb2.withheld]) <= set(stored_fields)


async def test_only_declared_types_have_a_value(root: Controller) -> None:
    stream = next(iter(root.state.streams))
    for aspect in DECLARED:
        stored = event_pb2.Event(subject="nodes/n1", hlc=2**64 - 1)
        getattr(stored, aspect).SetInParent()
        entry = scan.LogEntry(0, 0, stream._replace(lane=aspect.lane), 1, stored.SerializeToString(), is_truncated=True)
        event = build_log_event(root.replica, as_caller(), entry, decode_entry(root.state, entry))
        is_declared = aspect in VALUE.fields_by_name
        assert event.value.WhichOneof("value") == (aspect if is_declared else None)
        assert event.redacted != is_declared


async def test_placement_does_not_reveal_a_hidden_domain(tmp_path: Path) -> None:
    async with serve_sibling_domains(tmp_path) as root:
        await root.stub.MoveNode(node_pb2.MoveNodeRequest(name="nodes/own", domain=THEIRS), **ADMIN)
        request = controller_pb2.ListLogEventsRequest(resource="nodes/own")
        events = (await root.stub.ListLogEvents(request, **ALICE)).events

    assert [event.redacted for event in events if event.type == "placement"] == [True, False]
    assert THEIRS not in str(events)


async def commit_specs(root: Controller, count: int, size_bytes: int = 1) -> None:
    """Writes one commit with the specs of `count` nodes."""

    def write(proposal: Proposal) -> None:
        spec = node_pb2.NodeSpec(display_name="x" * size_bytes)
        for number in range(count):
            proposal.write("global", f"nodes/n{number}", NODE_SPEC, spec, principal="user:alice")

    await root.submit(write)


async def list_pages(root: Controller, **fields: Any) -> list[Any]:
    """Returns every page of a list, and checks that no call exceeds its limit of log reads."""
    request, pages = controller_pb2.ListLogEventsRequest(**fields), list[Any]()
    while not pages or request.page_token:
        read = mock.AsyncMock(wraps=root.replica.read_stored_commits)
        with mock.patch.object(root.replica, "read_stored_commits", read):
            pages.append(await root.api.list_log_events(request, as_caller()))
        assert read.call_count <= api.MAX_READS_PER_PAGE
        request.page_token = pages[-1].next_page_token
    return pages


def get_spec_sequences(pages: list[Any]) -> list[int]:
    return [event.sequence for page in pages for event in page.events if event.type == NODE_SPEC]


@pytest.mark.parametrize("page_size", [1, 7, 1000])
async def test_pages_cover_commits_of_any_size_exactly_once(root: Controller, page_size: int) -> None:
    for size_bytes in (1, 1, 100_000, 1, 1, 1, 10_000, 100_000) * 4:
        await commit_specs(root, 6, size_bytes)

    pages = await list_pages(root, page_size=page_size)

    assert get_spec_sequences(pages) == list(range(192, 0, -1))
    assert max(len(page.events) for page in pages) <= page_size
    assert max(page.ByteSize() for page in pages) < 3 * 1024 * 1024


@pytest.mark.parametrize("limit", ["MAX_READS_PER_PAGE", "MAX_SCANNED_ENTRIES"])
async def test_search_without_matches_stops_at_its_limit_and_continues(
    root: Controller, monkeypatch: pytest.MonkeyPatch, limit: str
) -> None:
    monkeypatch.setattr(api, limit, 2)
    for count in (2, *[1] * 10):
        await commit_specs(root, count, size_bytes=20_000)

    pages = await list_pages(root, resource="nodes/n1")

    assert not pages[0].events
    assert get_spec_sequences(pages) == [2]


async def test_time_range_includes_its_start_and_excludes_its_end(root: Controller) -> None:
    for _ in range(5):
        await root.clock.advance(seconds=1)
        await commit_specs(root, 1)
    (page,) = await list_pages(root, resource="nodes/n0")
    times = {event.sequence: event.receive_time for event in page.events}

    pages = await list_pages(root, start_time=times[2], end_time=times[4])

    assert get_spec_sequences(pages) == [3, 2]
    assert not (await list_pages(root, end_time={"seconds": 1}))[0].events


async def test_watch_resumes_inside_a_commit(root: Controller) -> None:
    await root.clock.advance(seconds=1)
    request = controller_pb2.WatchLogEventsRequest(start_time=datetime.now(UTC))
    for _ in range(2):
        await commit_specs(root, 3)

    received = []
    for _ in range(7):
        async with aclosing(root.api.watch_log_events(request, as_caller())) as watch:
            response = await anext(watch)
        received.append("bookmark" if response.bookmark else response.changed.sequence)
        request.resume_token = response.resume_token

    assert received == [1, 2, 3, 4, 5, 6, "bookmark"]


async def test_scan_repeats_a_commit_whose_layout_has_changed(root: Controller) -> None:
    await commit_specs(root, 3)
    cursor = scan.Cursor(root.state.next_offset - 1, passed_count=2, layout_checksum=1)

    entries = await scan.LogScan(root.replica, cursor).read_forward()

    assert [entry.sequence for entry in entries] == [1, 2, 3]


async def test_unapplied_and_discarded_events_are_marked(root: Controller, blocked_batch: event_pb2.EventBatch) -> None:
    request = controller_pb2.GetLogEventRequest(name=format_event_name(ZONE_STREAM, 1))
    list_batches = controller_pb2.ListUnappliedBatchesRequest()
    (batch,) = (await root.api.list_unapplied_batches(list_batches, as_caller())).batches
    expected_state = controller_pb2.BatchState.Name(batch.state).replace("BATCH", "LOG_EVENT")

    event = (await root.api.get_log_event(request, as_caller())).event
    assert event_log_pb2.LogEventState.Name(event.state) == expected_state
    assert event.state_reason == batch.reason

    await write_batch_decision(root, blocked_batch, DISCARD)
    event = (await root.api.get_log_event(request, as_caller())).event
    assert (event.state, event.state_reason) == (event_log_pb2.LOG_EVENT_STATE_VOID, "DISCARDED")


@pytest.mark.parametrize(
    ("name", "error"),
    [
        ("global-control:1", InvalidWrite),
        ("events/global/global-control/1/control/0", InvalidWrite),
        ("events/global/global-control/1/fast/1", InvalidWrite),
        ("events/global/global-control/2/control/1", NotFound),
        (f"events/global/global-control/1/control/{'9' * 20}", NotFound),
    ],
)
async def test_bad_name_is_rejected(root: Controller, name: str, error: type[Exception]) -> None:
    with pytest.raises(error):
        await root.api.get_log_event(controller_pb2.GetLogEventRequest(name=name), as_caller())


@pytest.mark.parametrize(
    ("field", "value"),
    [
        ("resource", "zone/radio"),
        ("resource", "domains/zone/policies"),
        ("resource", "domains/zone/policies/"),
        ("resource", "domains//policies/radio"),
        ("writer", "No ID"),
        ("end_time", {}),
        ("page_token", "x"),
    ],
)
async def test_bad_filter_is_rejected(root: Controller, field: str, value: object) -> None:
    with pytest.raises(InvalidWrite, match=field):
        await list_pages(root, **{field: value})
