"""A gRPC echo server that prints its port: `python -m tools.benchmarks.bare_streams`."""

import asyncio
import contextlib
import subprocess
import sys
from collections.abc import AsyncIterator, Iterator
from typing import Any

import grpc
import uvloop

#: The method answers each message with the bytes of the first one.
SERVICE = "benchmark.Bare"
ANSWER = f"/{SERVICE}/Answer"


@contextlib.contextmanager
def bare_server() -> Iterator[str]:
    """Runs a bare server and returns its address."""
    process = subprocess.Popen(
        [sys.executable, "-P", "-m", "tools.benchmarks.bare_streams"], stdout=subprocess.PIPE, text=True
    )
    try:
        if process.stdout is None:
            raise RuntimeError("the bare server has no output")
        yield f"127.0.0.1:{int(process.stdout.readline())}"
    finally:
        process.kill()
        process.wait()


async def _echo(requests: AsyncIterator[bytes], context: Any) -> AsyncIterator[bytes]:
    reply: bytes | None = None
    async for request in requests:
        reply = reply or request
        yield reply


async def _serve() -> None:
    server = grpc.aio.server()
    server.add_generic_rpc_handlers(
        [grpc.method_handlers_generic_handler(SERVICE, {"Answer": grpc.stream_stream_rpc_method_handler(_echo)})]
    )
    port = server.add_insecure_port("127.0.0.1:0")
    await server.start()
    print(port, flush=True)
    await asyncio.Event().wait()


if __name__ == "__main__":
    uvloop.run(_serve())
