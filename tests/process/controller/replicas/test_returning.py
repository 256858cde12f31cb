"""A replica that was offline catches up automatically, and reports content as unknown in the meantime."""

import random
from asyncio import to_thread

import grpc
import pytest

from controller.eventlog.archive import archived_log
from controller.eventlog.archive.archived_log import ArchivedLog
from controller.fleet.audit.entries import write_audit
from controller.replica import compaction
from souverix.internal.v1 import payload_owners_pb2
from souverix.trust.channels import ClientTls
from souverix.trust.documents import sha256_digest
from souverix.trust.files import TrustFiles
from souverix.trust.identity import Kind
from souverix.v1 import artifact_pb2, audit_pb2, node_pb2, payload_pb2
from tests.process.controller.replicas.replicated import SBOM, Replicas, read_stream, upload_payload
from tests.unit.controller.enrollment_harness import DOMAIN
from tests.unit.controller.features.rotation.rotation_tree import INTERVALS
from tools.lab.channels import open_channel
from tools.lab.rotation import FINISH, SWITCH, Operator
from tools.lab.stubs import Stub
from tools.lab.waiting import until


@pytest.fixture
def quick(monkeypatch: pytest.MonkeyPatch) -> None:
    for interval in INTERVALS:
        monkeypatch.setattr(interval, 0.03)
    for module in (archived_log, compaction):
        monkeypatch.setattr(module, "SEGMENT_BYTES", 8192)


@pytest.mark.usefixtures("quick")
@pytest.mark.parametrize("replaced", [["root"], ["authority", "root"]], ids="-".join)
async def test_a_standby_that_missed_rotations_and_a_compaction_takes_over(
    replicas: Replicas, replaced: list[str]
) -> None:
    first, operator = replicas.hosts["r1"].replica, Operator(replicas.federation, DOMAIN)
    await replicas.start("r2")
    await replicas.stop("r2")
    missed_from, log = first.state.next_offset, first.log
    for target in replaced:
        await (to_thread(operator.start_root) if target == "root" else to_thread(operator.start, DOMAIN))
        for step in (SWITCH, FINISH):
            await to_thread(operator.advance, DOMAIN, step)
    for _ in range(30):
        record = audit_pb2.AuditRecord(principal="user:alice", message=random.randbytes(1000).hex())
        await first.journal().submit(lambda p, r=record: write_audit(p, r, domain=DOMAIN))
    assert isinstance(log, ArchivedLog)
    await until(lambda: log.start > missed_from, "the compaction")

    second = (await replicas.start("r2")).replica
    wanted, own = first.credentials, second.credentials
    assert wanted is not None
    assert own is not None
    await until(
        lambda: (own.current.ca_chain, own.current.roots) == (wanted.current.ca_chain, wanted.current.roots),
        "the new chain and root",
    )
    await replicas.wait_until_copied("r1")
    await replicas.lose("r1")
    await until(lambda: second.is_leader, "the fail-over")
    assert second.keys.store.shared.entries == first.keys.store.shared.entries


async def test_content_is_not_reported_missing_until_the_stores_are_compared(replicas: Replicas) -> None:
    async def codes(payload: bytes, blob: bytes) -> set[grpc.StatusCode]:
        stub, digest = replicas.stubs["r2"], sha256_digest(payload)
        calls = (
            stub.DownloadPayload(payload_pb2.DownloadPayloadRequest(digest=digest)),
            stub.DeletePayload(payload_pb2.DeletePayloadRequest(digest=digest)),
            stub.DownloadBlob(node_pb2.DownloadBlobRequest(digest=sha256_digest(blob))),
        )
        return {await call.code() for call in calls}

    async def doubt() -> str:
        request = payload_owners_pb2.GetPayloadOwnersRequest(digest=sha256_digest(b"image"))
        own = replicas.federation.certificates.leaf(DOMAIN, Kind.CONTROLLER, f"{DOMAIN}-control")
        credentials = TrustFiles.in_directory(own).read()
        tls = ClientTls.from_credentials(credentials, credentials.controller_name())
        async with open_channel(f"127.0.0.1:{second.listeners.port}", (), tls) as channel:
            return str((await Stub(channel).GetPayloadOwners(request)).problem)

    await upload_payload(replicas.stubs["r1"], b"image")
    await replicas.stubs["r1"].UploadSbom(iter([artifact_pb2.UploadSbomRequest(data=SBOM)]))
    await replicas.stop("r1")
    second = await replicas.start("r2")
    await until(lambda: second.replica.is_leader, "the fail-over")
    assert await codes(b"image", SBOM) == {grpc.StatusCode.UNAVAILABLE}
    assert "r1" in await doubt()

    await replicas.start("r1")
    await replicas.wait_until_copied("r1")
    request = payload_pb2.DownloadPayloadRequest(digest=sha256_digest(b"image"))
    assert await read_stream(replicas.stubs["r2"].DownloadPayload(request)) == b"image"
    assert await codes(b"never uploaded", b"never reported") == {grpc.StatusCode.NOT_FOUND}
    assert not await doubt()
