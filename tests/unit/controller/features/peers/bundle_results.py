"""Reads the result of an export or an import."""

from typing import Any

from souverix.v1 import controller_pb2


async def result_of(call: Any) -> controller_pb2.ImportResult:
    result: controller_pb2.ImportResult
    [result] = [reply.result async for reply in call if reply.HasField("result")]
    return result
