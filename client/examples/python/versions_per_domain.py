"""Counts nodes by domain and version, from the nodes topic that `souverix-export` writes.

Start more copies to scale out. Kafka divides the partitions among them, and their counts add up to the whole fleet.
Each copy prints a line of JSON when its counts change, at most once per second.
"""

import json
import signal
import sys
import time
from collections import Counter
from contextlib import closing, suppress

from confluent_kafka import Consumer, KafkaError, Message, TopicPartition
from google.protobuf import json_format

from souverix.v1.node_pb2 import Node

if len(sys.argv) != 3:
    sys.exit("usage: versions_per_domain.py BROKERS TOPIC")
brokers, topic = sys.argv[1:]

#: The "domain/version" of each node, by partition and key.
nodes: dict[int | None, dict[bytes | None, str]] = {}
counts: Counter[str] = Counter()
#: The partitions that have not been read to their end yet.
loading: set[int | None] = set()


def add_partitions(_: Consumer, assigned: list[TopicPartition]) -> None:
    """Starts with empty state. The group commits no offsets, so each partition is read from its beginning."""
    for assignment in assigned:
        nodes[assignment.partition] = {}
        loading.add(assignment.partition)


def drop_partitions(_: Consumer, revoked: list[TopicPartition]) -> None:
    """Forgets the nodes that another consumer will count."""
    for assignment in revoked:
        counts.subtract(nodes.pop(assignment.partition).values())
        loading.discard(assignment.partition)


def apply(record: Message) -> None:
    """Replaces a node's contribution to the counts."""
    partition, key, value = nodes[record.partition()], record.key(), record.value()
    if key in partition:
        counts[partition.pop(key)] -= 1
    if value is None:  # The node was deleted, or has moved.
        return
    node, headers = Node(), dict(record.headers() or ())
    # Otherwise this is an OmittedRecord: the node exists, but its data could not be exported.
    if headers["ce_type"] == b"souverix.v1.Node":
        if headers["content-type"] == b"application/json":
            json_format.Parse(value, node, ignore_unknown_fields=True)
        else:
            node.ParseFromString(value)
    partition[key] = f"{node.domain or 'unknown'}/{node.actual_state.reported_version or 'unknown'}"
    counts[partition[key]] += 1


config = {
    "bootstrap.servers": brokers,
    "group.id": f"{topic}.versions-per-domain",
    "partition.assignment.strategy": "cooperative-sticky",
    "isolation.level": "read_committed",
    "auto.offset.reset": "earliest",
    "enable.auto.commit": False,
    "enable.partition.eof": True,
}
# A consumer that is closed hands over its partitions at once.
signal.signal(signal.SIGTERM, signal.default_int_handler)
with closing(Consumer(config)) as consumer, suppress(KeyboardInterrupt):
    consumer.subscribe([topic], on_assign=add_partitions, on_revoke=drop_partitions)
    printed, print_at_s = None, 0.0
    while True:
        if (message := consumer.poll(1)) is not None:
            if (error := message.error()) is None:
                apply(message)
            elif error.code() == KafkaError._PARTITION_EOF:
                loading.discard(message.partition())
            else:
                sys.exit(f"failed to read {topic}: {error.str()}")
        # Before the first assignment, empty counts would look like an empty fleet.
        if (nodes or printed) and not loading and time.monotonic() >= print_at_s:
            line = json.dumps({"partitions": list(nodes), "nodes": +counts}, sort_keys=True)
            if line != printed:
                print(line, flush=True)
            printed, print_at_s = line, time.monotonic() + 1
