"""Tests payload uploads, resumption, downloads and access control over gRPC."""

import random
from collections.abc import AsyncIterator
from pathlib import Path

import grpc
import pytest

from controller.auth.caller import Caller
from controller.config.sections import AccessSection
from controller.errors.exceptions import AccessDenied
from controller.features.supply.payloads import PayloadMethods
from controller.sync.content.payload_authorizer import PayloadAuthorizer
from souverix.payloads.errors import PayloadNotFound
from souverix.payloads.files import CHUNK_BYTES
from souverix.trust.documents import sha256_digest
from souverix.v1 import payload_pb2
from tests.unit.controller.harness import Controller
from tests.unit.controller.single_controllers import expect_rpc_error, serve_root
from tools.lab.waiting import DEADLINE_S

CONTENT = random.Random(1).randbytes(2 * CHUNK_BYTES + 17)
DIGEST = sha256_digest(CONTENT)


async def pieces(
    content: bytes = CONTENT, offset: int = 0, size_bytes: int = len(CONTENT)
) -> AsyncIterator[payload_pb2.UploadPayloadRequest]:
    yield payload_pb2.UploadPayloadRequest(digest=DIGEST, size_bytes=size_bytes, offset=offset)
    for at in range(offset, len(content), CHUNK_BYTES):
        yield payload_pb2.UploadPayloadRequest(data=content[at : at + CHUNK_BYTES])


async def get_payload(root: Controller) -> payload_pb2.Payload:
    reply = await root.stub.GetPayload(payload_pb2.GetPayloadRequest(digest=DIGEST))
    payload: payload_pb2.Payload = reply.payload
    return payload


async def download(root: Controller, offset: int = 0, digest: str = DIGEST) -> bytes:
    request = payload_pb2.DownloadPayloadRequest(digest=digest, offset=offset)
    return b"".join([piece.data async for piece in root.stub.DownloadPayload(request, timeout=DEADLINE_S)])


async def test_interrupted_upload_resumes(root: Controller) -> None:
    error = await expect_rpc_error(root.stub.UploadPayload(pieces(CONTENT[:CHUNK_BYTES])))
    assert (error.code, error.info.reason) == (grpc.StatusCode.UNAVAILABLE, "PAYLOAD_UNAVAILABLE"), error.message
    stored_bytes = (await get_payload(root)).stored_bytes
    assert stored_bytes == CHUNK_BYTES

    error = await expect_rpc_error(root.stub.UploadPayload(pieces()))
    assert (error.code, error.info.reason) == (grpc.StatusCode.ABORTED, "UPLOAD_OFFSET")
    assert f"resume at offset {stored_bytes}" in error.message

    reply = await root.stub.UploadPayload(pieces(offset=stored_bytes))
    assert reply.payload.state == payload_pb2.PAYLOAD_STATE_PRESENT
    assert reply.payload.uploaded
    assert await download(root) == CONTENT
    assert await download(root, offset=CHUNK_BYTES + 1) == CONTENT[CHUNK_BYTES + 1 :]


async def test_upload_with_mismatched_content_is_rejected_and_discarded(root: Controller) -> None:
    error = await expect_rpc_error(root.stub.UploadPayload(pieces(CONTENT[::-1])))
    assert (error.code, error.info.reason) == (grpc.StatusCode.DATA_LOSS, "PAYLOAD_CORRUPT")
    state = await get_payload(root)
    assert state.stored_bytes == 0
    assert "does not match digest" in state.reason


async def test_missing_payload_returns_not_found(root: Controller) -> None:
    error = await expect_rpc_error(download(root))
    assert (error.code, error.info.reason) == (grpc.StatusCode.NOT_FOUND, "PAYLOAD_NOT_FOUND")
    assert "has not been uploaded" in error.message
    request = payload_pb2.DeletePayloadRequest(digest=DIGEST)
    error = await expect_rpc_error(root.stub.DeletePayload(request))
    assert error.code is grpc.StatusCode.NOT_FOUND
    error = await expect_rpc_error(download(root, digest="sha256:../../etc/passwd"))
    assert error.code is grpc.StatusCode.INVALID_ARGUMENT


async def test_a_deleted_payload_is_gone(root: Controller) -> None:
    await root.stub.UploadPayload(pieces())
    await root.stub.DeletePayload(payload_pb2.DeletePayloadRequest(digest=DIGEST))
    assert (await get_payload(root)).state == payload_pb2.PAYLOAD_STATE_ABSENT


@pytest.mark.parametrize(
    ("principal", "read", "uploaded"),
    [
        ("user:admin", grpc.StatusCode.NOT_FOUND, grpc.StatusCode.ABORTED),
        ("node:n1", grpc.StatusCode.NOT_FOUND, grpc.StatusCode.PERMISSION_DENIED),
        ("user:x", grpc.StatusCode.PERMISSION_DENIED, grpc.StatusCode.PERMISSION_DENIED),
    ],
)
async def test_machines_may_read_and_operators_may_upload(
    tmp_path: Path, principal: str, read: grpc.StatusCode, uploaded: grpc.StatusCode
) -> None:
    async with serve_root(tmp_path, access=AccessSection("enforce", ("user:admin",))) as root:
        metadata = (("souverix-principal", principal),)
        request = payload_pb2.DownloadPayloadRequest(digest=DIGEST)
        error = await expect_rpc_error(root.stub.DownloadPayload(request, metadata=metadata).read())
        assert error.code is read
        error = await expect_rpc_error(root.stub.UploadPayload(pieces(offset=1), metadata=metadata))
        assert error.code is uploaded


async def test_machines_in_other_subtrees_cannot_download(root: Controller) -> None:
    rights = PayloadAuthorizer(root.replica, root.host.blobs.owners.uploaded)
    methods = PayloadMethods(root.replica, root.host.payloads, rights, root.host.blobs, lambda _: None)
    request = payload_pb2.DownloadPayloadRequest(digest=DIGEST)
    with pytest.raises(AccessDenied, match="is not a descendant of global"):
        await anext(methods.download_payload(request, Caller("node:n1", "", issued_by="other")))
    for caller in (Caller("node:n1", "", issued_by="global"), Caller("user:x", "", issued_by="x")):
        with pytest.raises(PayloadNotFound):
            await anext(methods.download_payload(request, caller))
