"""Step: the region takes over the authority of zone a2, in a planned transfer."""

from __future__ import annotations

from souverix.v1 import authority_pb2, domain_pb2, policy_pb2
from tools.lab.display import duration
from tools.tour.questions import domain_at, policy_at
from tools.tour.stage import REGION_A, ZONE_A2, Seen, Stage, expect, new_request_id


async def hand_over(stage: Stage) -> str:
    """Transfers the authority. Then a write at the zone is forwarded to the region."""
    region, zone = stage.client(REGION_A), stage.client(ZONE_A2)
    heir = stage.federation.plan(REGION_A).controller
    before = (await domain_at(zone, ZONE_A2)).authority
    await region.call(
        domain_pb2.TransferAuthorityRequest(
            domain=ZONE_A2,
            to_controller=heir,
            reason="the zone is to be rebuilt",
            etag=before.etag,
            request_id=new_request_id("transfer"),
        )
    )

    async def settled() -> Seen[authority_pb2.AuthorityRecord]:
        record = (await domain_at(zone, ZONE_A2)).authority.record
        done = record.master_of_record == heir and not record.next_master
        seen = f"master-of-record {record.master_of_record}"
        if record.next_master:
            seen += f", to be followed by {record.next_master}"
        return Seen(seen, record if done else None)

    record, took_s = await stage.until("the transfer as known at the zone", settled)
    old, new = before.record.term, record.term
    expect(new == old + 1, f"the term went from {old} to {new}, not up by one")
    stage.display.happened(
        f"{before.record.master_of_record} released, {heir} is master-of-record, term {new}",
        took_s,
    )
    name = f"domains/{ZONE_A2}/policies/rebuild"
    reply = await zone.call(
        policy_pb2.CreatePolicyRequest(
            domain=ZONE_A2,
            policy_id="rebuild",
            spec=policy_pb2.PolicySpec(display_name="To be rebuilt", version="1"),
            request_id=new_request_id("rebuild"),
        )
    )
    expect(
        reply.receipt.controller == heir and not reply.receipt.unconfirmed,
        f"the zone's write was made by {reply.receipt.controller}, not forwarded to {heir}",
    )

    async def back() -> Seen[policy_pb2.Policy]:
        policy = await policy_at(zone, name)
        return Seen(policy.name, policy)

    _, back_s = await stage.until("the forwarded write at the zone", back)
    stage.display.happened(
        f"a write at {ZONE_A2} was forwarded to {heir}, and its event is back", back_s
    )
    return f"released and claimed in {duration(took_s)}"
