"""A model of Kafka's transactions and fencing for the virtual clock. tests/release/kafka tests the real thing."""

import asyncio
import uuid
from collections.abc import AsyncIterator, Callable, Mapping, Sequence
from typing import Literal

from souverix.export.port import KafkaFailure, Record, Topic, TopicInfo

#: What happens to a transaction. If it is "unacknowledged", it is committed but the writer sees a failure.
Outcome = Literal["committed", "aborted", "unacknowledged"]


class MemoryKafka:
    """The committed contents of a cluster."""

    def __init__(self) -> None:
        self.topics: dict[Topic, TopicInfo] = {}
        self.records: list[Record] = []
        #: All writers of each transactional ID. Only the last is not fenced.
        self.writers: dict[str, list[_Connection]] = {}
        #: While this is cleared, commits hang.
        self.available = asyncio.Event()
        self.available.set()
        self.decide_outcome: Callable[[Sequence[Record]], Outcome] = lambda records: "committed"

    def connect(self, _settings: object, transactional_id: str) -> _Connection:
        return _Connection(self, transactional_id)

    def list_records(self, topic: Topic) -> list[Record]:
        return [record for record in self.records if record.topic is topic]

    def compact(self, topic: Topic) -> dict[str, Record]:
        """Returns the records that compaction would keep, by key."""
        latest = {record.key: record for record in self.list_records(topic)}
        return {key: record for key, record in latest.items() if record.value is not None}

    def recreate_topic(self, topic: Topic) -> None:
        # confluent-kafka 2.16.2 formats topic IDs in standard Base64, so they can contain slashes.
        self.topics[topic] = TopicInfo(f"a/{uuid.uuid4().hex}", 12, 1_000_000)
        self.records = [record for record in self.records if record.topic is not topic]


class _Connection:
    def __init__(self, kafka: MemoryKafka, transactional_id: str) -> None:
        self._kafka = kafka
        self._writers = kafka.writers.setdefault(transactional_id, [])

    async def describe_topics(self) -> Mapping[Topic, TopicInfo]:
        return dict(self._kafka.topics)

    async def start_writing(self) -> Mapping[Topic, TopicInfo]:
        for topic in set(Topic) - set(self._kafka.topics):
            self._kafka.recreate_topic(topic)
        self._writers.append(self)
        return await self.describe_topics()

    async def commit(self, records: Sequence[Record]) -> None:
        await asyncio.sleep(0.063)
        await self._kafka.available.wait()
        outcome = self._kafka.decide_outcome(records) if self._writers[-1] is self else "aborted"
        if outcome != "aborted":
            self._kafka.records += records
        if outcome != "committed":
            raise KafkaFailure("another instance has started, or the transaction timed out")

    async def read(self, topic: Topic, key_prefix: str) -> AsyncIterator[tuple[str, bytes | None]]:
        for record in self._kafka.list_records(topic):
            if record.key.startswith(key_prefix):
                yield record.key.removeprefix(key_prefix), record.value

    async def close(self) -> None:
        pass
