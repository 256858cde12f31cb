"""A controller's fleet and policy services on a real gRPC server, over a real SQLite log in a temporary directory."""

from __future__ import annotations

import asyncio
import contextlib
import uuid
from collections.abc import AsyncIterator
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from types import ModuleType
from typing import Any

import grpc
import pytest
from google.rpc import error_details_pb2
from grpc_status import rpc_status

from controller.auth.caller import Caller
from controller.config.sections import (
    AccessSection,
    ControllerConfig,
    ControllerSection,
    TrustSection,
)
from controller.eventlog.sqlite_log import SqliteLog
from controller.features.access.api import AccessChecks, RoleBindingMethods
from controller.features.access.monitoring import RevokedCallerMonitor
from controller.features.access.revocation_api import RevocationService
from controller.features.attention.api import AttentionService
from controller.features.attention.feed import AttentionFeed
from controller.features.attention.reconciler import MarkCleaner
from controller.features.attestation.api import AttestationService
from controller.features.commands.api import CommandService
from controller.features.domains.api import DomainMethods
from controller.features.domains.availability_api import AvailabilityReports
from controller.features.domains.lag_api import DomainLags
from controller.features.domains.lag_recorder import LagRecorder
from controller.features.domains.node_counts import NodeCountRecorder
from controller.features.graph.api import GraphService
from controller.features.lifecycle.maintenance import MaintenanceExpiry
from controller.features.nodes.batches import NodeBatches
from controller.features.nodes.counts import NodeCounting
from controller.features.nodes.explanations import NodeExplanations
from controller.features.nodes.history import NodeHistory
from controller.features.nodes.lifecycle import NodeLifecycle
from controller.features.nodes.reads import NodeReads
from controller.features.nodes.reconnects import Reconnects
from controller.features.nodes.writes import NodeWrites
from controller.features.nodes.writes_after_moves import WritesAfterMoves
from controller.features.policies.api import PolicyMethods
from controller.features.rollouts.api import RolloutMethods
from controller.features.rollouts.reports import RolloutReports
from controller.features.supply.api import SupplyQueries
from controller.features.supply.artifacts import ArtifactMethods, SbomUploads, SupplyPolicyMethods
from controller.features.supply.payloads import PayloadMethods
from controller.features.supply.sbom_index import LiveSboms
from controller.features.supply.verifier import ArtifactVerifier
from controller.fleet.attention.signals import Signals
from controller.fleet.revocation.entries import RevokedCaller, RevokedCallers
from controller.nodelink.link_manager import LinkManager
from controller.nodelink.service import NodeLinkService
from controller.pki.signing import Ed25519Signer
from controller.replica.blobs import BlobStore
from controller.replica.journal import Journal
from controller.replica.replica import Replica
from controller.rpc.blobs import BlobDownloads
from controller.rpc.calls import CallInterceptor, RefusalAudit
from controller.rpc.services import Part, Services
from controller.scheduling.tasks import end
from controller.sync.links import PeerView
from controller.sync.payload_rights import PayloadRights
from federation.events.aspects import ACTUAL_STATE, GENESIS
from federation.events.identifiers import Aspect
from federation.writes.proposal import Proposal
from federation.writes.receipt import Receipt
from souverix.internal.v1 import event_pb2
from souverix.payloads.files import PayloadStore
from souverix.payloads.transfers import Payloads
from souverix.v1 import (
    access_pb2,
    artifact_pb2,
    attention_pb2,
    attestation_pb2,
    authority_pb2,
    availability_pb2,
    command_pb2,
    domain_pb2,
    graph_pb2,
    node_pb2,
    payload_pb2,
    policy_pb2,
    revocation_pb2,
    rollout_pb2,
)
from tests.federation_fixture import ROOT, MemoryController, genesis_of, root_controller
from tools.lab.stubs import Stub
from tools.lab.waiting import DEADLINE_S


