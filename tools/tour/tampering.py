"""Step: a node's backlog is altered on its disk while the node is away, and its return is refused."""

from __future__ import annotations

from pathlib import Path

from souverix.client import AsyncClient
from souverix.v1 import (
    attention_pb2,
    audit_pb2,
    command_pb2,
    lifecycle_pb2,
    node_pb2,
    reconnect_pb2,
)
from tools.lab.display import duration
from tools.tour.agent_disk import Waiting, backlog_of, tamper
from tools.tour.attention import await_end, show_item
from tools.tour.node_return import AUTONOMOUS, LIVE, REPORT_INTERVAL_S, in_mode
from tools.tour.questions import deliveries_of, issue, node_at, refusals_at
from tools.tour.shell import play_line, souverixctl
from tools.tour.stage import GLOBAL, SHED_NODE, ZONE_A2, Seen, Stage, expect, new_request_id

#: Reports that were being sent when the link broke. They have numbers, but no acknowledgement.
HANDED_OUT = 5

#: The software version in the forged report.
FORGED = "9.9.9-forged"

#: The reason that the controller gives.
REASON = "SEQUENCE_BROKEN"

QUARANTINED = attention_pb2.ATTENTION_KIND_NODE_QUARANTINED


async def refuse_a_tampered_backlog(stage: Stage) -> str:
    """Alters a node's backlog on its disk, lets the node return, and shows how it is recovered."""
    top = stage.client(GLOBAL)
    _start(stage)
    await stage.until(f"{SHED_NODE} live at {GLOBAL}", lambda: in_mode(top, LIVE, SHED_NODE))
    stage.display.happened(f"{SHED_NODE} has joined {ZONE_A2}, and is LIVE at {GLOBAL}")
    gone = await _alter_while_away(stage)
    stage.display.happened(
        f"power off; on its disk somebody takes report {gone} out of the backlog, and adds that it runs {FORGED}"
    )
    # Asked at the zone: the last genuine report may still be on its way to the top.
    zone = stage.client(ZONE_A2)
    # The zone records the loss of the link after all reports that came over it.
    await stage.until(f"{SHED_NODE} is missed", lambda: in_mode(zone, AUTONOMOUS, SHED_NODE))
    before = await node_at(zone, SHED_NODE)
    _start(stage)
    node, took_s = await stage.until(f"{SHED_NODE} in quarantine", lambda: _quarantined(top))
    stage.display.happened(f"it returns, and is QUARANTINED at {GLOBAL}", took_s)
    incident = node.return_incident
    expect(incident.reason == REASON, f"refused for {incident.reason}, not {REASON}")
    expect(f"where {gone} is expected" in incident.evidence, f"evidence: {incident.evidence}")
    _check_unchanged(before, await node_at(zone, SHED_NODE))
    stage.display.happened("nothing of the backlog has taken effect: its twin is as it was before")
    await _show_evidence(stage, top, node)
    await _check_isolated(stage, top)
    live_s = await _lead_out(stage, top)
    return f"{REASON}, no effect; led out and LIVE after {duration(live_s)}"


def _state_dir(stage: Stage) -> Path:
    return stage.federation.directory / f"agent-{SHED_NODE}"


def _start(stage: Stage) -> None:
    interval_s = str(REPORT_INTERVAL_S)
    interval = ("--report-interval", interval_s, "--max-report-age", interval_s)
    stage.federation.start_agent(ZONE_A2, SHED_NODE, *interval, server=stage.field_link.endpoint)
    stage.remember_processes()


async def _alter_while_away(stage: Stage) -> int:
    """The link stalls and breaks.

    Then the agent is killed and its backlog altered. Returns the removed report's number.
    """
    stage.field_link.stall()
    # Reports up to this one may have reached the zone, which would not miss one of them later.
    passed = backlog_of(_state_dir(stage), SHED_NODE).numbered

    async def look() -> Seen[Waiting]:
        found = backlog_of(_state_dir(stage), SHED_NODE)
        done = found.handed_out >= HANDED_OUT and found.numbered - 1 > passed
        return Seen(f"{found.reports} reports wait at {SHED_NODE}", found if done else None)

    waiting, _ = await stage.until(f"{SHED_NODE} works on", look)
    stage.field_link.cut()
    stage.federation.processes.pop(f"agent/{SHED_NODE}").kill()
    stage.display.happened(f"{SHED_NODE} is cut off; {waiting.reports} reports wait at it")
    gone = tamper(_state_dir(stage), SHED_NODE, FORGED)
    stage.field_link.heal()
    return gone


