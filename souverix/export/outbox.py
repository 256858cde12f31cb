"""Batches records and checkpoints into Kafka transactions."""

import asyncio
import json
import logging
import time
from collections import Counter
from collections.abc import Iterable, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any

from souverix.export.metrics import ExportMetrics
from souverix.export.port import KafkaConnection, Record, Topic

#: A transaction takes about as long with one record as with hundreds, so records are batched by time.
COMMIT_INTERVAL_S = 1.0

#: A batch of this size is committed early, and accepts no more records. At most two batches exist at a time.
MAX_BATCH_BYTES = 4 * 1024 * 1024

#: The checkpoint that names the active instance, and the path of its domain.
HEARTBEAT = "heartbeat"

#: The checkpoint that stops the exporter of a retired domain (see `withdrawals`).
RETIRED = "retired"

_log = logging.getLogger(__name__)


@dataclass(slots=True)
class _Batch:
    records: list[Record] = field(default_factory=list)
    checkpoints: dict[str, object] = field(default_factory=dict)
    as_of_s: dict[Topic, float] = field(default_factory=dict)
    size_bytes: int = 0
    full: asyncio.Event = field(default_factory=asyncio.Event)
    taken: asyncio.Event = field(default_factory=asyncio.Event)
    committed: asyncio.Event = field(default_factory=asyncio.Event)


class Outbox:
    """A bounded buffer in front of Kafka. `source` is the exporter's identity, with which all its keys start."""

    def __init__(self, kafka: KafkaConnection, source: str, metrics: ExportMetrics) -> None:
        self._kafka = kafka
        self._source = source
        self._metrics = metrics
        self._batch = _Batch()
        #: When a feed last added a record or confirmed that its topic is complete, in seconds since the epoch.
        self.progress_s = time.time()

    async def put(self, records: Iterable[Record], checkpoints: Mapping[str, object]) -> None:
        """Adds records and checkpoints (JSON values, by name) to one transaction. Waits while the buffer is full."""
        while self._batch.full.is_set():
            await self._batch.taken.wait()
        batch = self._batch
        for record in records:
            batch.records.append(record)
            batch.size_bytes += record.size_bytes
            self.progress_s = time.time()
        batch.checkpoints.update(checkpoints)
        if batch.size_bytes >= MAX_BATCH_BYTES:
            batch.full.set()

    def mark_complete(self, topic: Topic, as_of_s: float) -> None:
        """Notes that the records added so far bring `topic` up to `as_of_s`. The lag drops when they are committed."""
        self._batch.as_of_s[topic] = as_of_s
        self.progress_s = time.time()

    async def flush(self) -> None:
        """Waits until everything added so far has been committed."""
        await self._batch.committed.wait()

    async def run(self) -> None:
        """Commits batches until it is cancelled. Raises `KafkaFailure`."""
        while True:
            with suppress(TimeoutError):
                async with asyncio.timeout(COMMIT_INTERVAL_S):
                    await self._batch.full.wait()
            batch, self._batch = self._batch, _Batch()
            batch.taken.set()
            if batch.records or batch.checkpoints:
                await self._commit(batch)
            self._metrics.as_of_s.update(batch.as_of_s)
            batch.committed.set()

    async def _commit(self, batch: _Batch) -> None:
        checkpoints = [
            Record(Topic.CHECKPOINTS, f"{self._source}/{name}", json.dumps(value).encode())
            for name, value in batch.checkpoints.items()
        ]
        await self._kafka.commit(batch.records + checkpoints)
        self._metrics.last_commit_s = time.monotonic()
        for topic, count in Counter(record.topic for record in batch.records).items():
            self._metrics.count_records(count, topic)


async def read_checkpoints(kafka: KafkaConnection, source: str) -> dict[str, Any]:
    """Returns an exporter's committed checkpoints by name, without any invalid ones. Raises `KafkaFailure`."""
    values = {name: value async for name, value in kafka.read(Topic.CHECKPOINTS, f"{source}/")}
    checkpoints = {}
    for name, value in values.items():
        if value is not None:
            try:
                checkpoints[name] = _parse_checkpoint(name, value)
            except (ValueError, RecursionError) as error:
                _log.error("ignoring invalid checkpoint %s/%s: %s", source, name, error)
    return checkpoints


def _parse_checkpoint(name: str, value: bytes) -> Any:
    """Parses a heartbeat, a retirement, an audit stream's position, or a feed's checkpoint. Raises `ValueError`."""
    checkpoint = json.loads(value)
    match name.split("/"), checkpoint:
        case (["heartbeat"], {"instance": str()}) | (["retired"], {"by": str()}):
            return checkpoint
        case ["positions", _, _, _, _], [int(sequence), int()]:
            if 0 < sequence < 2**63:
                return checkpoint
        case [topic], {"layout": {"id": _, "partitions": _}, "token": str(), "as_of_s": float()}:
            if topic in set(Topic):
                return checkpoint
    raise ValueError("it does not have the expected fields")
