"""Step: the leader of region a is killed while clients write; the second replica takes over."""

from __future__ import annotations

import asyncio
import time
from collections import Counter
from dataclasses import dataclass, field

from souverix.client import AsyncClient
from souverix.v1 import controller_pb2, policy_pb2
from tools.lab.display import duration
from tools.tour.questions import document_of, fetch_audit_records, fetch_peers, fetch_policy, fetch_status
from tools.tour.roles import DOMAIN_ADMIN, grant_role
from tools.tour.stage import GLOBAL, REGION_A, WAIT_S, CheckResult, TourEnvironment, expect, new_request_id

#: Number of clients that write at the same time, each its own policy.
WRITERS = 4

#: Acknowledged writes of each client before the leader is killed, and after the failover.
WRITES_BEFORE = 25
WRITES_AFTER = 25

#: Seconds between two writes of a client, so that writes are continuous but the log stays readable.
WRITE_PACE_S = 0.01

#: No node has this tag, so these policies apply to nothing.
TAG = "nobody"


@dataclass(slots=True)
class Writer:
    """A client that increments a counter in a policy.

    Each write needs the etag of the previous one, so that a lost or repeated write would stop the client.
    """

    client: AsyncClient
    policy: str
    acknowledged: list[str] = field(default_factory=list)
    stopping: bool = False
    last_acknowledged_s: float = 0.0
    #: Longest time between two acknowledgements, in seconds.
    longest_gap_s: float = 0.0

    @property
    def name(self) -> str:
        """Resource name of the policy."""
        return f"domains/{REGION_A}/policies/{self.policy}"

    async def run(self) -> None:
        """Writes until `stopping` is set. Raises `ApiError` if a write is rejected."""
        created = await self.client.call(
            policy_pb2.CreatePolicyRequest(
                domain=REGION_A, policy_id=self.policy, spec=_counter_spec(0), request_id=new_request_id(self.policy)
            )
        )
        etag = created.policy.etag
        while not self.stopping:
            request_id = new_request_id(self.policy)
            reply = await self.client.call(
                policy_pb2.UpdatePolicyRequest(
                    policy=policy_pb2.Policy(name=self.name, spec=_counter_spec(len(self.acknowledged) + 1), etag=etag),
                    request_id=request_id,
                )
            )
            etag = reply.policy.etag
            self._acknowledge(request_id)
            await asyncio.sleep(WRITE_PACE_S)

    def _acknowledge(self, request_id: str) -> None:
        now_s = time.monotonic()
        if self.last_acknowledged_s:
            self.longest_gap_s = max(self.longest_gap_s, now_s - self.last_acknowledged_s)
        self.last_acknowledged_s = now_s
        self.acknowledged.append(request_id)


async def kill_the_leader(stage: TourEnvironment) -> str:
    """Kills the leader while clients write, and checks afterwards that every acknowledged write exists."""
    names = [f"counter-{number}" for number in range(1, WRITERS + 1)]
    writers = [Writer(stage.client(REGION_A, f"user:writer-{number}"), name) for number, name in enumerate(names, 1)]
    people = [writer.client.context.principal for writer in writers]
    await grant_role(stage.client(REGION_A), REGION_A, DOMAIN_ADMIN, people, "clients for the failover step")
    notes = len(stage.notes)
    tasks = [asyncio.create_task(writer.run(), name=writer.policy) for writer in writers]
    try:
        killed, took_over_s = await _kill_under_writes(stage, writers, tasks)
    finally:
        for writer in writers:
            writer.stopping = True
        ends = await asyncio.wait_for(asyncio.gather(*tasks, return_exceptions=True), WAIT_S)
    for end in ends:
        if isinstance(end, BaseException):
            raise end
    total = sum(len(writer.acknowledged) for writer in writers)
    await _check_nothing_lost(stage, writers)
    stage.display.happened(
        f"all {total} acknowledged writes were applied exactly once, with {len(stage.notes) - notes} RPC retries"
    )
    # Restarted only now, because a lagging standby could have served the check without the latest writes.
    stage.federation.start_controller(REGION_A, killed)
    stage.remember_processes()
    await _wait_for_standby(stage)
    await _remove(stage, names)
    return f"failed over in {duration(took_over_s)}; {total} writes, none lost or duplicated"