@dataclass
class ScriptedForwarder:
    """Another controller with scripted answers. It records its requests."""

    up: set[str] = field(default_factory=set)
    known_s: dict[str, float] = field(default_factory=dict)
    answer: bytes = b""
    asked: list[tuple[str, str, bytes]] = field(default_factory=list)

    def link_up(self, controller: str) -> bool:
        return controller in self.up

    def in_sync_since_s(self, controller: str) -> float | None:
        return 0.0 if controller in self.up else None

    def known_until_s(self, controller: str, report_delay_s: float) -> float | None:
        return self.known_s.get(controller)

    async def forward(self, controller: str, method: str, request: bytes, caller: Caller) -> bytes:
        self.asked.append((controller, method, request))
        return self.answer


def node_service(replica: Replica, blobs: BlobStore, links: LinkManager) -> list[Part]:
    """Returns the parts of NodeService."""
    kinds = (
        NodeReads,
        NodeCounting,
        NodeWrites,
        NodeBatches,
        NodeLifecycle,
        NodeHistory,
        NodeExplanations,
    )
    return [
        *(kind(replica) for kind in kinds),
        BlobDownloads(replica, blobs),
        Reconnects(replica, links),
    ]


@dataclass
class Served:
    """A running controller and stubs that call it."""

    replica: Replica
    #: Calls all services.
    stub: Stub
    blobs: BlobStore
    forwarder: ScriptedForwarder
    root_key: bytes
    #: Links to other controllers, as the attention queue sees them.
    peers: list[PeerView]
    revoked_callers: RevokedCallers


@contextlib.asynccontextmanager
async def served(
    directory: Path,
    signer: Ed25519Signer,
    root_key: bytes,
    controller: str,
    domain: str,
    access: AccessSection | None = None,
) -> AsyncIterator[Served]:
    """A controller that is master of its log, with an empty state."""
    config = ControllerConfig(
        ControllerSection(controller, domain, directory),
        TrustSection(directory / "key.pem", root_key.hex()),
        access=access or AccessSection(),
    )
    await asyncio.to_thread(directory.mkdir, parents=True, exist_ok=True)
    forwarder = ScriptedForwarder()
    log = SqliteLog(directory / "log.sqlite", str(uuid.uuid4()))
    replica = Replica(config, log, signer, forwarder)
    replica.run_on_master(WritesAfterMoves(replica).run)
    replica.run_on_master(MaintenanceExpiry(replica).run)
    peers: list[PeerView] = []
    revoked = RevokedCallerMonitor(replica.steady_clock.now_ms)
    signals = Signals()
    signals.provide(RevokedCaller, revoked.callers.recent)
    feed = AttentionFeed(replica, lambda: peers, signals)
    replica.run_on_master(MarkCleaner(replica, feed).run)
    lags = LagRecorder(replica, lambda: peers)
    blobs = BlobStore(directory / "values")
    verifier = ArtifactVerifier(replica, blobs)
    sboms = LiveSboms(replica, blobs, directory / "sboms.sqlite")
    replica.run_on_master(sboms.lineage.run)
    replica.run_on_master(verifier.run)
    master = asyncio.Event()

    async def tell(_: Journal) -> None:
        master.set()
        await asyncio.Event().wait()

    replica.run_on_master(tell)
    lives = (replica.run(), feed.run(), sboms.run())
    tasks = [asyncio.create_task(life) for life in lives]
    server = grpc.aio.server(
        interceptors=[CallInterceptor(RefusalAudit(replica), authorizer=replica.authorizer)]
    )
    services = Services()
    nodes = NodeLinkService(replica, blobs, None)
    replica.run_on_master(nodes.run)
    served: dict[ModuleType, list[Part]] = {
        node_pb2: node_service(replica, blobs, nodes.link_manager),
        domain_pb2: [
            DomainMethods(replica, lambda: peers, lags, NodeCountRecorder(replica)),
            DomainLags(replica, lags),
        ],
        payload_pb2: [
            PayloadMethods(
                replica,
                Payloads(PayloadStore(directory / "payloads", 2**30), None),
                PayloadRights(replica, blobs.owners.uploaded),
            )
        ],
        command_pb2: [CommandService(replica)],
        policy_pb2: [PolicyMethods(replica)],
        rollout_pb2: [RolloutMethods(replica), RolloutReports(replica)],
        graph_pb2: [GraphService(replica, lambda: peers)],
        attention_pb2: [AttentionService(replica, feed)],
        artifact_pb2: [
            SupplyQueries(replica, sboms),
            ArtifactMethods(replica, verifier, blobs.owners.uploaded),
            SupplyPolicyMethods(replica),
            SbomUploads(replica, blobs),
        ],
        access_pb2: [RoleBindingMethods(replica), AccessChecks(replica)],
        attestation_pb2: [AttestationService(replica)],
        revocation_pb2: [RevocationService(replica)],
        availability_pb2: [AvailabilityReports(replica)],
    }
    for file, parts in served.items():
        services.add(file.DESCRIPTOR, *parts, to=[server])
    port = server.add_insecure_port("127.0.0.1:0")
    await server.start()
    channel = grpc.aio.insecure_channel(f"127.0.0.1:{port}")
    try:
        async with asyncio.timeout(DEADLINE_S):
            await master.wait()
        yield Served(
            replica,
            Stub(channel),
            blobs,
            forwarder,
            root_key,
            peers,
            revoked.callers,
        )
    finally:
        await channel.close()
        await server.stop(None)
        await end(*tasks)
        await log.close()


