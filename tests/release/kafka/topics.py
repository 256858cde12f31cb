"""Reads and configures topics for tests."""

from collections.abc import Callable, Mapping
from concurrent.futures import Future
from contextlib import closing
from typing import Any

from confluent_kafka import OFFSET_BEGINNING, Consumer, TopicPartition
from confluent_kafka.admin import AdminClient, AlterConfigOpType, ConfigEntry, ConfigResource

from souverix.export.events import EventEncoder
from souverix.export.kafka import ConfluentConnection
from souverix.export.metrics import ExportMetrics
from souverix.export.port import Topic
from souverix.telemetry.port import Telemetry
from tools.lab.kafka import KafkaCluster
from tools.lab.waiting import DEADLINE_S, eventually

SOURCE = "example.org/region-a"
PASSWORD = "correct horse"

Connect = Callable[..., ConfluentConnection]


def create_encoder(data_format: str = "protobuf", max_record_bytes: int = 10_000) -> EventEncoder:
    """Returns the exporter's encoder for the nodes topic."""
    metrics = ExportMetrics(Telemetry())
    return EventEncoder(Topic.NODES, SOURCE, data_format, max_record_bytes, metrics)


async def read_back(connection: ConfluentConnection) -> list[tuple[str, bytes | None]]:
    """Returns the keys and values in the nodes topic, as the exporter reads them."""
    return [record async for record in connection.read(Topic.NODES, "")]


def consume(cluster: KafkaCluster, topic: str, isolation: str = "read_committed") -> list[Any]:
    """Returns the records that an ordinary consumer sees now. The latest transaction may not be visible yet."""
    config = {
        "bootstrap.servers": cluster.bootstrap_servers,
        "group.id": "test",
        "enable.auto.commit": False,
        "enable.partition.eof": True,
        "fetch.wait.max.ms": 10,
        "isolation.level": isolation,
        "log_level": 0,
    }
    records = []
    with closing(Consumer(config)) as consumer:
        unread: set[int | None] = {*consumer.list_topics(topic, DEADLINE_S).topics[topic].partitions}
        consumer.assign([TopicPartition(topic, n, OFFSET_BEGINNING) for n in range(len(unread))])
        while unread:
            message = consumer.poll(DEADLINE_S)
            assert message is not None, f"partitions {unread} of {topic} are unavailable"
            if error := message.error():
                assert error.name() == "_PARTITION_EOF", error
                unread.discard(message.partition())
            else:
                records.append(message)
    return records


def wait_for_results(futures: Mapping[Any, Future[Any]]) -> list[Any]:
    """Returns the results of an admin request."""
    return [future.result(DEADLINE_S) for future in futures.values()]


def configure_topic(admin: AdminClient, topic: str, config: Mapping[str, str]) -> None:
    """Changes a topic's settings, and waits until the broker reports them."""
    entries = [ConfigEntry(name, value, incremental_operation=AlterConfigOpType.SET) for name, value in config.items()]
    change = ConfigResource("topic", topic, incremental_configs=entries)
    wait_for_results(admin.incremental_alter_configs([change]))

    @eventually
    def _() -> None:
        (current,) = wait_for_results(admin.describe_configs([ConfigResource("topic", topic)]))
        assert {name: current[name].value for name in config} == config
