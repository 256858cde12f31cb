"""Benchmark: streams are ended by revocations; then all authorities and the root are replaced while clients write.

Global, region and zone use mutual TLS and roles. The zone has two nodes, one of them behind a relay. At each level,
an operator creates policies at a constant rate.

The authority of each level is replaced, and then the root. Controllers, nodes, relay and operators follow.
The benchmark fails if a write is refused, or does not arrive at the root. The
baseline is the same load without a rotation.

The time until a stream ends is measured for revocations at the stream's own controller, above it, and below it.
"""

from __future__ import annotations

import asyncio
import statistics
import tempfile
import time
from collections.abc import Callable
from contextlib import AsyncExitStack
from functools import partial
from pathlib import Path
from typing import Any

import grpc

from souverix.trust.files import TrustFiles
from souverix.v1 import (
    access_pb2,
    connectivity_pb2,
    domain_pb2,
    node_pb2,
    options_pb2,
    policy_pb2,
    revocation_pb2,
)
from tools.benchmarks.constant_load import Load
from tools.benchmarks.report import percentile, report, rounded, say
from tools.lab.channels import open_channel
from tools.lab.federation import LocalFederation
from tools.lab.layout import DomainPlan
from tools.lab.rotation import FINISH, SWITCH, Operator
from tools.lab.stubs import Stub
from tools.lab.waiting import until

#: Number of runs. Each takes about half a minute, and so does its baseline: agents check their files every five
#: seconds. A person gets six certificates in a row, and needs one in each run.
RUNS = 3

#: Revocations of each kind: at the stream's controller, above it, and below it.
REVOCATIONS = 100

#: Maximum time in seconds until a new certificate is used, a write is at the root, or a stream has ended.
TIMEOUT_S = 60.0

ROOT, REGION, ZONE = "global", "region-a", "edge-zone-a1"
LEVELS = (ROOT, REGION, ZONE)
RELAY, NODES = "relay-1", ("edge-7", "edge-8")
OPERATOR = "operator"

TREE = [
    DomainPlan(ROOT),
    DomainPlan(REGION, parent=ROOT, kind="region", level="regional"),
    DomainPlan(ZONE, parent=REGION),
]


def run() -> dict[str, Any]:
    """Returns the 99th percentile of write latency during the replacement, in milliseconds. The report also has the
    revocations.
    """
    with tempfile.TemporaryDirectory(prefix="souverix-rotation-") as path:
        federation = LocalFederation(
            Path(path) / "federation",
            TREE,
            secured=True,
            admins=[f"user:{OPERATOR}"],
            enrolling=LEVELS,
        )
        with federation:
            federation.start_all()
            federation.start_relay(ZONE, RELAY)
            federation.start_agent(ZONE, NODES[0])
            federation.start_agent(ZONE, NODES[1], server=federation.relay_address(RELAY))
            return asyncio.run(_measure(federation))


async def _measure(federation: LocalFederation) -> dict[str, Any]:
    await until(lambda: _are_live(federation), "the nodes live")
    # First, because the authorities that issue these users' certificates are withdrawn afterwards.
    ended_ms = await _revocations(federation)
    operators = [Operator(federation, domain, OPERATOR) for domain in LEVELS]
    busy, idle, took_s, writes = [], [], [], 0
    for number in range(RUNS):
        rotating = await _one_run(federation, f"rotated-{number}", partial(_rotate, operators))
        took_s.append(rotating.lasted_s)

        async def pause(_: LocalFederation, __: Load, lasts_s: float = rotating.lasted_s) -> None:
            await asyncio.sleep(lasts_s)

        resting = await _one_run(federation, f"at-rest-{number}", pause)
        busy.append(percentile(rotating.latencies_ms, 99))
        idle.append(percentile(resting.latencies_ms, 99))
        writes += len(rotating.latencies_ms)
        say(
            f"rotation: {len(rotating.latencies_ms)} writes, p99 {busy[-1]:.1f} ms, at rest {idle[-1]:.1f} ms; "
            f"{took_s[-1]:.1f} s until all certificates were in use"
        )
    await until(lambda: _are_live(federation), "the nodes live after all")
    return report(
        "rotation",
        "ms",
        busy,
        {"the same load, no certificate replaced": idle},
        writes=writes,
        refused=0,
        lost=0,
        rotation_s=rounded(statistics.median(took_s)),
        revocations=REVOCATIONS,
        **{
            f"revocation_{where}_{p}_ms": rounded(percentile(each, int(p[1:])))
            for where, each in ended_ms.items()
            for p in ("p50", "p99")
        },
    )


# Rotation.


async def _one_run(
    federation: LocalFederation, name: str, meanwhile: Callable[[LocalFederation, Load], Any]
) -> Load:
    """Runs the load while something is done. Raises `RuntimeError` if a write was refused or did not arrive."""
    load = Load(federation, LEVELS, OPERATOR, name)
    async with load.running():
        await meanwhile(federation, load)
    if load.refusals:
        raise RuntimeError(f"{len(load.refusals)} writes were refused: {load.refusals[0]}")
    await until(lambda: _have_arrived(federation, load), f"every write of {name} at the root")
    return load


