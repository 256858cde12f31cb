"""Feeds, each of which follows one watch and fills one topic."""

import asyncio
import logging
import time
from abc import ABC, abstractmethod
from collections.abc import Mapping
from contextlib import aclosing
from dataclasses import dataclass, replace
from typing import Any

from grpc import StatusCode

from souverix.client import ApiError, AsyncClient, ClientError, Context
from souverix.client.client import list_changed
from souverix.export.audit_positions import AuditPositions, Position, get_stream_name
from souverix.export.events import EventEncoder
from souverix.export.metrics import ExportMetrics
from souverix.export.outbox import Outbox
from souverix.export.port import KafkaConnection, KafkaFailure, Topic, TopicInfo
from souverix.export.settings import ExportSettings
from souverix.formatting import format_count
from souverix.v1 import audit_pb2, conflict_pb2, export_pb2, node_pb2, policy_pb2, rollout_pb2

#: Delay before a failed operation is retried. It is longer than a new instance needs for its first heartbeat.
RETRY_DELAY_S = 5.0

#: A replica that sends no changes and whose bookmarks do not advance for this long has lost its event log.
STALLED_AFTER_S = 30.0

#: Interval between progress messages during a snapshot.
PROGRESS_INTERVAL_S = 5.0

#: The status codes for an expired and a malformed resume token.
_REJECTED_TOKEN_CODES = (StatusCode.OUT_OF_RANGE, StatusCode.INVALID_ARGUMENT)

_log = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True)
class Session:
    """What the feeds share while an instance is active. A session ends at the first Kafka failure."""

    settings: ExportSettings
    context: Context
    #: The exporter's identity, "{trust domain}/{domain}".
    source: str
    metrics: ExportMetrics
    kafka: KafkaConnection
    outbox: Outbox
    topics: Mapping[Topic, TopicInfo]
    #: The checkpoints that earlier sessions committed, by name.
    checkpoints: Mapping[str, Any]


