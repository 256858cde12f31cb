"""A tree of controllers with all features and real sync sessions, in one process."""

import asyncio
import contextlib
from collections.abc import AsyncIterator
from datetime import timedelta
from pathlib import Path
from typing import Any

import grpc

from controller.config.sections import (
    ControllerConfig,
    ControllerSection,
    ListenSection,
    LogSection,
    ParentSection,
    SyncSection,
    TrustSection,
)
from controller.pki.signing import Ed25519Signer
from controller.replica.continuity import permit_log_creation
from controller.replica.genesis import create_genesis
from controller.scheduling.tasks import cancel_and_wait
from federation.sync.handshake import VERSIONS
from souverix.internal.v1 import sync_pb2, sync_pb2_grpc
from souverix.v1 import domain_pb2
from souverix.version import FEATURE_LEVEL
from tests.support.processes.starter import free_port
from tests.support.sync_frames import Unpacker
from tests.unit.controller.harness import Controller, as_caller
from tools.lab.waiting import DEADLINE_S, until


class TreeController(Controller):
    """A controller whose children are registered as soon as it runs and knows its own domain."""

    def __init__(self, config: ControllerConfig, signer: Ed25519Signer) -> None:
        super().__init__(config, signer)
        self.unregistered: list[domain_pb2.RegisterChildRequest] = []

    async def start(self, *arguments: Any, **options: Any) -> None:
        await super().start(*arguments, **options)
        if self.unregistered:
            registering = asyncio.create_task(self._register_children())
            self._stack.push_async_callback(cancel_and_wait, registering)
            if self.state.authority.get_path(self.domain):
                await registering

    async def _register_children(self) -> None:
        with self.replica.changes.subscribe() as changes:
            while not self.state.authority.get_path(self.domain):
                await changes.next(timeout_s=1.0)
        admin = as_caller(next(iter(self.config.access.admins), "user:installer"))
        while self.unregistered:
            await self.api.register_child(self.unregistered[0], admin)
            del self.unregistered[0]


class ControllerTree:
    """Controllers by domain, each `<domain>-control`; the root is "global"."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.root = Ed25519Signer.generate()
        self.places: dict[str, TreeController] = {}

    def __getitem__(self, domain: str) -> TreeController:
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
    ) -> Controller:
        """Adds a controller. `dial` is an address instead of its parent's."""
        controller = controller or f"{domain}-control"
        directory = self.directory / (directory_name or domain)
        directory.mkdir(parents=True)
        signer = Ed25519Signer.generate()
        signer.save(directory / "key.pem")
        genesis = directory / "genesis.bin"
        if not parent:
            signed = create_genesis(self.root, signer, controller, domain)
            genesis.write_bytes(signed.SerializeToString())
            permit_log_creation(directory)
        config = ControllerConfig(
            ControllerSection(controller, domain, directory),
            TrustSection(self.root.public_key.hex(), directory / "key.pem", "" if parent else str(genesis)),
            ListenSection(f"127.0.0.1:{free_port()}"),
            LogSection(kind="sqlite", lease_ttl_s=2.0),
            parent=ParentSection(self.places[parent].name, (dial or self.places[parent].address,)) if parent else None,
        )
        if parent:
            sync = sync or SyncSection()
            request = domain_pb2.RegisterChildRequest(
                domain_id=domain,
                controller=controller,
                public_key=signer.public_key,
                feature_level=FEATURE_LEVEL,
                master_of_record=master,
                autonomy={"can_operate_isolated": True} if master else None,
                sync={"mode": f"SYNC_MODE_{sync.mode.upper()}", "batch_size": sync.batch_size},
            )
            if sync.frequency_s:
                request.sync.frequency.FromTimedelta(timedelta(seconds=sync.frequency_s))
            self.places[parent].unregistered.append(request)
        member = TreeController(config, signer)
        self.places[domain] = member
        return member

    async def start(self) -> None:
        """Starts all controllers, parents first, and waits until each knows its position in the tree."""
        for place in self.places.values():
            await place.start()
        for place in self.places.values():
            await until(
                lambda place=place: place.replica.state.authority.get_path(place.domain),
                f"the authority of {place.domain}",
            )

    async def stop(self) -> None:
        """Stops all controllers, children first."""
        for member in reversed(self.places.values()):
            await member.stop()


@contextlib.asynccontextmanager
async def run_controller_tree(directory: Path) -> AsyncIterator[ControllerTree]:
    """Runs a controller tree for the duration of the block."""
    tree = ControllerTree(directory)
    try:
        yield tree
    finally:
        await tree.stop()


class ScriptedChild:
    """A child whose frames a test sends."""

    def __init__(self, place: Controller, controller: str, domain: str) -> None:
        self.place = place
        self.call = sync_pb2_grpc.SyncServiceStub(place.channel).Connect()
        self._unpacker = Unpacker()
        self.controller = controller
        self.domain = domain

    async def send(self, **frame: Any) -> None:
        await self.call.write(sync_pb2.ConnectRequest(frame=sync_pb2.Frame(**frame)))

    async def handshake(self, *, credit_bytes: int = 1 << 20, **fields: Any) -> None:
        """Sends the handshake."""
        fields = {
            "versions": VERSIONS,
            "controller": self.controller,
            "domain": self.domain,
            "credit_bytes": credit_bytes,
            **fields,
        }
        await self.send(hello=sync_pb2.Hello(**fields))

    async def compare(self, **fields: Any) -> None:
        """Performs the handshake and comparison, as a child without events."""
        await self.handshake(**fields)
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
            child_link = self.place.links.children.get(self.controller)
            return child_link is not None and child_link is not earlier

        await until(is_live, "the session on the other side")

    async def receive(self, kind: str) -> Any:
        """Returns the next frame of a kind. Skips others."""
        async with asyncio.timeout(DEADLINE_S):
            while True:
                while self._unpacker.frames:
                    if (frame := self._unpacker.frames.popleft()).WhichOneof("kind") == kind:
                        return getattr(frame, kind)
                response = await self.call.read()
                assert response is not grpc.aio.EOF, f"the call ended before a {kind} came"
                if acknowledgement := self._unpacker.add(response.frame):
                    with contextlib.suppress(asyncio.InvalidStateError):  # The call may have ended.
                        await self.send(packet=acknowledgement.packet)

    async def ended(self) -> bool:
        """Waits until the other side has ended the call."""
        async with asyncio.timeout(DEADLINE_S):
            while await self.call.read() is not grpc.aio.EOF:
                pass
        return True
