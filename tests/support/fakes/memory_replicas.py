"""An in-memory replica registry, for replicas that share a SQLite log instead of etcd."""

import asyncio
from collections.abc import Callable

from souverix.etcdrpc.etcdrpc_pb2 import Member


class MemoryReplicas:
    """Implements the registry of `EtcdReplicas`. It has no etcd members, and its watch never reports a change."""

    def __init__(self) -> None:
        self._records: dict[str, bytes] = {}
        self._alive: set[str] = set()

    async def records(self, limit: int) -> list[bytes]:
        return [record for _, record in sorted(self._records.items())[:limit]]

    async def watch_records(self, notify: Callable[[], None]) -> None:
        await asyncio.Event().wait()

    async def put(self, replica: str, record: bytes) -> None:
        self._records[replica] = record

    async def delete(self, replica: str) -> None:
        del self._records[replica]

    async def keep_alive(self, replica: str, ttl_s: float) -> None:
        self._alive.add(replica)
        try:
            await asyncio.Event().wait()
        finally:
            self._alive.remove(replica)

    async def list_alive(self, limit: int) -> set[str]:
        return set(sorted(self._alive)[:limit])

    async def members(self) -> dict[str, Member]:
        return {}