async def _rotate(operators: list[Operator], _: LocalFederation, load: Load) -> None:
    """Replaces all authorities from the lowest up, and then the root. The first operator is that of the root."""
    loop, top = asyncio.get_running_loop(), operators[0]

    def follow() -> None:
        before = [TrustFiles.in_directory(each.directory).read() for each in operators]
        for operator in operators:
            operator.follow()
        if before != [TrustFiles.in_directory(each.directory).read() for each in operators]:
            asyncio.run_coroutine_threadsafe(load.renew(), loop).result()

    starts: list[tuple[str, Callable[[], None]]] = [
        *((each, partial(top.start, each)) for each in reversed(LEVELS)),
        (ROOT, top.start_root),
    ]
    for domain, start in starts:
        await asyncio.to_thread(start)
        for step in (SWITCH, FINISH):
            await asyncio.to_thread(top.advance, domain, step, follow)


async def _have_arrived(federation: LocalFederation, load: Load) -> bool:
    async with _channel(federation, ROOT) as channel:
        stub = Stub(channel)
        for domain, ids in load.written.items():
            found: set[str] = set()
            request = policy_pb2.ListPoliciesRequest(domain=domain, page_size=1000)
            while True:
                page = await stub.ListPolicies(request)
                found |= {policy.id for policy in page.policies}
                request.page_token = page.next_page_token
                if not page.next_page_token:
                    break
            if not ids <= found:
                return False
    return True


async def _are_live(federation: LocalFederation) -> bool:
    async with _channel(federation, ZONE) as channel:
        stub = Stub(channel)
        for node in NODES:
            try:
                request = node_pb2.GetNodeRequest(name=f"nodes/{node}")
                twin = (await stub.GetNode(request)).node
            except grpc.aio.AioRpcError as error:
                if error.code() is grpc.StatusCode.NOT_FOUND:
                    return False
                raise
            if twin.connectivity.link.mode != connectivity_pb2.CONNECTIVITY_MODE_LIVE:
                return False
    return True


# Revocation.


async def _revocations(federation: LocalFederation) -> dict[str, list[float]]:
    """Returns the milliseconds until streams end, by the place of the revocation."""
    ways = {"told_there": (ZONE, ZONE), "told_above": (ZONE, REGION), "told_below": (REGION, ZONE)}
    found: dict[str, list[float]] = {}
    for where, (stands_at, told_at) in ways.items():
        users = [f"{where.replace('_', '-')}-{number}" for number in range(REVOCATIONS)]
        await _give_roles(federation, where, users)
        found[where] = await _end_streams(federation, users, stands_at, told_at)
        say(
            f"rotation: {where}: streams end after {percentile(found[where], 50):.1f} ms, "
            f"p99 {percentile(found[where], 99):.1f} ms"
        )
    return found


async def _give_roles(federation: LocalFederation, binding: str, users: list[str]) -> None:
    spec = access_pb2.RoleBindingSpec(
        role=options_pb2.ROLE_VIEWER, members=[f"user:{user}" for user in users]
    )
    request = access_pb2.CreateRoleBindingRequest(
        domain=ZONE, binding_id=binding.replace("_", "-"), spec=spec, durable_at=REGION
    )
    async with _channel(federation, ZONE) as channel:
        await Stub(channel).CreateRoleBinding(request)


async def _end_streams(
    federation: LocalFederation, users: list[str], stands_at: str, told_at: str
) -> list[float]:
    """All users have a watch at one controller. Each is revoked at another one, and its watch must end."""
    watch = domain_pb2.WatchDomainsRequest(domain=ZONE)
    ended_ms = []
    async with AsyncExitStack() as stack:
        streams = {}
        for user in users:
            tls = await asyncio.to_thread(federation.certificates.client_tls, stands_at, user, ZONE)
            channel = await stack.enter_async_context(
                open_channel(federation.address(stands_at), _OWN_CONNECTION, tls)
            )
            stream = Stub(channel).WatchDomains(watch)
            await stream.read()
            streams[user] = asyncio.create_task(_end_of(stream))
        teller = await stack.enter_async_context(_channel(federation, told_at))
        for user, ending in streams.items():
            request = revocation_pb2.RevokeCertificateRequest(domain=ZONE, reason="lost")
            request.identity.principal = f"user:{user}"
            began_s = time.perf_counter()
            await Stub(teller).RevokeCertificate(request)
            async with asyncio.timeout(TIMEOUT_S):
                ended_ms.append((await ending - began_s) * 1000)
    return ended_ms


async def _end_of(stream: Any) -> float:
    """Returns when a watch ended because of a revoked certificate. Raises `RuntimeError` if it ends for another
    reason.
    """
    try:
        while await stream.read() is not grpc.aio.EOF:
            pass
    except grpc.aio.AioRpcError as error:
        if error.code() is grpc.StatusCode.UNAUTHENTICATED and "revoked" in str(error.details()):
            return time.perf_counter()
        raise
    raise RuntimeError("a watch ended by itself")


#: A different option for each channel, because gRPC shares connections with equal settings.
_OWN_CONNECTION = [("grpc.use_local_subchannel_pool", 1)]


def _channel(federation: LocalFederation, domain: str) -> grpc.aio.Channel:
    """Returns a channel for the operator of a domain, with its newest certificate."""
    tls = federation.certificates.client_tls(domain, OPERATOR)
    return open_channel(federation.address(domain), _OWN_CONNECTION, tls)
