"""Withdraws the records of retired domains from the state topics.

A retired domain's own exporter may be gone, or its controller may never learn of the retirement. Every exporter
therefore withdraws the retired domains in its subtree, on the evidence of its own controller. Silence is no evidence,
so the records of a disconnected domain stay. Two subtrees can use the same domain ID, so the retired domain must also
have the path that the exporter's heartbeat states.

Each key keeps one writer, because a withdrawal uses the transactional ID of the retired domain, which fences that
domain's exporter. The steps can be interrupted and repeated:

1. Write the `RETIRED` checkpoint, which stops the domain's exporter from writing again.
2. Write a tombstone for each of the domain's keys.
3. Delete the checkpoints of the domain's state topics. As long as they exist, the withdrawal is incomplete.

A restore or a revocation can undo a retirement. The exporter that wrote the `RETIRED` checkpoint then deletes it.
"""

import asyncio
import json
import logging
import math
import time
from collections import defaultdict
from collections.abc import AsyncGenerator, Callable, Mapping
from contextlib import asynccontextmanager
from dataclasses import dataclass
from itertools import batched

from souverix.client import AsyncClient, ClientError, Context
from souverix.export.events import EventEncoder
from souverix.export.feeds import read_live_names
from souverix.export.metrics import ExportMetrics
from souverix.export.outbox import HEARTBEAT, RETIRED, read_checkpoints
from souverix.export.port import STATE_TOPICS, KafkaConnection, KafkaFailure, Record, Topic
from souverix.export.settings import ExportSettings
from souverix.formatting import format_count
from souverix.v1 import domain_pb2

#: How often known retirements are compared with Kafka again, in case a retired domain has got an exporter since.
RECHECK_INTERVAL_S = 3600.0

#: Keeps a transaction at about 2 MiB.
MAX_TOMBSTONES_PER_TRANSACTION = 5000

_log = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True)
class Withdrawals:
    """Follows the retirements in the subtree of one exporter."""

    settings: ExportSettings
    context: Context
    trust_domain: str
    metrics: ExportMetrics
    #: Opens a connection with the transactional ID of a domain's exporter.
    connect: Callable[[str], KafkaConnection]

    async def run(self, poll_interval_s: float) -> None:
        """Polls the controller until it is cancelled. Failures are logged and retried."""
        applied: dict[str, list[str]] | None = None
        recheck_s = math.inf
        while True:
            await asyncio.sleep(poll_interval_s)
            try:
                retired = await self._fetch_retired()
                if retired != applied or time.monotonic() >= recheck_s:
                    await self._apply(retired)
                    applied, recheck_s = retired, time.monotonic() + RECHECK_INTERVAL_S if retired else math.inf
            except ClientError as error:
                _log.debug("failed to list the retired domains: %s", error)  # The feeds report the same failure.
            except KafkaFailure as error:
                _log.error("failed to withdraw the records of retired domains; retrying: %s", error)

    @asynccontextmanager
    async def _open(self, domain: str) -> AsyncGenerator[KafkaConnection]:
        kafka = self.connect(domain)
        try:
            yield kafka
        finally:
            await kafka.close()

    async def _fetch_retired(self) -> dict[str, list[str]]:
        """Returns the path of each retired domain, by ID."""
        request = domain_pb2.ListDomainsRequest(domain=self.settings.domain, include_subtree=True, retired=True)
        async with AsyncClient(self.context, _log.debug) as client:
            return {domain.id: list(domain.path) for domain in (await client.fetch_all(request)).domains}

    async def _apply(self, retired: Mapping[str, list[str]]) -> None:
        async with self._open(self.settings.domain) as kafka:
            if Topic.CHECKPOINTS not in await kafka.describe_topics():
                return
            names_by_domain = defaultdict(set)
            for key in await read_live_names(kafka, Topic.CHECKPOINTS, self.trust_domain):
                domain, _, name = key.partition("/")
                names_by_domain[domain].add(name)
            for domain, names in sorted(names_by_domain.items()):
                if domain in retired:
                    if not names.isdisjoint(STATE_TOPICS) and await self._is_exported(kafka, domain, retired[domain]):
                        await self._withdraw(domain)
                elif RETIRED in names and await self._is_own_withdrawal(kafka, domain):
                    await self._undo_withdrawal(domain)

    async def _is_exported(self, kafka: KafkaConnection, domain: str, path: list[str]) -> bool:
        """Returns whether the keys of `domain` belong to the domain with this path, and not to a namesake."""
        checkpoints = await read_checkpoints(kafka, f"{self.trust_domain}/{domain}")
        if (exported_path := checkpoints.get(HEARTBEAT, {}).get("path")) is None:
            # A 0.1.0 exporter states no path, and only the root knows which domain owns an ID.
            return path[:1] == [self.settings.domain]
        return exported_path == path and self.settings.domain in path

    async def _is_own_withdrawal(self, kafka: KafkaConnection, domain: str) -> bool:
        """Another exporter's controller may know of a retirement that has not reached this one."""
        checkpoints = await read_checkpoints(kafka, f"{self.trust_domain}/{domain}")
        return checkpoints.get(RETIRED) == {"by": self.settings.domain}

    async def _withdraw(self, domain: str) -> None:
        source, key_count = f"{self.trust_domain}/{domain}", 0
        async with self._open(domain) as kafka:
            topics = await kafka.start_writing()
            marker = json.dumps({"by": self.settings.domain}).encode()
            await kafka.commit([Record(Topic.CHECKPOINTS, f"{source}/{RETIRED}", marker)])
            for topic in STATE_TOPICS:
                max_record_bytes = topics[topic].max_record_bytes
                encoder = EventEncoder(topic, source, self.settings.format, max_record_bytes, self.metrics)
                live_names = await read_live_names(kafka, topic, source)
                for names in batched(live_names, MAX_TOMBSTONES_PER_TRANSACTION, strict=False):
                    await kafka.commit([encoder.encode(name, None) for name in names])
                key_count += len(live_names)
            await kafka.commit(_build_checkpoint_tombstones(source, *STATE_TOPICS))
        _log.info("domain %s is retired; deleted its %s", domain, format_count(key_count, "key"))

    async def _undo_withdrawal(self, domain: str) -> None:
        async with self._open(domain) as kafka:
            await kafka.start_writing()
            await kafka.commit(_build_checkpoint_tombstones(f"{self.trust_domain}/{domain}", RETIRED, *STATE_TOPICS))
        _log.warning("domain %s is no longer retired, so its exporter can continue", domain)


def _build_checkpoint_tombstones(source: str, *names: str) -> list[Record]:
    return [Record(Topic.CHECKPOINTS, f"{source}/{name}", None) for name in names]
