"""A tree of running controllers in one process: real replicas on SQLite logs, real servers and sync links on loopback
sockets.
"""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
import uuid
from collections.abc import AsyncIterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, TypeVar

import grpc

from controller.app import assemble
from controller.config.sections import (
    AutonomySection,
    ChildSection,
    ControllerConfig,
    ControllerSection,
    ListenSection,
    LogSection,
    ParentSection,
    SyncSection,
    TrustSection,
)
from controller.pki.signing import Ed25519Signer
from controller.replica.genesis import make_genesis
from controller.replica.replica import Replica
from controller.rpc.host import Host
from controller.sync.links import Links
from souverix.internal.v1 import sync_pb2, sync_pb2_grpc
from souverix.v1 import policy_pb2
from tests.processes import free_port
from tests.unit.controller.gated_log import LeasedLog
from tools.lab.stubs import Stub
from tools.lab.waiting import DEADLINE_S, until

T = TypeVar("T")


PRINCIPAL = (("souverix-principal", "user:tester"),)


@dataclass
class Place:
    """One controller of the tree."""

    domain: str
    parent: str
    config: ControllerConfig
    signer: Ed25519Signer
    log: LeasedLog = field(init=False)
    replica: Replica = field(init=False)
    links: Links = field(init=False)
    host: Host = field(init=False)
    stub: Stub = field(init=False)
    channel: grpc.aio.Channel = field(init=False)
    _stack: contextlib.AsyncExitStack = field(default_factory=contextlib.AsyncExitStack)

    @property
    def controller(self) -> str:
        return self.config.controller.id

    @property
    def address(self) -> str:
        return self.config.listen.address

    async def start(self) -> None:
        """Starts it, and waits until it is master and serves. The root has written its genesis then."""
        self.config.controller.data_dir.mkdir(parents=True, exist_ok=True)
        self.log = LeasedLog(self.config.controller.data_dir / "log.sqlite", uuid.uuid4().hex)
        self._stack.push_async_callback(self.log.close)
        assembled = assemble(self.config, log=self.log, signer=self.signer)
        self.host = host = await self._stack.enter_async_context(assembled)
        self.replica, self.links = host.replica, host.links
        host.start()
        self.channel = grpc.aio.insecure_channel(self.address)
        self._stack.push_async_callback(self.channel.close)
        self.stub = Stub(self.channel)
        await host.serving()
        await until(
            lambda: host.failure.done() or self.replica.is_master, f"mastership of {self.domain}"
        )
        if not self.parent and not host.failure.done():
            known = self.replica.state.authority.records
            await until(lambda: self.domain in known, f"the genesis of {self.domain}")

    async def stop(self) -> None:
        """Stops it; it can be started again."""
        await self._stack.aclose()

    async def write(self, domain: str, policy: str, **fields: Any) -> Any:
        """Creates a policy with a client's call."""
        request = policy_pb2.CreatePolicyRequest(
            domain=domain, policy_id=policy, spec=policy_pb2.PolicySpec(version="v1"), **fields
        )
        return await self.stub.CreatePolicy(request, timeout=DEADLINE_S, metadata=PRINCIPAL)

    def knows(self, domain: str, policy: str) -> bool:
        """Returns whether a policy has arrived here."""
        subjects = self.replica.state.subjects_of(domain, "policies")
        return f"policies/{policy}" in set(subjects)

    def session_up(self) -> bool:
        """Returns whether the session with the parent exchanges events, and the domain's authority has arrived."""
        parent, known = self.links.parent, self.replica.state.authority.records
        return (
            parent is not None and parent.session.phase.value == "syncing" and self.domain in known
        )

    def connect(self) -> Any:
        """Opens a sync call to this controller, for a test that plays the child."""
        return sync_pb2_grpc.SyncServiceStub(self.channel).Connect()


