"""Content stored outside the event log survives the loss of a replica's disk."""

import asyncio
import random
from collections import deque
from datetime import timedelta
from typing import Any

import grpc
import pytest

from controller.content.owners import ContentClaim
from controller.eventlog.archive import archived_log
from controller.eventlog.archive.archived_log import ArchivedLog
from controller.features.attention.probe import ProbeContext
from controller.features.attention.probes.storage import probe_copies
from controller.features.replicas import content
from controller.fleet.attention.rules import AttentionLimits
from controller.fleet.audit.entries import write_audit
from controller.replica import compaction
from souverix.internal.v1 import content_pb2, content_pb2_grpc
from souverix.payloads.errors import InsufficientSpace
from souverix.trust.channels import ClientTls
from souverix.trust.documents import sha256_digest
from souverix.trust.files import TrustFiles
from souverix.trust.identity import Kind
from souverix.trust.keys import new_tls_key, to_pem
from souverix.v1 import artifact_pb2, audit_pb2, node_pb2, payload_pb2, replica_pb2
from tests.process.controller.replicas.replicated import SBOM, Replicas, read_stream, upload_payload
from tests.unit.controller.enrollment_harness import DOMAIN
from tools.lab.channels import open_channel
from tools.lab.waiting import until


async def test_acknowledged_content_survives_loss_of_the_leaders_disk(replicas: Replicas) -> None:
    second, payload = await replicas.start("r2"), random.randbytes(1_200_000)
    await replicas.wait_until_copied("r1")
    stub = replicas.stubs["r1"]
    assert not (await upload_payload(stub, payload)).pending_replicas
    assert second.payloads.store.list_retained() == {sha256_digest(payload): len(payload)}
    await stub.UploadSbom(iter([artifact_pb2.UploadSbomRequest(data=SBOM)]))
    assert second.blobs.digests() == [sha256_digest(SBOM)]

    await replicas.lose("r1")
    await until(lambda: second.replica.is_leader, "the fail-over")
    stub = replicas.stubs["r2"]
    request = payload_pb2.DownloadPayloadRequest(digest=sha256_digest(payload))
    assert await read_stream(stub.DownloadPayload(request)) == payload
    blob = node_pb2.DownloadBlobRequest(digest=sha256_digest(SBOM))
    assert await read_stream(stub.DownloadBlob(blob)) == SBOM
    for data in (payload, SBOM):
        assert await second.blobs.owners.uploaded.find_owning_domains(sha256_digest(data)) == {DOMAIN}


async def test_offline_replica_catches_up_without_resurrecting_deleted_payloads(
    replicas: Replicas, monkeypatch: pytest.MonkeyPatch
) -> None:
    await replicas.start("r2")
    await replicas.wait_until_copied("r1")
    stub = replicas.stubs["r1"]
    for data in (b"deleted", b"uploaded again"):
        await upload_payload(stub, data)
    await replicas.stop("r2")
    with monkeypatch.context() as patched:
        patched.setattr("controller.content.content_feed.FOLLOWER_TIMEOUT_S", 0)
        for data in (b"deleted", b"uploaded again"):
            await stub.DeletePayload(payload_pb2.DeletePayloadRequest(digest=sha256_digest(data)))
        for data in (b"uploaded again", b"new"):
            assert list((await upload_payload(stub, data)).pending_replicas) == ["r2"]
    await replicas.hosts["r1"].blobs.put(sha256_digest(b"chunk"), b"chunk", "zone")
    await replicas.stop("r1")  # It forgets its additions.

    for name in ("r1", "r2"):
        await replicas.start(name)
    for name in ("r1", "r2"):
        await replicas.wait_until_copied(name)
    for host in replicas.hosts.values():
        assert set(host.payloads.store.list_retained()) == set(map(sha256_digest, (b"uploaded again", b"new")))
        assert await host.blobs.get_owned(ContentClaim("zone", sha256_digest(b"chunk"))) == b"chunk"


async def test_full_replica_is_reported_and_does_not_block_uploads(
    replicas: Replicas, monkeypatch: pytest.MonkeyPatch
) -> None:
    def refuse(*_: object) -> None:
        raise InsufficientSpace("the disk is full")

    def messages() -> list[str]:
        context = ProbeContext(first.replica, list, first.signals, AttentionLimits(), 0)
        return [result.message for result in probe_copies.run(context) if result]

    first, second, stub = replicas.hosts["r1"], await replicas.start("r2"), replicas.stubs["r1"]
    await replicas.wait_until_copied("r1")
    monkeypatch.setattr(content, "NOTICE_AFTER_S", 0)
    with monkeypatch.context() as patched:
        patched.setattr(second.payloads.store, "ensure_space", refuse)
        assert (await upload_payload(stub, b"large")).pending_replicas == {"r2": "the disk is full"}
        listed = await stub.ListReplicas(replica_pb2.ListReplicasRequest())
        assert [replica.missing_content for replica in listed.replicas] == ["", "the disk is full"]
        assert messages() == ["replica r2 may be missing blobs or payloads that are stored on r1: the disk is full"]
    await until(lambda: not messages(), "the copy")
    assert list(second.payloads.store.list_retained()) == [sha256_digest(b"large")]