async def _kill_under_writes(
    stage: TourEnvironment, writers: list[Writer], tasks: list[asyncio.Task[None]]
) -> tuple[int, float]:
    """Kills the leader and waits for the failover.

    Returns the number of the killed replica, and the longest time that a client waited, in seconds.
    """
    await stage.until("waiting for writes", lambda: _acknowledged(writers, tasks, WRITES_BEFORE))
    leader = (await stage.until("waiting for the leader of region-a", lambda: _leader(stage)))[0]
    stage.display.happened(f"{WRITERS} clients are writing to the leader, replica r{leader}")
    federation = stage.federation
    process = federation.processes.pop(f"{REGION_A}/r{leader}")
    killed_s = time.monotonic()
    process.kill()
    stage.display.happened(f"killed the leader during the writes (kill -9 {process.pid})")
    successor = 3 - leader
    await stage.until("waiting for the standby to take over", lambda: _is_leader(stage, successor))
    seen = [len(writer.acknowledged) for writer in writers]
    wanted = max(seen) + WRITES_AFTER
    await stage.until("waiting for writes", lambda: _acknowledged(writers, tasks, wanted))
    gap_s = max(writer.longest_gap_s for writer in writers)
    stage.display.happened(
        f"r{successor} is the new leader; no client waited longer than {duration(gap_s)} for a response",
        time.monotonic() - killed_s,
    )
    return leader, gap_s


async def _acknowledged(writers: list[Writer], tasks: list[asyncio.Task[None]], wanted: int) -> CheckResult[bool]:
    for task in tasks:
        if task.done():
            task.result()
    least = min(len(writer.acknowledged) for writer in writers)
    total = sum(len(writer.acknowledged) for writer in writers)
    return CheckResult(f"{total} writes acknowledged", True if least >= wanted else None)


async def _leader(stage: TourEnvironment) -> CheckResult[int]:
    for number in (1, 2):
        if (await fetch_status(stage.replica(REGION_A, number))).leader:
            return CheckResult(f"r{number}", number)
    return CheckResult("no replica is leader")


async def _is_leader(stage: TourEnvironment, number: int) -> CheckResult[bool]:
    status = await fetch_status(stage.replica(REGION_A, number))
    return CheckResult(f"r{number} is waiting for the old leader's lease to expire", status.leader or None)


async def _check_nothing_lost(stage: TourEnvironment, writers: list[Writer]) -> None:
    """Compares the acknowledged writes with the values and the audit log of the region, and then with global."""
    for writer in writers:
        count = len(writer.acknowledged)
        policy = await fetch_policy(stage.client(REGION_A), writer.name)
        value = int(document_of(policy.spec.components["counter"].configuration)["count"])
        expect(value == count, f"the counter in {writer.name} is {value}, but {count} writes were acknowledged")
        records = await fetch_audit_records(stage.client(REGION_A), REGION_A, writer.name)
        request_counts = Counter(record.request_id for record in records)
        lost = [request for request in writer.acknowledged if not request_counts[request]]
        twice = [request for request in writer.acknowledged if request_counts[request] > 1]
        expect(not lost, f"{writer.name}: {len(lost)} acknowledged writes are lost: {lost[:3]}")
        expect(not twice, f"{writer.name}: {len(twice)} writes were applied twice: {twice[:3]}")

    async def at_global() -> CheckResult[bool]:
        level = 0
        for writer in writers:
            policy = await fetch_policy(stage.client(GLOBAL), writer.name)
            level += policy.spec.components["counter"].configuration["count"] == len(writer.acknowledged)
        return CheckResult(f"{level}/{WRITERS} counters are up to date at {GLOBAL}", True if level == WRITERS else None)

    _, took_s = await stage.until(f"waiting for the writes to reach {GLOBAL}", at_global)
    stage.display.happened(f"all writes were replicated to {GLOBAL}", took_s)


async def _wait_for_standby(stage: TourEnvironment) -> None:
    """Waits until the killed replica is a standby again, and every child of the region is linked to the new leader."""

    async def standing() -> CheckResult[bool]:
        statuses = [await fetch_status(stage.replica(REGION_A, number)) for number in (1, 2)]
        links = (await fetch_peers(stage.client(REGION_A))).values()
        live = sum(peer.state == controller_pb2.PEER_STATE_LIVE for peer in links)
        leaders = sum(status.leader for status in statuses)
        done = leaders == 1 and live == len(links)
        return CheckResult(f"{live}/{len(links)} links of {REGION_A} live", done or None)

    _, took_s = await stage.until("waiting for the region to recover", standing)
    stage.display.happened("the killed replica rejoined as a standby, and all peers have reconnected", took_s)


async def _remove(stage: TourEnvironment, names: list[str]) -> None:
    """Deletes the counters, so that they do not distract anybody who tries the federation afterwards."""
    client = stage.client(REGION_A)
    for name in names:
        await client.call(
            policy_pb2.DeletePolicyRequest(
                name=f"domains/{REGION_A}/policies/{name}", request_id=new_request_id("remove")
            )
        )


def _counter_spec(number: int) -> policy_pb2.PolicySpec:
    spec = policy_pb2.PolicySpec(display_name="A counter", tags=[TAG])
    spec.components["counter"].configuration["count"] = number
    return spec