class Tree:
    """Controllers by domain, each `<domain>-control`; the root is "global"."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.root = Ed25519Signer.generate()
        self.places: dict[str, Place] = {}

    def __getitem__(self, domain: str) -> Place:
        return self.places[domain]

    def add(
        self,
        domain: str,
        parent: str = "",
        *,
        master: str = "",
        sync: SyncSection | None = None,
        dial: str = "",
        controller: str = "",
        directory_name: str = "",
    ) -> Place:
        """Adds a controller. `dial` is an address instead of its parent's."""
        controller = controller or f"{domain}-control"
        directory = self.directory / (directory_name or domain)
        directory.mkdir(parents=True)
        signer = Ed25519Signer.generate()
        signer.save(directory / "key.pem")
        genesis = directory / "genesis.bin"
        if not parent:
            signed = make_genesis(self.root, signer, controller, domain)
            genesis.write_bytes(signed.SerializeToString())
        config = ControllerConfig(
            ControllerSection(controller, domain, directory),
            TrustSection(
                directory / "key.pem", self.root.public_key.hex(), "" if parent else str(genesis)
            ),
            ListenSection(f"127.0.0.1:{free_port()}"),
            LogSection(kind="sqlite", lease_ttl_s=2.0),
            parent=ParentSection(
                self.places[parent].controller, (dial or self.places[parent].address,)
            )
            if parent
            else None,
        )
        if parent:
            above = self.places[parent]
            child = ChildSection(
                controller,
                domain,
                signer.public_key.hex(),
                master_of_record=master,
                autonomy=AutonomySection(can_modify_policies=not master),
                sync=sync or SyncSection(),
            )
            above.config = dataclasses.replace(
                above.config, children=(*above.config.children, child)
            )
        place = Place(domain, parent, config, signer)
        self.places[domain] = place
        return place

    async def start(self) -> None:
        """Starts all, parents first, and waits until each knows its place in the tree."""
        for place in self.places.values():
            await place.start()
        for place in self.places.values():
            await until(
                lambda place=place: place.replica.state.authority.path_of(place.domain),  # type: ignore[misc]
                f"the authority of {place.domain}",
            )

    async def stop(self) -> None:
        """Stops all, children first."""
        for place in reversed(self.places.values()):
            await place.stop()


@contextlib.asynccontextmanager
async def tree_in(directory: Path) -> AsyncIterator[Tree]:
    """Runs a tree while the block runs."""
    tree = Tree(directory)
    try:
        yield tree
    finally:
        await tree.stop()


class PlayedChild:
    """A child whose frames a test sends."""

    def __init__(self, place: Place, controller: str, domain: str) -> None:
        self.place = place
        self.call = place.connect()
        self.controller = controller
        self.domain = domain

    async def send(self, **frame: Any) -> None:
        await self.call.write(sync_pb2.ConnectRequest(frame=sync_pb2.Frame(**frame)))

    async def greet(self, *, credit_bytes: int = 1 << 20, **fields: Any) -> None:
        """Sends the handshake."""
        fields = {
            "versions": [1],
            "controller": self.controller,
            "domain": self.domain,
            "credit_bytes": credit_bytes,
            **fields,
        }
        await self.send(hello=sync_pb2.Hello(**fields))

    async def compare(self, **fields: Any) -> None:
        """Handshake and comparison, as a child without any events."""
        await self.greet(**fields)
        await self.receive("hello")
        await self.send(have_digests=sync_pb2.HaveDigests(last=True))
        await self.receive("have_digests")
        await self.send(have_positions=sync_pb2.HavePositions(last=True))
        await self.receive("have_positions")

    async def begin(self, **fields: Any) -> None:
        """Compares, and waits until events can be exchanged."""
        earlier = self.place.links.children.get(self.controller)
        await self.compare(**fields)

        def is_live() -> bool:
            held = self.place.links.children.get(self.controller)
            return held is not None and held is not earlier

        await until(is_live, "the session on the other side")

    async def receive(self, kind: str) -> Any:
        """Returns the next frame of a kind. Skips others."""
        async with asyncio.timeout(DEADLINE_S):
            while True:
                response = await self.call.read()
                assert response is not grpc.aio.EOF, f"the call ended before a {kind} came"
                if response.frame.WhichOneof("kind") == kind:
                    return getattr(response.frame, kind)

    async def ended(self) -> bool:
        """Waits until the other side has ended the call."""
        async with asyncio.timeout(DEADLINE_S):
            while await self.call.read() is not grpc.aio.EOF:
                pass
        return True