async def test_deletion_frees_space_on_a_full_replica(replicas: Replicas, monkeypatch: pytest.MonkeyPatch) -> None:
    store, stub = (await replicas.start("r2")).payloads.store, replicas.stubs["r1"]
    await replicas.wait_until_copied("r1")
    monkeypatch.setattr(store, "_max_bytes", 5)
    assert not (await upload_payload(stub, b"old")).pending_replicas
    assert (await upload_payload(stub, b"new")).pending_replicas
    await stub.DeletePayload(payload_pb2.DeletePayloadRequest(digest=sha256_digest(b"old")))
    await until(lambda: list(store.list_retained()) == [sha256_digest(b"new")], "the copy")


async def test_blob_writes_do_not_wait_for_a_hung_replica_that_only_polls_for_payloads(
    replicas: Replicas, monkeypatch: pytest.MonkeyPatch
) -> None:
    second = await replicas.start("r2")
    await replicas.wait_until_copied("r1")
    monkeypatch.setattr(second.blobs, "put", lambda *_: asyncio.Event().wait())
    monkeypatch.setattr("controller.content.content_feed.FOLLOWER_TIMEOUT_S", 0.9)
    stub = replicas.stubs["r1"]
    uploading = asyncio.ensure_future(stub.UploadSbom(iter([artifact_pb2.UploadSbomRequest(data=SBOM)])))
    await until(uploading.done, "the acknowledgement")
    assert uploading.result().sbom.digest == sha256_digest(SBOM)
    listed = await stub.ListReplicas(replica_pb2.ListReplicasRequest())
    assert [replica.missing_content for replica in listed.replicas] == [
        "",
        "the replica is not polling for new content",
    ]


async def test_a_new_replica_fetches_the_archive_of_a_compacted_log(
    replicas: Replicas, monkeypatch: pytest.MonkeyPatch
) -> None:
    for module in (archived_log, compaction):
        monkeypatch.setattr(module, "SEGMENT_BYTES", 8192)
    first = replicas.hosts["r1"].replica
    assert isinstance(first.log, ArchivedLog)
    log = first.log
    for _ in range(30):
        record = audit_pb2.AuditRecord(principal="user:alice", message=random.randbytes(1000).hex())
        await first.journal().submit(lambda p, r=record: write_audit(p, r, domain=DOMAIN))
    await until(lambda: len(log.trimmed_segments()) > 1, "the compaction")
    second = (await replicas.start("r2")).replica
    assert isinstance(second.log, ArchivedLog)
    copy = second.log

    # The leader may still be trimming, so the newest segments are copied in the background.
    def is_complete() -> bool:
        has_oldest = any(segment.first == 0 for segment in copy.segments)
        return has_oldest and copy.archived_to >= log.archived_to

    await until(is_complete, "a complete copy of the archive")
    await replicas.lose("r1")
    await until(lambda: second.is_leader, "the fail-over")
    assert sum(len(entry.write.body().message) == 2000 for entry in second.state.audits) == 30
    assert (await second.log.read(0, 1))[0][0] == 0


async def test_only_replicas_of_the_same_controller_can_copy_content(replicas: Replicas) -> None:
    federation, digest = replicas.federation, sha256_digest(b"chunk")
    await replicas.hosts["r1"].blobs.put(digest, b"chunk")
    replicas.hosts["r1"].replica.authorizer.enforced = False
    for kind, name in ((Kind.CONTROLLER, "other"), (Kind.USER, "operator"), (Kind.NODE, "n1")):
        own = TrustFiles.in_directory(federation.certificates.leaf(DOMAIN, kind, name)).read()
        tls = ClientTls.from_credentials(own, own.controller_name())
        async with open_channel(federation.address(DOMAIN), (), tls) as channel:
            stub: Any = content_pb2_grpc.ContentServiceStub(channel)
            for call in (
                stub.GetAdditions(content_pb2.GetAdditionsRequest(source="r1")),
                stub.DownloadIndex(content_pb2.DownloadIndexRequest()),
                stub.DownloadContent(content_pb2.DownloadContentRequest(chunk=digest)),
                stub.DownloadContent(
                    content_pb2.DownloadContentRequest(store_snapshot=content_pb2.StoreSnapshotQuery())
                ),
            ):
                assert await call.code() == grpc.StatusCode.PERMISSION_DENIED


async def test_copying_switches_to_a_renewed_certificate_without_a_warning(
    replicas: Replicas, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    second, authenticator = await replicas.start("r2"), replicas.hosts["r1"].authenticator
    assert authenticator is not None
    assert second.issuer is not None
    for name in replicas.hosts:
        await replicas.wait_until_copied(name)
    expiries, authenticate = deque[object](maxlen=4), authenticator.authenticate

    def record_expiry(context: Any) -> Any:
        client = authenticate(context)
        expiries.append(client.not_after)
        return client

    monkeypatch.setattr(authenticator, "authenticate", record_expiry)
    await until(lambda: expiries, "a call with the old certificate")
    caplog.clear()
    key = new_tls_key()
    second.issuer.controller_lifetime += timedelta(hours=1)
    chain = second.issuer.issue_own(key.public_key())

    second.replica.keys.store.write_identity(to_pem(key), chain)

    await until(lambda: set(expiries) == {chain[0].not_valid_after_utc}, "the new certificate")
    assert not (await upload_payload(replicas.stubs["r1"], b"payload")).pending_replicas
    assert "failed to copy" not in caplog.text
