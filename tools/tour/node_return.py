"""Step: a node loses its link, continues to work, and returns with a backlog.

The output is what the zone's controller recorded. Every change of the connectivity mode is an event, with its reason
and its evidence.
"""

from __future__ import annotations

import asyncio
from datetime import UTC, datetime, timedelta
from typing import Any

from google.protobuf.json_format import MessageToDict, ParseDict
from google.protobuf.timestamp_pb2 import Timestamp

from souverix.client import AsyncClient
from souverix.v1 import attention_pb2, command_pb2, connectivity_pb2, node_pb2, reconnect_pb2
from tools.lab.display import duration
from tools.tour.agent_disk import backlog_of
from tools.tour.attention import await_end, show_item
from tools.tour.command import run_command
from tools.tour.questions import deliveries_of, follow, issue, node_at
from tools.tour.stage import (
    FIELD_NODE,
    GLOBAL,
    WAIT_S,
    ZONE_A2,
    Seen,
    Stage,
    expect,
    new_request_id,
)

#: Seconds between reports. A backlog grows quickly, but the slow link still carries more than the node produces.
REPORT_INTERVAL_S = 0.2

#: Interval between two looks at the progress of the replay, in seconds.
LOOK_INTERVAL_S = 0.3

#: Reports that wait at the node before its link is restored.
BACKLOG_REPORTS = 12

#: The node's configuration, about 24 KiB. Each report contains it, so that the backlog needs more than one chunk.
ROUTES: dict[str, Any] = {
    f"prefix-{number:03}": {"peer": f"10.0.{number}.1:5060", "weight": number, "codec": "g711"}
    for number in range(320)
}

#: Bandwidth of the restored link. A chunk takes longer than the pause between two steps of a watched replay.
THIN_LINK_BYTES_PER_S = 180_000

#: A controller dates links by its wall clock, and commands by one that is never ahead of its parent's. The two may
#: differ by this much. The replay takes much longer, so a command that did not wait for it is still noticed.
CLOCKS_DIFFER = timedelta(milliseconds=250)

LIVE = connectivity_pb2.CONNECTIVITY_MODE_LIVE
AUTONOMOUS = connectivity_pb2.CONNECTIVITY_MODE_AUTONOMOUS
RETURNING = connectivity_pb2.CONNECTIVITY_MODE_RETURNING
REPLAYING = connectivity_pb2.CONNECTIVITY_MODE_REPLAYING

CUT_OFF = attention_pb2.ATTENTION_KIND_NODE_AUTONOMOUS


async def go_off_and_return(stage: Stage) -> str:
    """Cuts off one node, issues a command for it meanwhile, and restores its link."""
    zone, top = stage.client(ZONE_A2), stage.client(GLOBAL)
    stage.federation.start_agent(
        ZONE_A2,
        FIELD_NODE,
        *("--report-interval", str(REPORT_INTERVAL_S)),
        *("--max-report-age", str(REPORT_INTERVAL_S)),
        server=stage.field_link.endpoint,
    )
    stage.remember_processes()
    await stage.until(f"{FIELD_NODE} live at {GLOBAL}", lambda: in_mode(top, LIVE))
    stage.display.happened(f"{FIELD_NODE} has joined {ZONE_A2}, and is LIVE at {GLOBAL}")
    routes = command_pb2.ApplyConfig(config_name="routes")
    routes.document.update(ROUTES)
    await run_command(stage, top, FIELD_NODE, command_pb2.Action(apply_config=routes))

    stage.field_link.cut()
    cut_time = datetime.now(UTC)
    _, took_s = await stage.until(
        f"{FIELD_NODE} cut off, at {GLOBAL}", lambda: in_mode(top, AUTONOMOUS)
    )
    stage.display.happened(f"its link is cut: AUTONOMOUS at {GLOBAL}", took_s)
    await show_item(stage, top, ZONE_A2, CUT_OFF, f"nodes/{FIELD_NODE}")
    ping = command_pb2.Action(ping=command_pb2.Ping(payload="for when you are back"))
    targets = command_pb2.Targets(nodes=[FIELD_NODE])
    command = await issue(top, targets, ping, new_request_id("ping"))
    stage.display.happened("a command is issued for it at global, and waits")
    await stage.until(f"{FIELD_NODE} works on", lambda: _backlog(stage, zone))

    progress = asyncio.create_task(_progress(zone, datetime.now(UTC)))
    stage.field_link.heal()
    stage.field_link.slow(THIN_LINK_BYTES_PER_S)
    _, returned_s = await stage.until(
        f"{FIELD_NODE} replays its backlog", lambda: in_mode(top, LIVE)
    )
    steps = await progress
    _show_progress(stage, steps)
    stage.field_link.heal()
    stage.display.happened("its link is back, its backlog replayed: LIVE again", returned_s)
    moves = [link for link in await _ledger(zone) if _moment(link.since) >= cut_time]
    stage.display.table(
        ("MODE", "REASON", "EVIDENCE"),
        [(_name(link.mode), link.reason, link.evidence) for link in moves],
    )
    went = [link.mode for link in moves]
    # Of the modes between two commits, only the last is recorded.
    passing = [mode for mode in (RETURNING, REPLAYING) if mode in went]
    expect(
        went == [AUTONOMOUS, *passing, LIVE],
        f"the node went {', '.join(map(_name, went))}",
    )
    replayed = steps[-1].reports_total
    expect(
        replayed >= BACKLOG_REPORTS, f"{replayed} reports waited at the node, not {BACKLOG_REPORTS}"
    )
    await _check_command(top, command.name, after=_moment(moves[-1].since))
    stage.display.happened("the command was delivered after the replay, not before")
    await await_end(stage, top, ZONE_A2, CUT_OFF, f"nodes/{FIELD_NODE}")
    return f"replayed {replayed} reports, LIVE {duration(returned_s)} after its link was back"


