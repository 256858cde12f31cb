"""Step: a zone that syncs only from time to time is asked to sync."""

from __future__ import annotations

import time

from souverix.client import Refused
from souverix.v1 import controller_pb2, policy_pb2
from tools.lab.display import duration
from tools.tour.questions import peers_of, policy_at
from tools.tour.stage import (
    GLOBAL,
    WAIT_S,
    ZONE_B1,
    Seen,
    Stage,
    StepFailed,
    expect,
    new_request_id,
)

#: Extra seconds for the client, so that the controller's time limit ends first and it reports how far it got.
CALL_MARGIN_S = 5.0


async def sync_now(stage: Stage, zone: str) -> float:
    """Makes a zone sync with its parent. Returns the seconds until both are in sync. Raises `StepFailed`, `Refused`."""
    request = controller_pb2.SyncNowRequest()
    request.timeout.FromSeconds(int(WAIT_S))
    began_s = time.monotonic()
    level = False
    async for step in stage.client(zone).stream(request, WAIT_S + CALL_MARGIN_S):
        level = step.in_sync
    took_s = time.monotonic() - began_s
    expect(level, f"{zone} is not level with its parent after {duration(took_s)}")
    return took_s


async def sync_ahead_of_schedule(stage: Stage) -> str:
    """A write at zone b1 is unknown at global until the zone is asked to sync."""
    zone, above = stage.client(ZONE_B1), stage.client(GLOBAL)
    name = f"domains/{ZONE_B1}/policies/night-shift"
    await zone.call(
        policy_pb2.CreatePolicyRequest(
            domain=ZONE_B1,
            policy_id="night-shift",
            spec=policy_pb2.PolicySpec(
                display_name="Update at night", target_version="2.4.1", version="1"
            ),
            request_id=new_request_id("night-shift"),
        )
    )
    stage.display.happened(f"{ZONE_B1} wrote its policy night-shift, link closed")
    peers = await peers_of(zone)
    state = peers[stage.federation.plan("region-b").controller].state
    expect(
        state == controller_pb2.PEER_STATE_SCHEDULED,
        f"{ZONE_B1} syncs periodically and is on time; its link should wait for the next sync",
    )
    try:
        await policy_at(above, name)
    except Refused as error:
        stage.display.happened(f"global does not know it yet: {error.code.name}")
    else:
        raise StepFailed(f"{name} is known at global though {ZONE_B1} has not synced")
    with stage.display.waiting(f"{ZONE_B1} syncs"):
        took_s = await sync_now(stage, ZONE_B1)
    stage.display.happened("sync-now: both sides level, link closed again", took_s)

    async def known() -> Seen[bool]:
        policy = await policy_at(above, name)
        return Seen(f"{name} at global", policy.spec.target_version == "2.4.1" or None)

    _, up_s = await stage.until(f"{name} at global", known)
    stage.display.happened(f"global knows the policy, written by {zone.context.principal}", up_s)
    return f"level {duration(took_s)} after sync-now"
