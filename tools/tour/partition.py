"""Partition step, first half: zone a1 is disconnected, and both sides write the same policy."""

from __future__ import annotations

from dataclasses import dataclass
from datetime import UTC, datetime

from google.protobuf.timestamp_pb2 import Timestamp

from controller.fleet.configuration_drift import compute_configuration_hash
from souverix.client import ApiError, AsyncClient
from souverix.v1 import command_pb2, controller_pb2, node_pb2, policy_pb2, receipt_pb2, stream_pb2
from tools.tour.command import run_command
from tools.tour.questions import (
    as_of,
    count_received,
    count_unacknowledged,
    document_of,
    fetch_denials,
    fetch_node,
    fetch_peers,
    fetch_policy,
)
from tools.tour.stage import (
    GLOBAL,
    REAL_NODE,
    REGION_A,
    ZONE_A1,
    ZONE_A2,
    CheckResult,
    StepFailed,
    TourEnvironment,
    expect,
    new_request_id,
)

POLICY = f"domains/{ZONE_A1}/policies/radio"
COMPONENT = "app"

#: The document that the zone applies to its node while it is partitioned.
DOCUMENT = {"radio": {"channel": 11, "power_dbm": 17}}


async def partition_zone(stage: TourEnvironment) -> None:
    """Partitions zone a1, and shows each side's view of the other."""
    zone, region = stage.client(ZONE_A1), stage.client(REGION_A)
    await _create_policy(zone)
    _, took_s = await stage.until("waiting for the policy to reach the region", lambda: _known(region))
    stage.display.happened(f"created policy radio at {ZONE_A1} and replicated it to {REGION_A}", took_s)

    stage.cut()
    stage.display.happened("disconnected the zone from its region")
    zone_controller = stage.federation.plan(ZONE_A1).controller
    region_controller = stage.federation.plan(REGION_A).controller
    _, region_s = await stage.until(
        f"waiting for {REGION_A} to detect the partition", lambda: _disconnected(region, zone_controller)
    )
    _, zone_s = await stage.until(
        f"waiting for {ZONE_A1} to detect the partition", lambda: _disconnected(zone, region_controller)
    )
    noticed_s = max(region_s, zone_s)
    stage.display.happened("both sides report DISCONNECTED", noticed_s)

    apply = command_pb2.Action()
    apply.apply_config.components[COMPONENT].document.update(DOCUMENT)
    [delivery], command_s = await run_command(stage, zone, REAL_NODE, apply)
    applied = document_of(delivery.output)["components"][COMPONENT]["config_hash"]
    stage.display.happened(f"the disconnected zone ran apply-config on {REAL_NODE}", command_s)
    node = await _declare(zone)
    declared = compute_configuration_hash(node.desired_state.components[COMPONENT].configuration)
    expect(declared == applied, f"the node's configuration hash is {applied}, expected {declared}")
    stage.display.happened("the disconnected zone set the node's desired state, and the node matches it")
    refresh = command_pb2.Action(refresh_inventory=command_pb2.RefreshInventory())
    refreshed, refresh_s = await run_command(stage, zone, ZONE_A1, refresh)
    stage.display.happened(f"the disconnected zone ran refresh-inventory on its {len(refreshed)} nodes", refresh_s)
    await _check_stale(stage)
    lacking = await show_debt(stage)
    expect(
        lacking[REGION_A] > len(refreshed),
        f"expected a larger backlog, but {REGION_A} is missing only {lacking[REGION_A]} events from {ZONE_A1}",
    )


async def write_on_both_sides(stage: TourEnvironment) -> None:
    """Changes the zone's policy at the zone and then at its region. Another zone's write is rejected."""
    zone, region, sister = (stage.client(d) for d in (ZONE_A1, REGION_A, ZONE_A2))
    receipt = await _change(zone, channel=11, version="2-zone")
    stage.display.happened(f"{ZONE_A1}, the master-of-record, set the channel to 11")
    expect(not receipt.unconfirmed, "the master-of-record's own write must not be unconfirmed")
    receipt = await _change(region, channel=36, version="2-region")
    stage.display.happened(f"{REGION_A} used its autonomy to set the channel to 36; the write is marked unconfirmed")
    expect(receipt.unconfirmed, "the region is not master-of-record: its write must be unconfirmed")
    try:
        await _change(sister, channel=99, version="2-sister")
    except ApiError as error:
        stage.display.happened(f"a write from the sibling zone {ZONE_A2} was rejected: {error.reason}")
    else:
        raise StepFailed(f"{ZONE_A2} changed a policy in {ZONE_A1}, but the write should have been rejected")
    rejection = [r for r in await fetch_denials(sister, ZONE_A2) if r.principal == sister.context.principal]
    expect(len(rejection) == 1, f"expected 1 rejection in the audit log of {ZONE_A2}, found {len(rejection)}")
    stage.display.happened(f"the rejection is recorded in the audit log of {ZONE_A2}")
    rows = []
    for where, client in ((ZONE_A1, zone), (REGION_A, region), (GLOBAL, stage.client(GLOBAL))):
        policy = await fetch_policy(client, POLICY)
        mark = "unconfirmed" if policy.unconfirmed else ""
        rows.append((where, channel_of(policy), policy.last_controller, mark))
    stage.display.table(("DOMAIN", "CHANNEL", "WRITTEN BY", ""), rows)
    lacking = await show_debt(stage)
    for domain, events in lacking.items():
        expect(events > 0, f"both sides wrote during the partition, but {domain} is not missing any events")