async def _quarantined(client: AsyncClient) -> Seen[node_pb2.Node]:
    node = await node_at(client, SHED_NODE)
    phase = lifecycle_pb2.LifecyclePhase.Name(node.lifecycle.phase)
    found = node.lifecycle.phase == lifecycle_pb2.LIFECYCLE_PHASE_QUARANTINED
    seen = f"{SHED_NODE} is {phase.removeprefix('LIFECYCLE_PHASE_')}"
    refused = node.return_incident.kind == reconnect_pb2.INCIDENT_KIND_BACKLOG_REFUSED
    return Seen(seen, node if found and refused else None)


def _check_unchanged(before: node_pb2.Node, after: node_pb2.Node) -> None:
    for node in (before, after):
        # These two follow the link, not the reports.
        node.actual_state.runtime.ClearField("last_heartbeat_time")
        node.actual_state.runtime.ClearField("uptime")
    expect(
        (after.actual_state, after.inventory) == (before.actual_state, before.inventory),
        f"a report of the refused backlog has taken effect: {after.actual_state}",
    )


async def _show_evidence(stage: Stage, top: AsyncClient, node: node_pb2.Node) -> None:
    stage.display.table(
        ("REASON", "EVIDENCE", "ENDS WHEN"),
        [
            (
                node.return_incident.reason,
                node.return_incident.evidence,
                node.lifecycle.exit_condition,
            )
        ],
    )
    await show_item(stage, top, ZONE_A2, QUARANTINED, f"nodes/{SHED_NODE}")

    async def audited() -> Seen[audit_pb2.AuditRecord]:
        found = [r for r in await refusals_at(top, ZONE_A2) if r.reason == REASON]
        return Seen(f"{len(found)} refusals of it in the audit", found[0] if found else None)

    record, _ = await stage.until(f"the refusal in the audit at {GLOBAL}", audited)
    stage.display.happened(f"audited: {record.action} of {record.principal}, {record.reason}")


async def _check_isolated(stage: Stage, top: AsyncClient) -> None:
    """Checks that a command that would change the node is not delivered."""
    empty = command_pb2.ApplyConfig(config_name="routes", document={})
    apply = command_pb2.Action(apply_config=empty)
    targets = command_pb2.Targets(nodes=[SHED_NODE])
    command = await issue(top, targets, apply, new_request_id("apply"))

    async def refused() -> Seen[command_pb2.Delivery]:
        [delivery] = await deliveries_of(top, command.name)
        found = delivery.reason == "NODE_ISOLATED"
        return Seen(f"apply-config: {delivery.reason}", delivery if found else None)

    delivery, _ = await stage.until("the command is turned down", refused)
    expect(
        delivery.state != command_pb2.DELIVERY_STATE_SUCCEEDED,
        f"a node in quarantine was changed by {command.name}",
    )
    stage.display.happened(f"a command that would change it is turned down: {delivery.reason}")


async def _lead_out(stage: Stage, top: AsyncClient) -> float:
    """Resets the agent's key, gives up its backlog, releases the node, and starts a new agent for it.

    Returns the seconds until the node is live.
    """
    stage.federation.processes.pop(f"agent/{SHED_NODE}").stop()
    _state_dir(stage).rename(stage.federation.directory / "evidence")
    stage.display.happened("the way out: its state directory is put aside as evidence")
    ctl = souverixctl(stage, ZONE_A2)
    await play_line(stage, f"{ctl} delete agent-key {SHED_NODE} --reason 'disk was tampered with'")
    release = f"set lifecycle {SHED_NODE} release-from-quarantine --reason 'new disk'"
    await play_line(stage, f"{ctl} {release}")
    # With the default intervals: it needs no backlog, and runs until the tour ends.
    stage.federation.start_agent(ZONE_A2, SHED_NODE, server=stage.field_link.endpoint)
    stage.remember_processes()
    _, took_s = await stage.until(
        f"{SHED_NODE} is live again", lambda: in_mode(top, LIVE, SHED_NODE)
    )
    stage.display.happened(f"a new agent speaks for it: LIVE at {GLOBAL}", took_s)
    await await_end(stage, top, ZONE_A2, QUARANTINED, f"nodes/{SHED_NODE}")
    return took_s
