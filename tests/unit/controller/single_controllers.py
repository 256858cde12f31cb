"""One controller without sessions: the root's, or that of a zone whose parent exists only in memory."""

import contextlib
from collections.abc import AsyncIterator, Sequence
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

import grpc
import pytest
from google.rpc import error_details_pb2
from grpc_status import rpc_status

from controller.features import (
    access,
    advisories,
    attention,
    attestation,
    commands,
    domains,
    endorsement,
    graph,
    nodes,
    policies,
    rollouts,
    supply,
)
from controller.pki.signing import Ed25519Signer
from controller.rpc.host import Feature
from federation.events.aspects import ACTUAL_STATE
from federation.events.identifiers import Aspect
from federation.writes.proposal import Proposal
from federation.writes.receive import ReceiveResult
from souverix.internal.v1 import event_pb2
from souverix.v1 import authority_pb2
from tests.support.fakes.memory_controller import ROOT, MemoryController, root_controller
from tests.unit.controller.harness import Controller, ScriptedLinks, build_controller_config

#: Excludes `lifecycle`, which would advance the phases of a test's nodes.
FEATURES = tuple(
    feature.install
    for feature in (
        access,
        domains,
        endorsement,
        nodes,
        policies,
        commands,
        rollouts,
        supply,
        advisories,
        attestation,
        graph,
        attention,
    )
)


@contextlib.asynccontextmanager
async def serve_root(
    directory: Path, features: Sequence[Feature] = FEATURES, **sections: Any
) -> AsyncIterator[Controller]:
    """The root's controller, "global-control", with its bootstrap record and these sections of its settings."""
    root_signer = Ed25519Signer.generate()
    config = build_controller_config("global-control", ROOT, directory, root_signer.public_key, **sections)
    async with Controller(config, Ed25519Signer.generate(), features, scripted=ScriptedLinks()) as controller:
        await controller.write_genesis(root_signer)
        yield controller


@contextlib.asynccontextmanager
async def serve_zone(
    directory: Path, autonomy: authority_pb2.Autonomy, master: str = "", features: Sequence[Feature] = FEATURES
) -> AsyncIterator[tuple[Controller, MemoryController]]:
    """A zone's controller, "edge-a1-control", and its parent in memory. `master`: the parent is the zone's
    master-of-record.
    """
    root = root_controller()
    zone = MemoryController("edge-a1-control", "edge-a1", root.root_signer)
    root.declare("edge-a1", ROOT, zone, master=master, autonomy=autonomy)
    config = build_controller_config(zone.name, "edge-a1", directory, root.root_signer.public_key)
    async with Controller(config, zone.signer, features, scripted=ScriptedLinks()) as controller:
        await replicate_log(root, controller)
        yield controller, root


async def replicate_log(sender: MemoryController, receiver: Controller) -> None:
    """Copies one controller's whole log to another, as a sync session would."""

    def take(proposal: Proposal, batch: event_pb2.EventBatch) -> ReceiveResult:
        return proposal.receive(sender.name, batch)

    for commit in sender.commits:
        for batch in commit.batches:
            if batch.stream.controller != receiver.replica.config.controller.id:
                await receiver.replica.journal().submit(partial(take, batch=batch))


class RpcFailure(NamedTuple):
    """The status of a failed call."""

    code: grpc.StatusCode
    info: error_details_pb2.ErrorInfo
    message: str


async def expect_rpc_error(call: Any) -> RpcFailure:
    """Awaits a call that must fail, and returns its error."""
    with pytest.raises(grpc.aio.AioRpcError) as exc_info:
        await call
    status = rpc_status.from_call(exc_info.value)
    assert status is not None, exc_info.value.details()
    info = error_details_pb2.ErrorInfo()
    assert any(detail.Unpack(info) for detail in status.details)
    return RpcFailure(exc_info.value.code(), info, status.message)


async def write_report(root: Controller, body: Any, aspect: Aspect = ACTUAL_STATE) -> None:
    """Writes a report of the node n1."""
    await root.replica.journal().submit(lambda p: p.write(ROOT, "nodes/n1", aspect, body, principal="node:n1"))
