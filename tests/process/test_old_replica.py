"""A standby that is disconnected from etcd serves stale reads with their age, and rejects current reads."""

import asyncio
import contextlib
import time
from collections.abc import AsyncIterator
from datetime import datetime
from pathlib import Path
from typing import Any

import grpc
import pytest
from grpc_health.v1 import health_pb2, health_pb2_grpc

from controller.app import run_replica
from controller.config.sections import ControllerConfig, ControllerSection, ListenSection, LogSection, TrustSection
from controller.pki.signing import Ed25519Signer
from controller.replica import log_freshness
from controller.replica.continuity import permit_log_creation
from controller.replica.genesis import create_genesis
from controller.rpc import health
from souverix.v1 import domain_pb2, node_pb2, policy_pb2
from tests.support.processes.etcd_process import EtcdProcess
from tests.support.processes.starter import ProcessStarter, free_port
from tools.lab.clients import error_reason
from tools.lab.stubs import Stub
from tools.lab.tcp_proxy import TcpProxy
from tools.lab.waiting import DEADLINE_S

CURRENT = (("souverix-read", "current"),)
POLICY = "domains/global/policies/p1"
SERVING = health_pb2.HealthCheckResponse.SERVING
NOT_SERVING = health_pb2.HealthCheckResponse.NOT_SERVING
FLEET = "souverix.v1.NodeService"


class ReplicaClient:
    """A client of one replica."""

    def __init__(self, channel: grpc.aio.Channel) -> None:
        self.stub = Stub(channel)
        self._health: Any = health_pb2_grpc.HealthStub(channel)

    async def write(self, version: str) -> None:
        """Creates the policy, or gives it another version."""
        spec = policy_pb2.PolicySpec(version=version)
        request = policy_pb2.UpdatePolicyRequest(policy=policy_pb2.Policy(name=POLICY, spec=spec))
        if version == "v1":
            create = policy_pb2.CreatePolicyRequest(domain="global", policy_id="p1", spec=spec)
            await self.stub.CreatePolicy(create, timeout=DEADLINE_S)
        else:
            await self.stub.UpdatePolicy(request, timeout=DEADLINE_S)

    async def read(self, metadata: Any = ()) -> tuple[str, str]:
        """Returns the policy's version and the replica's as-of time, which is empty if the replica is current."""
        request = policy_pb2.GetPolicyRequest(name=POLICY)
        call = self.stub.GetPolicy(request, timeout=DEADLINE_S, metadata=metadata)
        version = (await call).policy.spec.version
        response_metadata = dict(await call.initial_metadata())
        return str(version), str(response_metadata.get("souverix-as-of", ""))

    async def health(self, service: str = "") -> int:
        """Returns a service's health status."""
        request = health_pb2.HealthCheckRequest(service=service)
        return int((await self._health.Check(request, timeout=DEADLINE_S)).status)

    async def until_health(self, status: int) -> None:
        """Waits until the replica's overall health has this status."""
        watch = self._health.Watch(health_pb2.HealthCheckRequest(), timeout=DEADLINE_S)
        async for update in watch:
            if update.status == status:
                break
        watch.cancel()


async def to_the_end(watch: Any) -> None:
    """Reads a watch until it ends."""
    while await watch.read() is not grpc.aio.EOF:
        pass


@pytest.fixture(autouse=True)
def _soon_old(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(log_freshness, "STALE_AFTER_S", 1.5)
    monkeypatch.setattr(log_freshness, "POLL_INTERVAL_S", 0.1)
    monkeypatch.setattr(health, "CHECK_INTERVAL_S", 0.1)


@contextlib.asynccontextmanager
async def replica(directory: Path, name: str, endpoint: str, root: Ed25519Signer) -> AsyncIterator[ReplicaClient]:
    """A replica of the root's controller, once it serves."""
    config = ControllerConfig(
        ControllerSection("global-control", "global", directory / name, replica=name),
        TrustSection(root.public_key.hex(), directory / "key.pem", str(directory / "genesis.bin")),
        ListenSection(f"127.0.0.1:{free_port()}"),
        # The standby must not take over, however slow the machine is.
        LogSection(endpoints=(endpoint,), lease_ttl_s=60.0),
    )
    async with run_replica(config) as started, grpc.aio.insecure_channel(config.listen.address) as channel:
        await started.wait_until_replayed()
        await asyncio.wait_for(channel.channel_ready(), DEADLINE_S)
        asked = ReplicaClient(channel)
        await asked.until_health(SERVING)
        yield asked


async def test_disconnected_replica_reports_staleness_and_rejects_current_reads(
    tmp_path: Path, etcd_binary: Path, start_process: ProcessStarter
) -> None:
    etcd = EtcdProcess(start_process, etcd_binary, tmp_path / "etcd")
    await asyncio.to_thread(etcd.start)
    root, signer = Ed25519Signer.generate(), Ed25519Signer.generate()
    signer.save(tmp_path / "key.pem")
    genesis = create_genesis(root, signer, "global-control", "global")
    (tmp_path / "genesis.bin").write_bytes(genesis.SerializeToString())
    permit_log_creation(tmp_path / "r1")
    async with TcpProxy("127.0.0.1", etcd.port) as link, replica(tmp_path, "r1", etcd.endpoint, root) as leader:
        async with asyncio.timeout(DEADLINE_S):
            while True:
                with contextlib.suppress(grpc.aio.AioRpcError):
                    await leader.write("v1")
                    break
                await asyncio.sleep(0.05)
        async with replica(tmp_path, "r2", link.endpoint, root) as standby:
            for number in range(2, 12):
                await leader.write(f"v{number}")
                assert await standby.read(CURRENT) == (f"v{number}", "")
            watch = standby.stub.WatchNodes(node_pb2.WatchNodesRequest(domain="global"))
            await watch.read()

            link.cut()
            await leader.write("unseen")
            written_s = time.time()
            await standby.until_health(NOT_SERVING)
            assert await standby.health(FLEET) == NOT_SERVING
            assert await standby.health("liveness") == SERVING
            version, as_of = await standby.read()
            assert version == "v11"
            assert datetime.fromisoformat(as_of).timestamp() < written_s
            domain = await standby.stub.GetDomain(
                domain_pb2.GetDomainRequest(name="domains/global"), timeout=DEADLINE_S
            )
            assert domain.domain.as_of_time.ToMilliseconds() / 1000 < written_s
            with pytest.raises(grpc.aio.AioRpcError) as exc_info:
                await standby.read(CURRENT)
            assert error_reason(exc_info.value) == "NOT_CURRENT"
            with pytest.raises(grpc.aio.AioRpcError) as ended:
                await to_the_end(watch)
            assert error_reason(ended.value) == "NOT_CURRENT"
            assert await leader.read(CURRENT) == ("unseen", "")

            link.heal()
            await standby.until_health(SERVING)
            assert await standby.read(CURRENT) == ("unseen", "")
