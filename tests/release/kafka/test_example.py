"""The example consumer maintains its projection while its group grows and shrinks."""

import json
import sys
from collections import Counter
from pathlib import Path

from souverix.export.port import Record
from souverix.v1.node_pb2 import Node
from tests.release.kafka.topics import Connect, create_encoder
from tests.support.processes.starter import ProcessStarter, RunningProcess
from tools.lab.kafka import KafkaCluster
from tools.lab.waiting import eventually

EXAMPLE = Path(__file__).resolve().parents[3] / "client/examples/python/versions_per_domain.py"
PARTITIONS = 4


def encode_nodes(domain: str, count: int, version: str, data_format: str) -> list[Record]:
    node = Node(domain=domain, actual_state={"reported_version": version})
    return [create_encoder(data_format).encode(f"nodes/{domain}{n}", node) for n in range(count)]


def wait_for_counts(consumers: list[RunningProcess], expected: dict[str, int]) -> None:
    """Waits until the consumers share the partitions evenly, and their counts add up to `expected`."""

    @eventually
    def _() -> None:
        total: Counter[str] = Counter()
        for consumer in consumers:
            lines = [line for line in consumer.log().splitlines() if line.endswith("]}")]
            assert lines, consumer.log()
            output = json.loads(lines[-1])
            assert len(output["partitions"]) == PARTITIONS // len(consumers)
            total.update(output["nodes"])
        assert dict(total) == expected


async def test_counts_add_up_across_consumers(
    connect: Connect, cluster: KafkaCluster, prefix: str, start_process: ProcessStarter
) -> None:
    connection = connect(partitions=PARTITIONS)
    await connection.start_writing()
    await connection.commit(encode_nodes("a", 30, "1.0", "protobuf") + encode_nodes("b", 20, "1.0", "json"))
    command = [sys.executable, str(EXAMPLE), cluster.bootstrap_servers, f"{prefix}.nodes"]

    first = start_process("consumer", command)
    wait_for_counts([first], {"a/1.0": 30, "b/1.0": 20})
    second = start_process("consumer", command)
    wait_for_counts([first, second], {"a/1.0": 30, "b/1.0": 20})

    deleted = create_encoder().encode("nodes/a0", None)
    omitted = create_encoder(max_record_bytes=1).encode("nodes/a1", Node(domain="a"))
    await connection.commit([deleted, omitted, *encode_nodes("b", 20, "2.0", "json")])
    expected = {"a/1.0": 28, "b/2.0": 20, "unknown/unknown": 1}
    wait_for_counts([first, second], expected)

    second.stop()
    wait_for_counts([first], expected)