class Feed(ABC):
    """Follows a watch from its checkpoint, across reconnects. Subclasses turn its replies into records."""

    def __init__(self, session: Session, topic: Topic, request: Any) -> None:
        settings, topic_info = session.settings, session.topics[topic]
        self._session = session
        self._topic = topic
        self._encoder = EventEncoder(
            topic, session.source, settings.format, topic_info.max_record_bytes, session.metrics
        )
        self._request = request
        request.domain, request.include_subtree = settings.domain, settings.include_subtree
        #: If any of these values changes, the records in the topic are outdated.
        self._layout = {**topic_info._asdict(), "format": settings.format}
        self._as_of_s = 0.0
        self._exported_count = 0
        checkpoint = session.checkpoints.get(topic)
        if checkpoint and checkpoint["layout"] == self._layout:
            request.resume_token, self._as_of_s = checkpoint["token"], checkpoint["as_of_s"]
        if self._as_of_s:
            session.outbox.mark_complete(topic, self._as_of_s)

    async def run(self) -> None:
        """Exports until it is cancelled, and retries if the controller fails. Raises `KafkaFailure`."""
        addresses = self._session.settings.controller.addresses
        preferred = addresses
        while True:
            try:
                # A new client for each stream starts with the preferred replica.
                context = replace(self._session.context, server=",".join(preferred))
                async with AsyncClient(context, _log.debug) as client:
                    is_stalled = await self._follow(client)
                if is_stalled:
                    _log.warning(
                        "%s: replica %s is not following its event log; trying another replica",
                        self._topic,
                        client.address,
                    )
                    preferred = tuple(sorted(preferred, key=client.address.__eq__))
                else:
                    preferred = addresses
            except ClientError as error:
                is_rejected = isinstance(error, ApiError) and error.code in _REJECTED_TOKEN_CODES
                if is_rejected and self._request.resume_token:
                    cause = error.message.partition(";")[0]
                    _log.warning("%s: starting a new snapshot: %s", self._topic, cause)
                    self._request.resume_token = ""
                else:
                    _log.warning("%s: the watch failed; retrying: %s", self._topic, error)
                    await asyncio.sleep(RETRY_DELAY_S)

    async def _follow(self, client: AsyncClient) -> bool:
        """Exports one stream. Returns True if the replica has stalled, and False when the stream ends."""
        outbox, request = self._session.outbox, self._request
        is_snapshot = not request.resume_token
        if is_snapshot:
            # The old token must not be used again once the snapshot has overwritten some of the records.
            await outbox.put((), self._build_checkpoint())
            self._start_snapshot()
        total = await self._count_items(client) if is_snapshot else None
        advanced_s = logged_s = time.monotonic()
        async with aclosing(client.stream(request)) as replies:
            async for reply in replies:
                if not reply.bookmark:
                    request.resume_token = reply.resume_token
                    await self._export(reply)
                    advanced_s = time.monotonic()
                    if is_snapshot and advanced_s - logged_s >= PROGRESS_INTERVAL_S:
                        logged_s = advanced_s
                        progress = f"{self._exported_count}" + (f" of {total}" if total else "")
                        _log.info("%s: snapshot in progress: %s records", self._topic, progress)
                    continue
                if is_snapshot:
                    await self._finish_snapshot()
                    is_snapshot = False
                request.resume_token = reply.resume_token
                as_of_s = reply.as_of_time.ToMilliseconds() / 1000
                if as_of_s and as_of_s != self._as_of_s:
                    self._as_of_s, advanced_s = as_of_s, time.monotonic()
                    outbox.mark_complete(self._topic, as_of_s)
                elif time.monotonic() - advanced_s > STALLED_AFTER_S:
                    return True
                await outbox.put((), self._build_checkpoint())
        return False

    async def _count_items(self, client: AsyncClient) -> int | None:
        """Returns the expected size of a snapshot, which the API provides only for nodes."""
        if self._topic is not Topic.NODES:
            return None
        request = node_pb2.ListNodesRequest(
            domain=self._request.domain, include_subtree=self._request.include_subtree, page_size=1
        )
        return (await client.call(request)).total_size

    def _build_checkpoint(self) -> dict[str, object]:
        token = self._request.resume_token
        return {self._topic: {"layout": self._layout, "token": token, "as_of_s": self._as_of_s}}

    def _start_snapshot(self) -> None:
        self._exported_count = 0

    async def _finish_snapshot(self) -> None:
        await self._session.outbox.flush()
        records = format_count(self._exported_count, "record")
        _log.info("%s: snapshot complete: %s", self._topic, records)

    @abstractmethod
    async def _export(self, reply: Any) -> None:
        """Adds the records for a reply that is not a bookmark to the outbox, together with the checkpoint."""


class StateFeed(Feed):
    """Mirrors one kind of resource in a compacted topic.

    Replies have no resume token until a snapshot is complete, so an interrupted snapshot starts again.
    """

    def __init__(self, session: Session, topic: Topic, request: Any) -> None:
        super().__init__(session, topic, request)
        self._snapshot_names: set[str] = set()

    def _start_snapshot(self) -> None:
        super()._start_snapshot()
        self._snapshot_names.clear()

    async def _export(self, reply: Any) -> None:
        changed = {resource.name: resource for resource in list_changed(reply)}
        if not reply.resume_token:
            self._snapshot_names.update(changed)
        for name in changed or [reply.deleted]:
            record = self._encoder.encode(name, changed.get(name))
            await self._session.outbox.put([record], {})
            self._exported_count += 1
        await self._session.outbox.put((), self._build_checkpoint())

    async def _finish_snapshot(self) -> None:
        """Deletes this exporter's keys that were not in the snapshot."""
        session = self._session
        await session.outbox.flush()
        stale_names = await read_live_names(session.kafka, self._topic, session.source) - self._snapshot_names
        self._snapshot_names.clear()
        for name in stale_names:
            await session.outbox.put([self._encoder.encode(name, None)], {})
        if stale_names:
            _log.info("%s: deleting %d keys that no longer exist", self._topic, len(stale_names))
        await super()._finish_snapshot()