async def _create_policy(zone: AsyncClient) -> None:
    await zone.call(
        policy_pb2.CreatePolicyRequest(
            domain=ZONE_A1, policy_id="radio", spec=_spec(channel=1, version="1"), request_id=new_request_id("radio")
        )
    )


async def _change(client: AsyncClient, channel: int, version: str) -> receipt_pb2.WriteReceipt:
    reply = await client.call(
        policy_pb2.UpdatePolicyRequest(
            policy=policy_pb2.Policy(name=POLICY, spec=_spec(channel, version)), request_id=new_request_id("radio")
        )
    )
    return reply.receipt


def _spec(channel: int, version: str) -> policy_pb2.PolicySpec:
    spec = policy_pb2.PolicySpec(display_name="Zone radio settings", version=version)
    spec.components[COMPONENT].configuration.update({"radio": {"channel": channel}})
    return spec


def channel_of(policy: policy_pb2.Policy) -> str:
    """The radio channel in a policy."""
    return f"{document_of(policy.spec.components[COMPONENT].configuration)['radio']['channel']:g}"


async def _known(client: AsyncClient) -> CheckResult[policy_pb2.Policy]:
    """The policy. Raises `ApiError` while it is unknown."""
    policy = await fetch_policy(client, POLICY)
    return CheckResult(policy.name, policy)


async def _disconnected(client: AsyncClient, peer: str) -> CheckResult[controller_pb2.Peer]:
    view = (await fetch_peers(client))[peer]
    state = _state(view)
    down = view.state == controller_pb2.PEER_STATE_DISCONNECTED
    return CheckResult(f"link to {peer}: {state}", view if down else None)


async def _declare(zone: AsyncClient) -> node_pb2.Node:
    desired = node_pb2.DesiredState()
    desired.components[COMPONENT].configuration.update(DOCUMENT)
    reply = await zone.call(
        node_pb2.UpdateNodeRequest(
            node=node_pb2.Node(name=f"nodes/{REAL_NODE}", desired_state=desired), request_id=new_request_id("desired")
        )
    )
    return reply.node


async def _check_stale(stage: TourEnvironment) -> None:
    """Checks that the region does not show a desired state that it cannot know."""
    node = await fetch_node(stage.client(REGION_A), REAL_NODE)
    expect(
        not node.HasField("desired_state"),
        f"{REGION_A} shows a desired state for {REAL_NODE} that was set on the other side of the partition",
    )


async def show_debt(stage: TourEnvironment) -> dict[str, int]:
    """Shows each side's view of the link. Returns, for each side, how many events of the zone's domain it lacks.

    A side's sync debt must cover all events that the other lacks. It is higher if the partition has dropped an
    acknowledgement.
    """
    debts, _ = await stage.until("waiting for both sides to report their sync debt", lambda: _debts(stage))
    rows = [
        (d.at, d.peer, _state(d.view), _ago(d.view.last_seen_time), _debt(d.view), str(d.lacking), _ago(d.known))
        for d in debts
    ]
    columns = ("DOMAIN", "PEER", "LINK", "LAST SEEN", "SYNC DEBT", "MISSING EVENTS", "ZONE DATA AS OF")
    stage.display.table(columns, rows)
    return {debt.peer: debt.lacking for debt in debts}


@dataclass(frozen=True, slots=True)
class _Debt:
    """One side's view of the other, and what the other really lacks."""

    at: str
    peer: str
    view: controller_pb2.Peer
    lacking: int
    known: Timestamp


async def _debts(stage: TourEnvironment) -> CheckResult[list[_Debt]]:
    zone, region = stage.client(ZONE_A1), stage.client(REGION_A)
    at_zone, at_region = await count_received(zone, ZONE_A1), await count_received(region, ZONE_A1)
    plans = stage.federation.plan
    debts = []
    for at, client, peer, lacking in (
        (ZONE_A1, zone, REGION_A, _count_missing(at_zone, at_region, "")),
        (REGION_A, region, ZONE_A1, _count_missing(at_region, at_zone, plans(REGION_A).controller)),
    ):
        view = (await fetch_peers(client))[plans(peer).controller]
        debts.append(_Debt(at, peer, view, lacking, await as_of(client, ZONE_A1)))
    agree = all(count_unacknowledged(d.view.lag) >= d.lacking for d in debts)
    seen = "; ".join(
        f"{d.at}: {d.peer} has a sync debt of {_debt(d.view)} and is missing {d.lacking} events" for d in debts
    )
    return CheckResult(seen, debts if agree else None)


def _count_missing(held: dict[tuple[str, int], int], other: dict[tuple[str, int], int], above: str) -> int:
    """Number of events in `held` that `other` lacks.

    The audit events of `above` do not count: they are only sent upstream.
    """
    return sum(
        max(0, number - other.get(stream, 0))
        for stream, number in held.items()
        if not (stream[0] == above and stream[1] == stream_pb2.LANE_AUDIT)
    )


def _state(peer: controller_pb2.Peer) -> str:
    return controller_pb2.PeerState.Name(peer.state).removeprefix("PEER_STATE_")


def _debt(peer: controller_pb2.Peer) -> str:
    if not peer.HasField("lag"):
        return "unknown"
    return f"{count_unacknowledged(peer.lag)} events, {peer.lag.behind.ToMilliseconds() / 1000:.1f} s"


def _ago(time: Timestamp) -> str:
    return f"{(datetime.now(UTC) - time.ToDatetime(UTC)).total_seconds():.1f} s ago"
