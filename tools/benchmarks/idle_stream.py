"""An idle gRPC client with one stream: `python -m tools.benchmarks.idle_stream ADDRESS METHOD INTERVAL_S`.

It sends one byte per interval, and waits for the response.
"""

import asyncio
import sys

import grpc.aio


async def _keep_stream_open(address: str, method: str, interval_s: float) -> None:
    async with grpc.aio.insecure_channel(address) as channel:
        stream: grpc.aio.StreamStreamCall[bytes, bytes] = channel.stream_stream(method)()
        while True:
            await stream.write(b".")
            await stream.read()
            await asyncio.sleep(interval_s)


if __name__ == "__main__":
    asyncio.run(_keep_stream_open(sys.argv[1], sys.argv[2], float(sys.argv[3])))
