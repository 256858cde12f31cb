"""The exporter's Kafka connection copes with the behaviour of real brokers and client libraries."""

import asyncio
import random
import subprocess
import threading
from collections.abc import AsyncGenerator
from pathlib import Path
from unittest.mock import AsyncMock

import pytest
from cloudevents.core.bindings.kafka import KafkaMessage, from_binary_event
from confluent_kafka import Producer
from confluent_kafka.admin import AdminClient

from souverix.export import kafka
from souverix.export.port import KafkaFailure, Record, Topic, TopicInfo
from souverix.export.settings import KafkaSection
from souverix.v1.node_pb2 import Node
from tests.conftest import find_program
from tests.release.kafka.exporters import STOP_TIMEOUT_S
from tests.release.kafka.topics import (
    SOURCE,
    Connect,
    configure_topic,
    consume,
    create_encoder,
    read_back,
    wait_for_results,
)
from tools.lab.kafka import JAVA_FLAGS, KafkaCluster
from tools.lab.waiting import DEADLINE_S, until, wait_until

JAVA_PARTITIONER = """
import org.apache.kafka.clients.producer.internals.BuiltInPartitioner;

class Partitions {
    public static void main(String[] keys) {
        for (String key : keys) System.out.println(BuiltInPartitioner.partitionForKey(key.getBytes(), 12));
    }
}
"""


def record(key: str, value: bytes = b"value") -> Record:
    return Record(Topic.NODES, key, value)


def open_transaction(cluster: KafkaCluster, topic: str, transactional_id: str, timeout_ms: int) -> Producer:
    """Writes a record without committing it."""
    producer = Producer(
        {
            "bootstrap.servers": cluster.bootstrap_servers,
            "transactional.id": transactional_id,
            "transaction.timeout.ms": timeout_ms,
        }
    )
    producer.init_transactions(DEADLINE_S)
    producer.begin_transaction()
    producer.produce(topic, b"value", "uncommitted")
    assert producer.flush(DEADLINE_S) == 0
    return producer


async def test_read_ends_at_commit_markers_and_on_empty_partitions(connect: Connect) -> None:
    connection = connect(partitions=12)
    await connection.start_writing()
    assert await read_back(connection) == []

    # This is larger than the 4,095 characters that fit into a consumer offset's metadata.
    token = b"t" * 10_000
    await connection.commit([record("a/1"), record("ab/2")])
    await connection.commit([record("a/1", token)])

    own = [item async for item in connection.read(Topic.NODES, "a/")]
    assert own == [("1", b"value"), ("1", token)]


async def test_read_waits_for_records_behind_another_producers_transaction(
    connect: Connect, cluster: KafkaCluster, prefix: str
) -> None:
    connection = connect()
    await connection.start_writing()
    await connection.commit([record("before")])
    other = open_transaction(cluster, f"{prefix}.nodes", f"{prefix}.other", 300_000)
    await connection.commit([record("behind")])

    records = connection.read(Topic.NODES, "")
    assert await anext(records) == ("before", b"value")
    following = asyncio.ensure_future(anext(records, None))
    # The reader gets time to reach the apparent end of the partition, where an ordinary consumer stops.
    await asyncio.wait([following], timeout=2)
    assert [message.key() for message in consume(cluster, f"{prefix}.nodes")] == [b"before"]
    other.abort_transaction(DEADLINE_S)

    assert await following == ("behind", b"value")
    assert await anext(records, None) is None


async def test_new_instance_aborts_its_predecessors_transaction(
    connect: Connect, cluster: KafkaCluster, prefix: str
) -> None:
    await connect().start_writing()
    open_transaction(cluster, f"{prefix}.nodes", f"{prefix}.{SOURCE}", 600_000)

    successor = connect()
    await successor.start_writing()
    await successor.commit([record("new")])

    assert await read_back(successor) == [("new", b"value")]


async def test_fenced_instance_commits_nothing(connect: Connect, capfd: pytest.CaptureFixture[str]) -> None:
    old, new = connect(), connect()
    await old.start_writing()
    await new.start_writing()

    with pytest.raises(KafkaFailure, match="another instance has started"):
        await old.commit([record("old")])
    await new.commit([record("new")])

    assert await read_back(new) == [("new", b"value")]
    assert "FATAL" not in capfd.readouterr().err


