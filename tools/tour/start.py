"""Step: all processes start, all links are in sync, and every node is known at global."""

from __future__ import annotations

import asyncio

from souverix.v1 import authority_pb2, controller_pb2
from tools.tour.browsing import open_console
from tools.tour.questions import fetch_domains, fetch_peers, fetch_status
from tools.tour.roles import grant_domain_admin
from tools.tour.stage import (
    GLOBAL,
    ISLAND,
    LINKED,
    NODES,
    REAL_NODE,
    SIMULATED,
    TREE,
    ZONE_A1,
    CheckResult,
    TourEnvironment,
    administrator,
)


async def start(stage: TourEnvironment) -> str:
    """Starts the processes and waits until every node is known at global."""
    federation = stage.federation
    starting = asyncio.create_task(asyncio.to_thread(federation.start_all))
    try:
        await asyncio.shield(starting)
    finally:
        # A thread cannot be cancelled. After Ctrl-C, it must not start processes once the others were stopped.
        await asyncio.wait([starting])
    stage.remember_processes()
    replicas = sum(plan.replicas for plan in TREE)
    etcds = sum(plan.log == "etcd" for plan in TREE)
    stage.display.say(f"started {etcds} etcd instances and {replicas} controller replicas")
    _, took_s = await stage.until("waiting for leader election", lambda: _leaders(stage))
    stage.display.happened(f"all {len(TREE)} controllers elected a leader", took_s)
    _, took_s = await stage.until("waiting for the controllers to sync", lambda: _links_in_sync(stage))
    stage.display.happened(f"all connected domains are in sync; {ISLAND} is air-gapped", took_s)
    for plan in LINKED:
        await grant_domain_admin(stage, plan.domain)
    stage.display.happened(f"{administrator(GLOBAL)} granted domain-admin to each connected domain's administrator")
    await open_console(stage)

    federation.start_agent(ZONE_A1, REAL_NODE)
    for seed, (zone, count) in enumerate(SIMULATED.items()):
        federation.start_simulated_agents(zone, count, seed)
    stage.remember_processes()
    stage.display.say(f"started this host's agent in {ZONE_A1}, and {NODES - 1} simulated agents")
    _, took_s = await stage.until("waiting for the nodes to appear at global", lambda: _visible(stage))
    stage.display.happened(f"{NODES} of {NODES} nodes visible at global", took_s)
    await _show_tree(stage)
    return f"{len(LINKED)} links in sync, {NODES} nodes visible at global"


async def _leaders(stage: TourEnvironment) -> CheckResult[bool]:
    leader_count = 0
    for plan in TREE:
        # Roles are granted later. Until then, only the administrators in the controllers' configuration may call.
        of = ISLAND if plan.air_gapped else GLOBAL
        answers = await asyncio.gather(
            *(fetch_status(stage.replica(plan.domain, n + 1, of=of)) for n in range(plan.replicas)),
            return_exceptions=True,
        )
        statuses = [a for a in answers if isinstance(a, controller_pb2.GetStatusResponse)]
        complete = len(statuses) == plan.replicas
        leader_count += complete and any(status.leader for status in statuses)
    done = True if leader_count == len(TREE) else None
    return CheckResult(f"leaders elected {leader_count}/{len(TREE)}", done, leader_count / len(TREE))


async def _links_in_sync(stage: TourEnvironment) -> CheckResult[bool]:
    known = {domain.id for domain in await fetch_domains(stage.client(GLOBAL))}
    waiting = []
    for plan in LINKED:
        peer = (await fetch_peers(stage.client(plan.parent, of=GLOBAL))).get(plan.controller)
        if peer is None or plan.domain not in known or peer.state != controller_pb2.PEER_STATE_LIVE:
            waiting.append(plan.domain)
    links = len(LINKED)
    seen = f"links in sync {links - len(waiting)}/{links}"
    if waiting:
        seen += f", waiting for {', '.join(waiting)}"
    return CheckResult(seen, None if waiting else True, 1 - len(waiting) / links)


async def _visible(stage: TourEnvironment) -> CheckResult[bool]:
    counts = {d.id: d.summary.node_count for d in await fetch_domains(stage.client(GLOBAL))}
    total = sum(counts.values())
    parts = ", ".join(f"{zone} {counts.get(zone, 0)}" for zone in SIMULATED)
    seen = f"nodes visible at global {total}/{NODES} ({parts})"
    return CheckResult(seen, True if total == NODES else None, total / NODES)


async def _show_tree(stage: TourEnvironment) -> None:
    rows = []
    depth: dict[str, int] = {}
    for domain in await fetch_domains(stage.client(GLOBAL)):
        record = domain.authority.record
        depth[domain.id] = depth.get(domain.parent, -1) + 1
        level = authority_pb2.AuthorityLevel.Name(record.level)
        mode = authority_pb2.SyncMode.Name(record.sync.mode)
        rows.append(
            (
                "  " * depth[domain.id] + domain.id,
                level.removeprefix("AUTHORITY_LEVEL_").lower(),
                record.master_of_record,
                mode.removeprefix("SYNC_MODE_").lower() if domain.parent else "-",
                str(domain.summary.node_count),
            )
        )
    stage.display.table(("DOMAIN", "LEVEL", "MASTER-OF-RECORD", "SYNC", "NODES"), rows)
