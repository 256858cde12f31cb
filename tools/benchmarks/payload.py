"""Benchmark: 50 nodes in a zone concurrently fetch a 200 MiB payload that was uploaded at the root.

Each node stores and verifies the payload, as an agent does. The baseline is 50 curl processes and a local nginx that
already has the file.

The payload must cross the link between the zone and the region once, not 50 times. The report also includes the results
of `tools.benchmarks.next_release`.
"""

import asyncio
import os
import shutil
import tempfile
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from functools import partial
from pathlib import Path
from typing import Any

import uvloop

from souverix.node.work.payloads import fetch
from souverix.payloads.download import OPTIONS, download
from souverix.payloads.files import CHUNK_BYTES
from souverix.trust.documents import sha256_digest
from souverix.v1 import payload_pb2, payload_pb2_grpc
from tools.benchmarks import next_release
from tools.benchmarks.deployment import BenchmarkFederation
from tools.benchmarks.report import build_report, print_progress, rounded
from tools.lab.channels import open_channel
from tools.lab.layout import DomainPlan, Setup
from tools.lab.processes import find_program, free_port, start_process
from tools.lab.tcp_proxy import TcpProxy

NODES = 50
SIZE_BYTES = 200 * 1024 * 1024

#: Each run moves 10 GiB through this machine.
RUNS = 3

_ROOT, _REGION, _ZONE = "global", "region-a", "edge-zone-a1"
_TREE = [
    DomainPlan(_ROOT, kind="global", level="global", log="sqlite"),
    DomainPlan(_REGION, _ROOT, kind="region", level="regional", log="sqlite"),
    DomainPlan(_ZONE, _REGION, log="sqlite"),
]


def run() -> dict[str, Any]:
    """Returns the report: the seconds until all nodes have the payload."""
    return uvloop.run(_measure()) | next_release.uplink() | next_release.memory()


async def _measure() -> dict[str, Any]:
    taken, baseline, carried = [], [], []
    with tempfile.TemporaryDirectory(prefix="souverix-payload-") as scratch:
        federation = BenchmarkFederation(Path(scratch) / "federation", _TREE, setup=Setup.PLAINTEXT)
        host, _, port = federation.address(_REGION).rpartition(":")
        nodes = Path(scratch) / "nodes"
        async with TcpProxy(host, int(port)) as uplink:
            federation.parent_addresses[federation.plan(_ZONE).controller] = [uplink.endpoint]
            with federation:
                await asyncio.to_thread(federation.start_all)
                for _ in range(RUNS):
                    content = os.urandom(SIZE_BYTES)
                    digest = await _upload(federation.address(_ROOT), content)
                    before_bytes = uplink.reply_bytes
                    source = partial(download, [federation.address(_ZONE)], lambda: None)
                    taken.append(await _took_s(nodes, partial(fetch, digest, source=source)))
                    carried.append((uplink.reply_bytes - before_bytes) / SIZE_BYTES)
                    baseline.append(await _nginx_s(Path(scratch) / "nginx", nodes, content))
                    print_progress(
                        f"payload: {taken[-1]:.1f} s, {carried[-1]:.3f} times over the uplink; "
                        f"nginx {baseline[-1]:.1f} s"
                    )
    return build_report(
        "payload",
        "s",
        taken,
        {"nginx": baseline},
        nodes=NODES,
        size_mib=SIZE_BYTES // 2**20,
        uplink_ratio=rounded(max(carried)),
    )


async def _took_s(nodes: Path, download_into: Callable[[Path], Awaitable[object]]) -> float:
    """Returns the time until every node has stored the payload in its own directory."""
    directories = [nodes / f"node-{number:02}" for number in range(NODES)]
    for directory in directories:
        directory.mkdir(parents=True)
    began_s = time.perf_counter()
    await asyncio.gather(*map(download_into, directories))
    took_s = time.perf_counter() - began_s
    stored = [file.stat().st_size for directory in directories for file in directory.iterdir()]
    assert stored == [SIZE_BYTES] * NODES
    await asyncio.to_thread(shutil.rmtree, nodes)
    return took_s


async def _upload(address: str, content: bytes) -> str:
    digest = sha256_digest(content)

    async def pieces() -> AsyncIterator[payload_pb2.UploadPayloadRequest]:
        yield payload_pb2.UploadPayloadRequest(digest=digest, size_bytes=len(content))
        for at in range(0, len(content), CHUNK_BYTES):
            yield payload_pb2.UploadPayloadRequest(data=content[at : at + CHUNK_BYTES])

    async with open_channel(address, OPTIONS, None) as channel:
        await payload_pb2_grpc.PayloadServiceStub(channel).UploadPayload(pieces())
    return digest


#: Uses private directories, because the package's default directories need root.
_NGINX = """
user root;
daemon off;
pid pid;
events {{}}
http {{
  access_log off;
  sendfile on;
  client_body_temp_path body;
  proxy_temp_path proxy;
  fastcgi_temp_path fastcgi;
  uwsgi_temp_path uwsgi;
  scgi_temp_path scgi;
  server {{ listen 127.0.0.1:{port}; root {directory}/files; }}
}}
"""


async def _nginx_s(directory: Path, nodes: Path, content: bytes) -> float:
    """Returns the time for 50 curl downloads from nginx, without verification."""
    files = directory / "files"
    files.mkdir(parents=True, exist_ok=True)
    await asyncio.to_thread((files / "payload").write_bytes, content)
    port = free_port(())
    url = f"http://127.0.0.1:{port}/payload"
    settings = directory / "nginx.conf"
    settings.write_text(_NGINX.format(port=port, directory=directory))
    command = [find_program("nginx"), "-p", str(directory), "-c", str(settings), "-e", "stderr"]
    server = start_process(directory, "nginx", command)
    try:
        await _curl("--head", "--retry", "50", "--retry-connrefused", "--retry-delay", "1", url)
        return await _took_s(nodes, lambda node: _curl("-o", str(node / "payload"), url))
    finally:
        server.stop()


async def _curl(*arguments: str) -> None:
    command = (find_program("curl"), "--silent", "--fail", *arguments)
    process = await asyncio.create_subprocess_exec(*command, stdout=asyncio.subprocess.DEVNULL)
    assert await process.wait() == 0, command
