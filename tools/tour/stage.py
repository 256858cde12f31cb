"""The tour's environment: processes, link proxies, clients for every controller, and polling.

All processes that it starts are stopped at the end.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import re
import uuid
from collections.abc import AsyncIterator, Awaitable, Callable
from dataclasses import dataclass, field
from pathlib import Path
from typing import Generic, TypeVar

from souverix.client import ApiError, AsyncClient, Context
from souverix.trust.identity import Kind
from tools.lab.display import Display
from tools.lab.federation import LocalFederation
from tools.lab.layout import DomainPlan, Setup
from tools.lab.tcp_proxy import TcpProxy

T = TypeVar("T")

#: The node that is this host. Its agent reports the real inventory of this machine.
REAL_NODE = "this-host"


#: A second node on this host, behind the air gap.
ISLAND_NODE = "well-pump"

GLOBAL = "global"
REGION_A = "region-a"
REGION_B = "region-b"
ZONE_A1 = "edge-zone-a1"
ZONE_A2 = "edge-zone-a2"
ISLAND = "island-b9"

#: Parents before children. The island syncs by files only.
TREE = (
    DomainPlan(GLOBAL),
    DomainPlan(REGION_A, parent=GLOBAL, kind="region", level="regional", replicas=2),
    DomainPlan(REGION_B, parent=GLOBAL, kind="region", level="regional"),
    DomainPlan(ZONE_A1, parent=REGION_A),
    DomainPlan(ZONE_A2, parent=REGION_A),
    DomainPlan(
        ISLAND,
        parent=REGION_B,
        kind="air-gap-island",
        level="autonomous",
        sync_mode="manual",
        log="sqlite",
        air_gapped=True,
    ),
)

#: Domains that have a link to their parent.
LINKED = tuple(plan for plan in TREE if plan.parent and not plan.air_gapped)

#: Number of simulated agents in each zone.
SIMULATED = {ZONE_A1: 5, ZONE_A2: 5}

#: Number of all nodes: the simulated ones and this host.
NODES = sum(SIMULATED.values()) + 1

#: Region a's leader lease. It is shorter than the lab's default, because the tour waits for a failover there.
LEASE_TTL_S = 10.0


#: The retry deadline for calls, which exceeds the failover time on a slow machine.
CALL_TIMEOUT_S = 45.0

#: The timeout for every wait, which allows for very slow machines.
WAIT_S = 60.0

#: The polling interval.
POLL_S = 0.1


#: A log line about a problem. Logs of etcd are skipped, because they have warnings about slow disks.
TROUBLE = re.compile(r'"level": "(warning|error)"|\bError\b|Traceback')

#: The maximum number of lines shown per log when a step fails, and their maximum length.
MAX_TROUBLES = 3
MAX_TROUBLE_CHARS = 400


class StepFailed(Exception):
    """A step did not go as expected. The message says what was expected and what was seen."""


@dataclass(frozen=True, slots=True)
class CheckResult(Generic[T]):
    """The result of a check. `value` is set once the expected state is reached."""

    text: str
    value: T | None = None
    share: float | None = None


def expect(condition: bool, message: str) -> None:
    """Raises `StepFailed` unless the condition holds."""
    if not condition:
        raise StepFailed(message)


def administrator(domain: str) -> str:
    """Returns a domain's administrator. Every controller configures global's as a fleet administrator."""
    return f"user:{domain}-admin"


def new_request_id(what: str) -> str:
    """An idempotency key that contains its purpose."""
    return f"demo-{what}-{uuid.uuid4().hex[:12]}"


@dataclass(slots=True)
class TourEnvironment:
    """Everything that a step needs."""

    display: Display
    federation: LocalFederation
    #: The links of zone a1 to the replicas of region a, each through a proxy that can cut it.
    links: list[TcpProxy]
    #: The clients, which steps share.
    clients: dict[Context, AsyncClient] = field(default_factory=dict)
    #: Client notices, such as a switch to another replica.
    notes: list[str] = field(default_factory=list)
    #: Ids of the processes started so far.
    pids: set[int] = field(default_factory=set)

    def client(self, domain: str, principal: str = "", *, of: str = "") -> AsyncClient:
        """A client for a domain's controller.

        By default the user is the administrator of the domain, or of domain `of`.
        """
        addresses = self.federation.addresses(domain)
        return self._client(domain, addresses, principal, of or domain, CALL_TIMEOUT_S)

    def replica(self, domain: str, number: int, *, of: str = "") -> AsyncClient:
        """A client for a single replica, without retries.

        The user is the administrator of the domain, or of domain `of`.
        """
        return self._client(domain, [self.federation.address(domain, number)], "", of or domain, 0)

    def _client(self, domain: str, addresses: list[str], principal: str, of: str, retry_for_s: float) -> AsyncClient:
        principal = principal or administrator(of)
        certificates = self.federation.certificates
        context = Context(
            server=",".join(addresses),
            principal=principal,
            tls=str(certificates.leaf(of, Kind.USER, principal.removeprefix("user:"))),
            server_name=certificates.server_name(domain),
            retry_for_s=retry_for_s,
        )
        if context not in self.clients:
            self.clients[context] = AsyncClient(context, self.notes.append)
        return self.clients[context]

    async def close_clients(self) -> None:
        """Closes the connections of all clients."""
        for client in self.clients.values():
            await client.close()

    def cut(self) -> None:
        """Partitions zone a1."""
        for link in self.links:
            link.cut()

    def heal(self) -> None:
        """Restores the links of zone a1."""
        for link in self.links:
            link.heal()

    async def until(
        self, what: str, look: Callable[[], Awaitable[CheckResult[T]]], timeout_s: float = WAIT_S
    ) -> tuple[T, float]:
        """Calls `look` until it returns a value.

        Returns the value and the seconds that it took. Raises `StepFailed`.
        """
        with self.display.waiting(what) as line:
            while True:
                try:
                    seen = await look()
                except ApiError as error:
                    seen = CheckResult(f"{what}: {error.code.name}: {error.message}")
                if seen.value is not None:
                    return seen.value, line.elapsed_s
                line.show(seen.text, seen.share)
                self._check_processes()
                if line.elapsed_s > timeout_s:
                    raise StepFailed(f"timed out after {timeout_s:g} s {what}; last status: {seen.text}")
                await asyncio.sleep(POLL_S)

    def remember_processes(self) -> None:
        """Records the running processes, to check at the end that none is left."""
        self.pids.update(running.pid for running in self.federation.processes.values())

    def leftover_pids(self) -> list[int]:
        """Ids of our processes that still run."""
        return [pid for pid in sorted(self.pids) if _runs(pid)]

    def recent_log_errors(self) -> list[str]:
        """The last warnings and errors in the logs of controllers and agents, to explain a failure."""
        errors = []
        for path in sorted(self.federation.directory.glob("*.log")):
            if path.name.endswith("-etcd.log"):
                continue
            lines = path.read_text(errors="replace").splitlines()
            grave = [line for line in lines if TROUBLE.search(line)]
            errors += [f"{path.name}: {_elide_middle(line)}" for line in grave[-MAX_TROUBLES:]]
        return errors

    def _check_processes(self) -> None:
        for running in self.federation.processes.values():
            code = running.process.poll()
            if code is not None:
                lines = running.log_path.read_text(errors="replace").splitlines()[-8:]
                raise StepFailed("\n".join([f"{running.name} exited unexpectedly (exit code {code})", *lines]))


@contextlib.asynccontextmanager
async def create_environment(directory: Path, display: Display) -> AsyncIterator[TourEnvironment]:
    """Creates all files; starts no process. Everything is stopped when the block ends."""
    federation = LocalFederation(
        directory,
        TREE,
        setup=Setup.OFFLINE_CA,
        # Before the first file arrives, the island knows only its own administrator.
        admins=[administrator(GLOBAL), administrator(ISLAND)],
    )
    async with contextlib.AsyncExitStack() as stack:
        links = []
        for address in federation.addresses(REGION_A):
            host, _, port = address.rpartition(":")
            links.append(await stack.enter_async_context(TcpProxy(host, int(port))))
        zone = federation.plan(ZONE_A1).controller
        federation.parent_addresses[zone] = [link.endpoint for link in links]
        federation.lay_out()
        federation.configure(REGION_A, f"log.lease_ttl_s = {LEASE_TTL_S}")
        stack.callback(federation.stop)
        set_up = TourEnvironment(display, federation, links)
        stack.push_async_callback(set_up.close_clients)
        yield set_up


def _elide_middle(line: str) -> str:
    """Shortens a long line in the middle: the beginning says what failed, and the end says why."""
    half = MAX_TROUBLE_CHARS // 2
    return line if len(line) <= MAX_TROUBLE_CHARS else f"{line[:half]} … {line[-half:]}"


def _runs(pid: int) -> bool:
    try:
        os.kill(pid, 0)
    except ProcessLookupError:
        return False
    return True
