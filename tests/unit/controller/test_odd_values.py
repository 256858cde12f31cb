"""Tests that no value in the event log can break a list or a page, whichever controller wrote it."""

import asyncio
import json
import math
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any, NamedTuple

import pytest
from google.protobuf.descriptor import FieldDescriptor
from google.protobuf.struct_pb2 import Struct, Value
from hypothesis import example, given
from hypothesis import strategies as st

from controller.app import run_replica
from controller.config.file import load_config
from controller.scheduling.steady_clock import utc_now
from federation.errors import InvalidWrite
from federation.events.aspects import ACTUAL_STATE, DROPPED_REPORTS
from federation.events.codec import aspect_by_name
from federation.events.invalid_values import (
    MAX_DOCUMENT_DEPTH,
    MAX_DURATION_SECONDS,
    MAX_SECONDS,
    MIN_SECONDS,
    remove_invalid,
)
from souverix.client import AsyncClient, ClientError, Context
from souverix.console.app import Console, Renderer
from souverix.internal.v1 import event_pb2
from souverix.v1 import node_pb2, policy_pb2
from tests.unit.controller.operator_cli import ROOT, ZONE, OperatorCli
from tools.lab.federation import LocalFederation
from tools.lab.layout import Setup
from tools.lab.waiting import DEADLINE_S


class Odd(NamedTuple):
    """The unusual value to use for each field type."""

    time_s: int
    span_s: int
    number: float
    enum: int
    levels: int = 1


ODD = {
    "late": Odd(10**12, 2**62, math.nan, 999),
    "early": Odd(-(10**12), -(2**62), -math.inf, -1),
    # The deepest configuration that an event can hold.
    "deep": Odd(1, 1, 1.0, 3, levels=32),
    # These are valid, but at the edge.
    "last": Odd(MAX_SECONDS, MAX_DURATION_SECONDS, 1e308, 255),
    "first": Odd(MIN_SECONDS, -MAX_DURATION_SECONDS, -1e308, 2),
}

#: What nodes report, and what their controllers write about them.
ASPECTS = (
    "actual_state", "inventory", "local_event", "link_state", "lifecycle", "agent_key", "reconnect_incident",
    "dropped_reports", "attestation", "trust_chain",
)  # fmt: skip

COMMANDS = (
    "get nodes", "get nodes -o json", "describe node odd", "get events odd",
    "get events odd --kind local", "get events odd --kind connectivity", "get events odd --kind phase",
    "get observations odd -o json", "get attention", "get attention -o json", "get overview", f"get drift {ZONE}",
    "get drift nodes/odd", "get event-log", "get event-log -o json",
)  # fmt: skip

PAGES = (
    "/",
    "/domains/global/nodes",
    "/nodes/odd",
    f"/domains/{ZONE}",
    "/domains/global/attention",
    f"/domains/{ZONE}?selected=nodes/odd",
)


def fill(message: Any, odd: Odd) -> Any:
    """Sets every time, duration, floating-point number, enum and document of a message."""
    name = message.DESCRIPTOR.name
    if name in ("Timestamp", "Duration"):
        message.seconds = odd.time_s if name == "Timestamp" else odd.span_s
    elif name == "Struct":
        inner = message
        for _ in range(odd.levels - 1):
            inner = inner.get_or_create_struct("x")
        inner["x"] = odd.number
    else:
        for field in message.DESCRIPTOR.fields:
            held, kind = getattr(message, field.name), field.message_type
            if kind is not None and not kind.GetOptions().map_entry:
                fill(held.add() if field.is_repeated else held, odd)
            elif field.enum_type is not None and not field.is_repeated:
                setattr(message, field.name, odd.enum)
            elif field.type == FieldDescriptor.TYPE_DOUBLE:
                setattr(message, field.name, odd.number)
    return message


@pytest.fixture
async def cli_and_console(tmp_path: Path) -> AsyncIterator[tuple[OperatorCli, Console]]:
    with LocalFederation(tmp_path / "files", [ROOT], setup=Setup.PLAINTEXT) as federation:
        address = federation.address("global")
        async with (
            run_replica(load_config(federation.config_path("global"))) as replica,
            AsyncClient(Context(server=address)) as client,
        ):
            operated = OperatorCli(replica, address)
            async with asyncio.timeout(DEADLINE_S):
                while "global" not in (await operated.run("get", "domains")).out:  # noqa: ASYNC110
                    await asyncio.sleep(0.05)
            await operated.done("create", "domain", ZONE, "--parent", "global")
            await operated.done("create", "node", "odd", "--domain", ZONE)
            yield operated, Console(client, Renderer())


