"""A gRPC client that does nothing but keep one stream: `python -m tools.benchmarks.idle_stream ADDRESS METHOD
INTERVAL_S`.

It sends a byte in each interval and waits for the answer.
"""

from __future__ import annotations

import asyncio
import sys

import grpc.aio


async def _keep(address: str, method: str, interval_s: float) -> None:
    async with grpc.aio.insecure_channel(address) as channel:
        stream: grpc.aio.StreamStreamCall[bytes, bytes] = channel.stream_stream(method)()
        while True:
            await stream.write(b".")
            await stream.read()
            await asyncio.sleep(interval_s)


if __name__ == "__main__":
    asyncio.run(_keep(sys.argv[1], sys.argv[2], float(sys.argv[3])))