async def _progress(client: AsyncClient, since: datetime) -> list[reconnect_pb2.Reconnect]:
    """The steps of the node's return until its end, as the zone's controller measures them."""
    told: list[reconnect_pb2.Reconnect] = []
    request = node_pb2.ListReconnectsRequest(domain=ZONE_A2, node=FIELD_NODE)
    async with asyncio.timeout(WAIT_S):
        while not (told and told[-1].HasField("end_time")):
            reply = await client.call(request)
            told += [each for each in reply.reconnects if _moment(each.begin_time) >= since]
            await asyncio.sleep(LOOK_INTERVAL_S)
    return told


def _show_progress(stage: Stage, told: list[reconnect_pb2.Reconnect]) -> None:
    rows = [
        (
            reconnect_pb2.SessionState.Name(each.state).removeprefix("SESSION_STATE_"),
            f"{max(each.reports_staged, each.reports_applied)} of {each.reports_total}",
            f"{each.rate_per_s:.0f}/s" if each.HasField("rate_per_s") else "-",
            duration((_moment(each.estimated_end_time) - _moment(each.begin_time)).total_seconds())
            if each.HasField("estimated_end_time")
            else "-",
        )
        for each in told
    ]
    stage.display.table(("REPLAY", "REPORTS", "RATE", "EXPECTED TO TAKE"), rows)
    staged = [each.reports_staged for each in told if not each.reports_applied]
    expect(staged == sorted(staged), f"the replay went back: {staged}")
    last = told[-1]
    expect(
        any(0 < each < last.reports_total for each in staged),
        f"the replay was not seen under way: {staged} of {last.reports_total}",
    )
    expect(
        last.reports_applied >= last.reports_total,
        f"{last.reports_applied} of {last.reports_total} reports took effect",
    )


async def _check_command(client: AsyncClient, name: str, after: datetime) -> None:
    """Checks that the command succeeded, and that it was not sent before the node was live."""
    async for _ in follow(client, name):
        pass
    [delivery] = await deliveries_of(client, name)
    state = command_pb2.DeliveryState.Name(delivery.state)
    expect(delivery.state == command_pb2.DELIVERY_STATE_SUCCEEDED, f"the command ended {state}")
    expect_sent_after(_moment(delivery.dispatch_time), after)


def expect_sent_after(sent: datetime, live: datetime) -> None:
    """Raises `StepFailed` if a command was sent before its node was live, as far as the clocks can tell."""
    expect(
        sent >= live - CLOCKS_DIFFER,
        f"the command was sent at {sent}, before the node was live at {live}",
    )


async def in_mode(
    client: AsyncClient, mode: connectivity_pb2.ConnectivityMode, node: str = FIELD_NODE
) -> Seen[connectivity_pb2.Connectivity]:
    """A node's connectivity, once it is in the given mode. Raises `Refused` until the node is known."""
    view = (await node_at(client, node)).connectivity
    debt = view.sync_debt
    done, left = debt.replayed_messages, debt.backlog.messages
    text, share = f"{node} is {_name(view.link.mode)}", None
    if view.link.mode in (RETURNING, REPLAYING):
        text += f", {done} of {done + left} reports replayed"
        share = done / (done + left) if done + left else None
    return Seen(text, view if view.link.mode == mode else None, share)


async def _backlog(stage: Stage, client: AsyncClient) -> Seen[bool]:
    """Number of waiting reports on the node's disk, and how far behind the zone is."""
    directory = stage.federation.directory / f"agent-{FIELD_NODE}"
    waiting = backlog_of(directory, FIELD_NODE).kept_back
    behind = (await node_at(client, FIELD_NODE)).connectivity.sync_debt.behind
    text = f"{waiting} reports wait at {FIELD_NODE}; {ZONE_A2} is {behind.ToMilliseconds() / 1000:.1f} s behind"
    done = True if waiting >= BACKLOG_REPORTS else None
    return Seen(text, done, waiting / BACKLOG_REPORTS)


async def _ledger(client: AsyncClient) -> list[connectivity_pb2.LinkState]:
    """The transitions of the node's connectivity, oldest first."""
    request = node_pb2.ListNodeEventsRequest(name=f"nodes/{FIELD_NODE}", aspects=["link_state"])
    reply = await client.call(request)
    return [
        ParseDict(MessageToDict(event.document), connectivity_pb2.LinkState())
        for event in reversed(reply.events)
    ]


def _name(mode: int) -> str:
    return connectivity_pb2.ConnectivityMode.Name(mode).removeprefix("CONNECTIVITY_MODE_")


def _moment(time: Timestamp) -> datetime:
    return time.ToDatetime(UTC)