@pytest.mark.parametrize("odd", ODD.values(), ids=ODD)
async def test_unusual_node_values_do_not_break_lists_or_pages(
    cli_and_console: tuple[OperatorCli, Console], odd: Odd
) -> None:
    operated, console = cli_and_console
    await operated.done("set", "desired-state", "odd", "--version", "app=1", "--config", "app:x=1")
    for aspect in ASPECTS:
        await operated.write("nodes/odd", aspect_by_name(aspect), fill(getattr(event_pb2.Event(), aspect), odd))
    broken = {}
    for line in COMMANDS:
        result = await operated.run(*line.split())
        if result.exit_code:
            broken[line] = result.err
    for page in PAGES:
        try:
            Renderer().render(await console._load(page))  # noqa: SLF001 it raises what a page hides
        except ClientError as error:
            broken[page] = str(error)
    assert broken == {}


async def test_a_value_that_is_too_deep_for_an_event_is_rejected(cli_and_console: tuple[OperatorCli, Console]) -> None:
    operated, _ = cli_and_console
    report = fill(node_pb2.ActualState(), ODD["deep"]._replace(levels=33))
    with pytest.raises(InvalidWrite, match="nested too deeply"):
        await operated.write("nodes/odd", ACTUAL_STATE, report)
    await operated.done("label", "node", "odd", "still=writable")


async def test_operators_see_how_many_reports_were_dropped(cli_and_console: tuple[OperatorCli, Console]) -> None:
    operated, _ = cli_and_console
    counts = event_pb2.Event().dropped_reports
    counts.over_budget = 7
    counts.last_time.FromDatetime(utc_now())
    await operated.write("nodes/odd", DROPPED_REPORTS, counts)
    node = json.loads((await operated.run("get", "node", "odd", "-o", "json")).out)
    assert node["node"]["droppedReports"]["overBudget"] == "7"
    async with asyncio.timeout(DEADLINE_S):
        items = ""
        while "7 dropped by the rate limit" not in items:
            items = (await operated.run("get", "attention", "-o", "json")).out


@pytest.mark.parametrize(
    ("unknown", "is_kept"),
    [(b"\xa0\x06\x01", True), (b"\xa3\x06\xa4\x06", False), (b"\x10\x01", False)],
    ids=["field of a later release", "group", "wrong wire type"],
)
def test_only_well_formed_unknown_fields_are_kept(unknown: bytes, is_kept: bool) -> None:
    spec = policy_pb2.PolicySpec()
    spec.components["app"].MergeFromString(unknown)
    assert remove_invalid(spec) != is_kept
    assert spec.components["app"].SerializeToString() == (unknown if is_kept else b"")


@given(
    leaf=st.floats() | st.text() | st.sampled_from([{}, [], math.nan, math.inf, -math.inf]),
    depth=st.sampled_from([1, *range(MAX_DOCUMENT_DEPTH - 1, MAX_DOCUMENT_DEPTH + 2)]),
    list_levels=st.sets(st.integers(1, MAX_DOCUMENT_DEPTH)),
)
@example(leaf=[], depth=MAX_DOCUMENT_DEPTH, list_levels={3})
def test_document_shortcut_agrees_with_visiting_every_value(leaf: Any, depth: int, list_levels: set[int]) -> None:
    for level in range(1, depth):
        leaf = [leaf] if level in list_levels else {"x": leaf}
    document = Struct()
    document["x"] = leaf
    visited = Value(struct_value=document)  # A `Value` has no shortcut.
    assert remove_invalid(document) == remove_invalid(visited)
    assert document == visited.struct_value


def test_valid_values_of_every_event_type_are_preserved() -> None:
    event = event_pb2.Event()
    for field in event.DESCRIPTOR.oneofs_by_name["body"].fields:
        body = getattr(event, field.name)
        assert not remove_invalid(body), field.name
    assert not remove_invalid(fill(node_pb2.ActualState(), ODD["first"]))
    assert not remove_invalid(policy_pb2.ValueLimit(max=math.inf))