class AuditFeed(Feed):
    """Appends each audit entry to the audit topic exactly once."""

    def __init__(self, session: Session) -> None:
        super().__init__(session, Topic.AUDIT, audit_pb2.WatchAuditEntriesRequest(from_oldest=True))
        # Positions belong to one topic ID, so that a new audit topic is filled from the oldest entry.
        topic_id = session.topics[Topic.AUDIT].id.replace("/", "_")
        self._prefix = f"positions/{topic_id}/"
        self._positions = AuditPositions(
            {
                name.removeprefix(self._prefix): Position(*value)
                for name, value in session.checkpoints.items()
                if name.startswith(self._prefix)
            }
        )

    async def _export(self, reply: Any) -> None:
        entry: audit_pb2.AuditEntry = reply.changed
        records, checkpoints = [], self._build_checkpoint()
        if not self._positions.is_repeat(entry):
            stream = get_stream_name(entry)
            checkpoints[self._prefix + stream], gaps = self._positions.advance(entry)
            for gap in gaps:
                self._report_gap(gap)
                records.append(self._encoder.encode(f"audit/{gap.stream}", gap))
            event_id = f"{stream}/{entry.sequence}/{entry.time.ToMilliseconds()}"
            records.append(self._encoder.encode(f"audit/{stream}", entry, event_id))
        await self._session.outbox.put(records, checkpoints)
        self._exported_count += len(records)

    def _report_gap(self, gap: export_pb2.AuditStreamGap) -> None:
        self._session.metrics.count_audit_gaps(1)
        problem = (
            f"entries {gap.first_sequence} to {gap.last_sequence} are not available"
            if gap.last_sequence
            else f"its controller was restored, so entries from {gap.first_sequence} on may be lost"
        )
        _log.warning("audit: gap in stream %s: %s", gap.stream, problem)


async def read_live_names(kafka: KafkaConnection, topic: Topic, prefix: str) -> set[str]:
    """Returns the rest of each key that starts with "{prefix}/", unless it is deleted. Raises `KafkaFailure`."""
    names: set[str] = set()
    async for name, value in kafka.read(topic, f"{prefix}/"):
        if value is None:
            names.discard(name)
        else:
            names.add(name)
    return names


def check_partitions(topic_prefix: str, topics: Mapping[Topic, TopicInfo], checkpoints: Mapping[str, Any]) -> None:
    """Raises `KafkaFailure` if partitions were added to a state topic since its checkpoint was written."""
    for topic, current in topics.items():
        old = checkpoints.get(topic, {}).get("layout")
        is_same_topic = topic is not Topic.AUDIT and old and old["id"] == current.id
        if is_same_topic and old["partitions"] != current.partitions:
            raise KafkaFailure(
                f"topic {topic_prefix}.{topic} grew from {old['partitions']} to {current.partitions} "
                "partitions, so outdated records would stay in their old partitions; set kafka.partitions "
                "and delete the topic, which the exporters then create and fill again"
            )


def create_feeds(session: Session) -> list[Feed]:
    """Returns the feed for every exported topic. Raises `KafkaFailure` if a topic cannot be continued."""
    check_partitions(session.settings.kafka.topic_prefix, session.topics, session.checkpoints)
    requests = {
        Topic.NODES: node_pb2.WatchNodesRequest(batch_changes=True),
        Topic.POLICIES: policy_pb2.WatchPoliciesRequest(),
        Topic.ROLLOUTS: rollout_pb2.WatchRolloutsRequest(),
        Topic.CONFLICTS: conflict_pb2.WatchConflictsRequest(include_resolved=True),
    }
    return [*(StateFeed(session, topic, request) for topic, request in requests.items()), AuditFeed(session)]
