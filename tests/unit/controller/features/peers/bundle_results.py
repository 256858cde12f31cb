"""Reads the result of an export or an import."""

from __future__ import annotations

from typing import Any

from souverix.v1 import controller_pb2


async def result_of(call: Any) -> controller_pb2.ImportResult:
    *_, last = [reply async for reply in call]
    result: controller_pb2.ImportResult = last.result
    return result