@contextlib.asynccontextmanager
async def root_served(
    directory: Path, access: AccessSection | None = None
) -> AsyncIterator[Served]:
    """The root's controller, "global-control", with its bootstrap record."""
    root_signer, signer = Ed25519Signer.generate(), Ed25519Signer.generate()
    genesis = genesis_of(root_signer, "global-control", signer)
    async with served(
        directory, signer, root_signer.public_key, "global-control", ROOT, access
    ) as controller:
        await controller.replica.journal().submit(
            lambda proposal: proposal.write(
                ROOT, f"domains/{ROOT}", GENESIS, genesis, principal="controller:global-control"
            )
        )
        yield controller


@contextlib.asynccontextmanager
async def zone_served(
    directory: Path, autonomy: authority_pb2.Autonomy, master: str = ""
) -> AsyncIterator[tuple[Served, MemoryController]]:
    """A zone's controller, "edge-a1-control", and its parent in memory. `master`: the parent is the zone's
    master-of-record.
    """
    root = root_controller()
    zone = MemoryController("edge-a1-control", "edge-a1", root.root_signer)
    root.declare("edge-a1", ROOT, zone, master=master, autonomy=autonomy)
    async with served(
        directory, zone.signer, root.root_signer.public_key, "edge-a1-control", "edge-a1"
    ) as controller:
        await hand_over(root, controller)
        yield controller, root


async def hand_over(sender: MemoryController, receiver: Served) -> None:
    """Gives a controller all runs of another controller's log, as a sync session does."""

    def take(proposal: Proposal, run: event_pb2.Run) -> Receipt:
        return proposal.receive(sender.name, run)

    for commit in sender.commits:
        for run in commit.runs:
            if run.stream.controller != receiver.replica.config.controller.id:
                await receiver.replica.journal().submit(partial(take, run=run))


async def refusal(call: Any) -> tuple[grpc.StatusCode, error_details_pb2.ErrorInfo, str]:
    """Returns status, ErrorInfo and text of a refused call."""
    with pytest.raises(grpc.aio.AioRpcError) as caught:
        await call
    status = rpc_status.from_call(caught.value)  # type: ignore[arg-type]
    assert status is not None, caught.value.details()
    info = error_details_pb2.ErrorInfo()
    assert any(detail.Unpack(info) for detail in status.details)
    return caught.value.code(), info, status.message


async def report(root: Served, body: Any, aspect: Aspect = ACTUAL_STATE) -> None:
    """Writes what the node n1 reports."""
    await root.replica.journal().submit(
        lambda p: p.write(ROOT, "nodes/n1", aspect, body, principal="node:n1")
    )
