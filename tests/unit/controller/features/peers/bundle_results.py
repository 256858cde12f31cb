"""Reads the result of an export or an import."""

from typing import Any

from souverix.v1 import controller_pb2


async def result_of(call: Any) -> controller_pb2.ImportResult:
    results: list[controller_pb2.ImportResult] = [reply.result async for reply in call if reply.HasField("result")]
    [result] = results
    return result
