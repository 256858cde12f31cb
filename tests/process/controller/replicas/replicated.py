"""Replicas of one controller in this process: a real etcd, mutual TLS, and a directory for each."""

import contextlib
import json
import shutil
from collections.abc import AsyncIterator
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from controller.app import assemble
from controller.config.file import load_config
from controller.content import content_feed
from controller.features.replicas import replicator
from controller.replica.continuity import permit_log_creation
from controller.rpc.host import Host
from souverix.trust.documents import sha256_digest
from souverix.v1 import payload_pb2
from tests.support.processes.etcd_process import EtcdProcess
from tests.support.processes.starter import ProcessStarter
from tests.unit.controller.enrollment_harness import DOMAIN, create_enrollment_files
from tools.lab.channels import open_channel
from tools.lab.processes import free_port
from tools.lab.stubs import Stub
from tools.lab.waiting import until

SBOM = json.dumps({"bomFormat": "CycloneDX", "specVersion": "1.5", "components": []}).encode()


async def upload_payload(stub: Stub, data: bytes) -> Any:
    first = payload_pb2.UploadPayloadRequest(digest=sha256_digest(data), size_bytes=len(data))
    pieces = (data[at : at + 500_000] for at in range(0, len(data), 500_000))
    rest = (payload_pb2.UploadPayloadRequest(data=piece) for piece in pieces)
    return await stub.UploadPayload(iter([first, *rest]))


async def read_stream(call: Any) -> bytes:
    return b"".join([reply.data async for reply in call])


class Replicas:
    """The replicas, by id. All but the first listen on all addresses, like those of the chart."""

    def __init__(self, directory: Path, endpoint: str) -> None:
        self.federation = create_enrollment_files(directory / "federation")
        self.hosts: dict[str, Host] = {}
        #: Stubs that authenticate as an administrator.
        self.stubs: dict[str, Stub] = {}
        self._directory, self._endpoint = directory, endpoint
        permit_log_creation(directory / "r1")
        self._running: dict[str, contextlib.AsyncExitStack] = {}

    async def start(self, name: str) -> Host:
        path = self.federation.config_path(DOMAIN)
        config = load_config(path)
        if name != "r1":
            address = f"0.0.0.0:{free_port(())}"
            listen = replace(config.listen, address=address, enrollment_address="")
            config = replace(config, listen=listen)
        config = replace(
            config,
            controller=replace(config.controller, replica=name, data_dir=self._directory / name),
            log=replace(
                config.log, kind="etcd", endpoints=(self._endpoint,), prefix="/x", budget_mib=0.02, lease_ttl_s=60
            ),
        )
        stack = self._running[name] = contextlib.AsyncExitStack()
        host = self.hosts[name] = await stack.enter_async_context(assemble(config, config_file=path))
        host.start()
        await host.wait_until_serving()
        address, tls = f"127.0.0.1:{host.listeners.port}", self.federation.client_tls(DOMAIN)
        self.stubs[name] = Stub(await stack.enter_async_context(open_channel(address, (), tls)))
        await until(lambda: DOMAIN in host.replica.state.authority.records, "the genesis")
        return host

    async def stop(self, *names: str) -> None:
        for name in names or list(self._running):
            self.hosts.pop(name, None)
            await self._running.pop(name).aclose()

    async def lose(self, name: str) -> None:
        """Stops a replica, and erases its disk."""
        await self.stop(name)
        shutil.rmtree(self._directory / name)

    async def wait_until_copied(self, name: str) -> None:
        """Waits until a replica knows that the other replicas have copied all its content."""
        for store in (self.hosts[name].blobs, self.hosts[name].payloads):
            await until(lambda s=store: self._are_in_step(name, s.additions), "the copies")

    def _are_in_step(self, name: str, added: content_feed.ContentFeed) -> bool:
        known = added._followers.keys()  # noqa: SLF001
        others = self.hosts.keys() - {name}
        return others <= known and not others & added.lagging_replicas().keys()


@pytest.fixture
async def replicas(
    tmp_path: Path, etcd_binary: Path, start_process: ProcessStarter, monkeypatch: pytest.MonkeyPatch
) -> AsyncIterator[Replicas]:
    monkeypatch.setattr(content_feed, "POLL_TIMEOUT_S", 0.3)
    monkeypatch.setattr(content_feed, "FOLLOWER_TIMEOUT_S", 60)
    monkeypatch.setattr(replicator, "INTERVAL_S", 0.3)
    monkeypatch.setattr(replicator, "STORE_RETRY_S", 0.1)
    etcd = EtcdProcess(start_process, etcd_binary, tmp_path / "etcd")
    etcd.start()
    replicas = Replicas(tmp_path, etcd.endpoint)
    try:
        await replicas.start("r1")
        yield replicas
    finally:
        await replicas.stop()
