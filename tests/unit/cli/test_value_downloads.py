"""Blobs are downloaded in chunks and verified."""

import hashlib
import os
from pathlib import Path

import grpc

from souverix.cli.exit_codes import ExitCode
from souverix.v1 import node_pb2
from tests.unit.cli.conftest import Serve
from tests.unit.cli.scripted import ErrorReply, ScriptedController, ctl

CONTENT = b"a" * 1000 + b"b" * 500


DIGEST = f"sha256:{hashlib.sha256(CONTENT).hexdigest()}"


def piece(offset: int, data: bytes) -> node_pb2.DownloadBlobResponse:
    return node_pb2.DownloadBlobResponse(offset=offset, data=data, size_bytes=len(CONTENT))


async def test_interrupted_download_resumes(serve: Serve, controller: ScriptedController, tmp_path: Path) -> None:
    held = node_pb2.Node(id="n1")
    held.inventory.blobs.add(name="packages", digest=DIGEST, size_bytes=len(CONTENT))
    controller.on(node_pb2.GetNodeRequest, node_pb2.GetNodeResponse(node=held))
    controller.on(
        node_pb2.DownloadBlobRequest,
        [piece(0, CONTENT[:1000]), ErrorReply(grpc.StatusCode.UNAVAILABLE)],
        [piece(1000, CONTENT[1000:])],
    )
    target = tmp_path / "packages"
    address = await serve(controller)
    result = await ctl("get", "blob", "n1", "--out", str(target), "--server", address)
    assert result.exit_code == ExitCode.OK, result.err
    assert target.read_bytes() == CONTENT
    offsets = [request.offset for request in controller.requests(node_pb2.DownloadBlobRequest)]
    assert offsets == [0, 1000]
    again = await ctl("get", "blob", DIGEST, "--out", str(target), "--server", address)
    assert again.exit_code == ExitCode.USAGE
    assert target.read_bytes() == CONTENT


async def test_data_that_does_not_match_the_digest_is_not_returned(
    serve: Serve, controller: ScriptedController, tmp_path: Path
) -> None:
    controller.on(node_pb2.DownloadBlobRequest, [piece(0, b"x" * len(CONTENT))])
    target = tmp_path / "value"
    address = await serve(controller)
    to_file = await ctl("get", "blob", DIGEST, "--out", str(target), "--server", address)
    to_stdout = await ctl("get", "blob", DIGEST, "--server", address)
    assert to_file.exit_code == to_stdout.exit_code == ExitCode.NOT_INTACT
    assert os.listdir(tmp_path) == []
    assert to_stdout.out == ""
