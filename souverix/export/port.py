"""The topics, and the operations that the exporter needs from Kafka. `kafka` contains the implementation."""

import enum
from collections.abc import AsyncIterator, Mapping, Sequence
from typing import NamedTuple, Protocol


class Topic(enum.StrEnum):
    """A topic name, without the configured prefix. All topics except `AUDIT` are compacted."""

    NODES = "nodes"
    POLICIES = "policies"
    ROLLOUTS = "rollouts"
    CONFLICTS = "conflicts"
    AUDIT = "audit"
    #: The exporters' resume tokens, audit positions and heartbeats.
    CHECKPOINTS = "checkpoints"


#: The topics that mirror the current state of resources.
STATE_TOPICS = (Topic.NODES, Topic.POLICIES, Topic.ROLLOUTS, Topic.CONFLICTS)


class TopicInfo(NamedTuple):
    """The properties of a topic that affect its contents."""

    #: Kafka's topic ID, which changes if the topic is deleted and created again.
    id: str
    partitions: int
    #: The largest `Record.size_bytes` that the topic accepts.
    max_record_bytes: int


class Record(NamedTuple):
    """A Kafka record. A value of None is a tombstone, whereas compaction would keep an empty value forever."""

    topic: Topic
    key: str
    value: bytes | None
    headers: Sequence[tuple[str, str]] = ()

    @property
    def size_bytes(self) -> int:
        """The uncompressed size, without Kafka's framing. Keys and headers are ASCII."""
        header_bytes = sum(len(name) + len(value) for name, value in self.headers)
        return len(self.key) + len(self.value or b"") + header_bytes


class KafkaFailure(Exception):
    """Kafka is unavailable, is misconfigured, or rejected an operation. The connection must not be used again."""


class KafkaConnection(Protocol):
    """A connection to Kafka. Every method except `close` raises `KafkaFailure`."""

    async def describe_topics(self) -> Mapping[Topic, TopicInfo]:
        """Validates and returns the topics that exist."""

    async def start_writing(self) -> Mapping[Topic, TopicInfo]:
        """Creates missing topics, fences all earlier writers with the same transactional ID, and returns the topics."""

    async def commit(self, records: Sequence[Record]) -> None:
        """Writes records in one transaction. After a failure, either all of them or none have been committed."""

    def read(self, topic: Topic, key_prefix: str) -> AsyncIterator[tuple[str, bytes | None]]:
        """Yields the key, without the prefix, and the value of each matching record committed before this call."""

    async def close(self) -> None:
        """Releases the connection, and tries to abort its open transaction."""
