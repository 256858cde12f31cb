"""Benchmark: 128 MiB through `souverixctl port-forward`, over global, region, zone and relay to an agent, with TLS.

The baseline is the download of a new payload from global over the same hops, by a client that drops it. The forwarded
port must carry at least half of that, in its slower direction.
"""

from __future__ import annotations

import asyncio
import os
import socket
import statistics
import tempfile
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

from souverix.node.link.certificates import certificate_of
from souverix.payloads.download import download
from souverix.payloads.files import PIECE_BYTES
from souverix.trust.documents import sha256_digest
from souverix.trust.files import TrustFiles
from souverix.trust.identity import Kind
from souverix.v1 import payload_pb2
from tools.benchmarks.report import RUNS, report, rounded, say
from tools.lab.federation import LocalFederation
from tools.lab.processes import free_port
from tools.lab.tunnels import (
    ADMINS,
    RELAY,
    TREE,
    ZONE,
    allow,
    client_of,
    command_of,
    start_node,
    wait_for_node,
)
from tools.lab.waiting import wait_until

SIZE_MIB = 128
TARGET_RATIO = 0.5

_NODE = "n1"


def run() -> dict[str, Any]:
    """Returns the report: MiB a second in the slower direction."""
    with (
        tempfile.TemporaryDirectory(prefix="souverix-port-forward-") as scratch,
        LocalFederation(
            Path(scratch) / "federation", TREE, secured=True, admins=ADMINS
        ) as federation,
        socket.create_server(("127.0.0.1", 0)) as service,
    ):
        service.settimeout(60)
        port = _forward(federation, service)
        down, up, payload = [], [], []
        for _ in range(RUNS):
            content = os.urandom(SIZE_MIB * 2**20)
            payload.append(asyncio.run(_download_rate(federation, _upload(federation, content))))
            down.append(_forwarded_rate(port, service, content, is_to_node=True))
            up.append(_forwarded_rate(port, service, content, is_to_node=False))
            say(
                f"port-forward: {down[-1]:.0f} MiB/s down, {up[-1]:.0f} up; payload {payload[-1]:.0f}"
            )
    result = report(
        "port-forward",
        "MiB/s",
        min(down, up, key=statistics.median),
        {"payload": payload},
        to_node=rounded(statistics.median(down)),
        from_node=rounded(statistics.median(up)),
    )
    return result | {"reached": result["ratio"] >= TARGET_RATIO}


def _forward(federation: LocalFederation, service: socket.socket) -> int:
    """Starts all programs, and returns the local port that leads to the node's service."""
    federation.start_all()
    federation.start_relay(ZONE, RELAY)
    start_node(federation, _NODE, {"tunnels.ports.service": service.getsockname()[1]})
    allow(federation, "alice")
    wait_for_node(federation, _NODE)
    port = free_port(())
    arguments = ("port-forward", _NODE, "service", f"--local-port={port}")
    program = federation.start_program("forward", [*command_of(federation, "alice"), *arguments])
    service.accept()[0].close()  # The command tries the port.
    wait_until(lambda: f":{port}" in program.log_path.read_text(), "the local port")
    return port


def _forwarded_rate(
    port: int, service: socket.socket, content: bytes, *, is_to_node: bool
) -> float:
    """The time includes opening the tunnel, as that of a download includes its connections."""
    received = bytearray(len(content))
    began_s = time.perf_counter()
    with (
        socket.create_connection(("127.0.0.1", port), 60) as caller,
        service.accept()[0] as node,
        ThreadPoolExecutor(1) as thread,
        (node if is_to_node else caller).makefile("rb") as receiver,
    ):
        node.settimeout(60)  # Else an interrupted run would wait for its sender for ever.
        thread.submit((caller if is_to_node else node).sendall, content)
        receiver.readinto(received)
        took_s = time.perf_counter() - began_s
    assert received == content
    return SIZE_MIB / took_s


def _upload(federation: LocalFederation, content: bytes) -> str:
    digest = sha256_digest(content)

    def pieces() -> Iterator[payload_pb2.UploadPayloadRequest]:
        yield payload_pb2.UploadPayloadRequest(digest=digest, size_bytes=len(content), domain=ZONE)
        for at in range(0, len(content), PIECE_BYTES):
            yield payload_pb2.UploadPayloadRequest(data=content[at : at + PIECE_BYTES])

    with client_of(federation) as root:
        root.call(pieces)
    return digest


async def _download_rate(federation: LocalFederation, digest: str) -> float:
    files = TrustFiles.in_directory(federation.certificates.leaf(ZONE, Kind.NODE, _NODE))
    tls = certificate_of(files, _NODE, (Kind.NODE,)).agent_tls
    began_s = time.perf_counter()
    pieces = download([federation.relay_address(RELAY)], tls, digest, 0)
    assert sum([len(piece.data) async for piece in pieces]) == SIZE_MIB * 2**20
    return SIZE_MIB / (time.perf_counter() - began_s)