async def test_broker_failure_during_a_transaction_is_named(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(kafka, "TRANSACTION_TIMEOUT_S", 4)
    # librdkafka's built-in broker stops together with this client. It cannot describe topics.
    broker_host = Producer({"test.mock.num.brokers": 1})
    (broker,) = broker_host.list_topics("souverix.nodes", timeout=DEADLINE_S).brokers.values()
    connection = kafka.ConfluentConnection(KafkaSection(brokers=(f"{broker.host}:{broker.port}",), tls=False), "test")
    topics = dict.fromkeys(Topic, TopicInfo("id", 1, kafka.MIN_MESSAGE_BYTES))
    monkeypatch.setattr(connection, "describe_topics", AsyncMock(return_value=topics))
    try:
        await connection.start_writing()
        await connection.commit([record("first")])
        del broker_host

        with pytest.raises(KafkaFailure, match="Connection refused"):
            await connection.commit([record("second")])
    finally:
        await connection.close()


async def test_new_connection_continues_after_transaction_timeout(
    connect: Connect, cluster: KafkaCluster, prefix: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    class PausedProducer(Producer):
        """Stalls before it commits, until the broker has aborted the transaction."""

        def __init__(self, config: dict[str, object]) -> None:
            super().__init__(config | {"transaction.timeout.ms": 5000})

        def commit_transaction(self, timeout: float = -1) -> None:
            self.flush(DEADLINE_S)
            log = cluster.processes[0].log_path
            rollback = f"rollback of ongoing transaction for transactionalId {prefix}."
            wait_until(lambda: rollback in log.read_text(), "the transaction times out")
            super().commit_transaction(timeout)

    paused = connect()
    with monkeypatch.context() as patch:
        patch.setattr(kafka, "Producer", PausedProducer)
        await paused.start_writing()
    with pytest.raises(KafkaFailure, match="the transaction timed out"):
        await paused.commit([record("late")])

    resumed = connect()
    await resumed.start_writing()
    await resumed.commit([record("retried")])
    assert await read_back(resumed) == [("retried", b"value")]


async def test_unanswered_metadata_request_is_retried(
    connect: Connect, cluster: KafkaCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    connection = connect()
    topics = await connection.start_writing()
    monkeypatch.setattr(kafka, "REQUEST_TIMEOUT_S", 3.0)

    cluster.processes[0].pause()
    request = asyncio.ensure_future(connection.describe_topics())
    await asyncio.wait([request], timeout=4)
    cluster.processes[0].resume()

    assert await request == topics


async def test_no_thread_outlives_a_connection_to_a_frozen_broker(connect: Connect, cluster: KafkaCluster) -> None:
    """Python waits for these threads when it exits."""
    threads = set(threading.enumerate())
    connection = connect()
    await connection.start_writing()
    await connection.commit([record("first")])
    records = connection.read(Topic.NODES, "")
    assert isinstance(records, AsyncGenerator)
    await anext(records)

    cluster.processes[0].pause()
    try:
        for operation in (connection.commit([record("second")]), connection.describe_topics()):
            with pytest.raises(TimeoutError):
                await asyncio.wait_for(operation, 0.5)
        async with asyncio.timeout(STOP_TIMEOUT_S):
            await records.aclose()
            await connection.close()
            await until(lambda: set(threading.enumerate()) <= threads)
    finally:
        cluster.processes[0].resume()


async def test_record_that_the_client_rejects_fails_the_whole_transaction(connect: Connect) -> None:
    connection = connect()
    await connection.start_writing()

    with pytest.raises(KafkaFailure, match="too large"):
        await connection.commit([record("small"), record("large", bytes(2_000_000))])

    successor = connect()
    await successor.start_writing()
    assert await read_back(successor) == []


async def test_lowered_topic_limit_fails_the_transaction_and_then_applies(
    connect: Connect, admin: AdminClient, prefix: str
) -> None:
    connection = connect()
    await connection.start_writing()
    configure_topic(admin, f"{prefix}.nodes", {"max.message.bytes": "4096"})
    incompressible = random.Random(0).randbytes

    with pytest.raises(KafkaFailure, match="too large"):
        await connection.commit([record("small"), record("large", incompressible(10_000))])

    successor = connect()
    limit_bytes = (await successor.start_writing())[Topic.NODES].max_record_bytes
    # Brokers apply the limit to batches, so small records can exceed it too.
    sizes_bytes = [limit_bytes - 1, *[100] * 500, limit_bytes - 1, limit_bytes - 1]
    records = [record("k", incompressible(size_bytes)) for size_bytes in sizes_bytes]
    await successor.commit(records)
    assert await read_back(successor) == [(sent.key, sent.value) for sent in records]


async def test_largest_allowed_record_is_accepted_and_read_back(
    connect: Connect, admin: AdminClient, prefix: str
) -> None:
    await connect().start_writing()
    configure_topic(admin, f"{prefix}.nodes", {"max.message.bytes": "8000000"})
    connection = connect()
    limit_bytes = (await connection.start_writing())[Topic.NODES].max_record_bytes
    value = random.Random(0).randbytes(limit_bytes - 1)

    await connection.commit([record("k", value)])

    assert await read_back(connection) == [("k", value)]


async def test_compaction_removes_a_deleted_resource(
    connect: Connect, cluster: KafkaCluster, admin: AdminClient, prefix: str
) -> None:
    connection, encode = connect(), create_encoder().encode
    await connection.start_writing()
    eager = {"segment.ms": "1", "delete.retention.ms": "1", "min.cleanable.dirty.ratio": "0.0"}
    configure_topic(admin, f"{prefix}.nodes", eager)
    await connection.commit([encode(name, Node(name=name)) for name in ("kept", "deleted")])
    await connection.commit([encode("deleted", None)])

    async def is_compacted() -> bool:
        # Kafka compacts only closed segments, and a write closes the current one.
        await connection.commit([encode("other", Node(name="other"))])
        keys = {key for key, _ in await read_back(connection)}
        return keys == {f"{SOURCE}/kept", f"{SOURCE}/other"}

    await until(is_compacted, "the key and its tombstone disappear")


async def test_deleted_topic_is_recreated_by_the_exporter_and_not_by_the_broker(
    connect: Connect, admin: AdminClient, prefix: str
) -> None:
    connection = connect()
    old = (await connection.start_writing())[Topic.NODES]
    wait_for_results(admin.delete_topics([f"{prefix}.nodes"]))
    wait_until(lambda: f"{prefix}.nodes" not in admin.list_topics().topics, "the deletion")

    with pytest.raises((KafkaFailure, TimeoutError)):
        await asyncio.wait_for(connection.commit([record("lost")]), 2)
    assert Topic.NODES not in await connect().describe_topics()

    assert (await connect().start_writing())[Topic.NODES].id != old.id


@pytest.mark.parametrize(
    ("topic", "setting", "value", "advice"),
    [
        ("nodes", "cleanup.policy", "delete", "compact"),
        ("checkpoints", "cleanup.policy", "compact,delete", "compact"),
        ("audit", "cleanup.policy", "compact", "delete"),
        ("nodes", "max.message.bytes", "1000", "at least 4096"),
    ],
)
async def test_misconfigured_topic_is_rejected(
    connect: Connect, admin: AdminClient, prefix: str, topic: str, setting: str, value: str, advice: str
) -> None:
    await connect().start_writing()
    configure_topic(admin, f"{prefix}.{topic}", {setting: value})

    with pytest.raises(KafkaFailure, match=f"{topic} has {setting}={value}.*set it to {advice}"):
        await connect().start_writing()


async def test_cloudevents_sdk_reads_the_records(connect: Connect, cluster: KafkaCluster, prefix: str) -> None:
    connection, node = connect(), Node(name="nodes/n1")
    await connection.start_writing()
    cases = [("json", node), ("protobuf", node), ("protobuf", None)]
    await connection.commit([create_encoder(name).encode(node.name, data) for name, data in cases])

    messages = wait_until(lambda: consume(cluster, f"{prefix}.nodes"), "the records")
    events = as_json, as_protobuf, deletion = [
        from_binary_event(KafkaMessage(dict(message.headers()), message.key(), message.value())) for message in messages
    ]

    assert len({event.get_id() for event in events}) == 3
    for event in events:
        assert (event.get_source(), event.get_subject()) == (f"souverix://{SOURCE}", node.name)
        assert event.get_time() is not None
    assert (as_json.get_type(), as_json.get_data()) == ("souverix.v1.Node", {"name": node.name})
    assert (deletion.get_type(), deletion.get_data()) == ("souverix.v1.Deletion", None)
    # The SDK returns binary data as `str` if it happens to be valid UTF-8, so consumers parse the record's value.
    assert as_protobuf.get_datacontenttype() == "application/protobuf"
    assert Node.FromString(messages[1].value()) == node


async def test_keys_are_partitioned_as_in_java(
    connect: Connect, cluster: KafkaCluster, prefix: str, tmp_path: Path
) -> None:
    connection = connect(partitions=12)
    await connection.start_writing()
    keys = [f"{SOURCE}/nodes/n{number}" for number in range(200)]
    await connection.commit([record(key) for key in keys])

    source = tmp_path / "Partitions.java"
    source.write_text(JAVA_PARTITIONER)
    command = [str(find_program("java")), *JAVA_FLAGS, str(source), *keys]
    expected = (await asyncio.to_thread(subprocess.check_output, command)).split()

    messages = consume(cluster, f"{prefix}.nodes", "read_uncommitted")
    partitions = {message.key().decode(): message.partition() for message in messages}
    assert partitions == dict(zip(keys, map(int, expected), strict=True))
