"""Records of messages that have fields from a newer release."""

from souverix.export.events import EventEncoder
from souverix.export.metrics import ExportMetrics
from souverix.export.port import Record, Topic
from souverix.telemetry.port import Telemetry
from souverix.v1.node_pb2 import Node


def encode(node: Node, data_format: str) -> Record:
    encoder = EventEncoder(Topic.NODES, "example.org/global", data_format, 10_000, ExportMetrics(Telemetry()))
    return encoder.encode(node.name, node)


def test_a_new_field_is_preserved_in_protobuf_and_flagged_in_json() -> None:
    node = Node(name="nodes/n1")
    assert "ce_incomplete" not in dict(encode(node, "json").headers)

    node.spec.MergeFromString(b"\xf8\x7c\x01")
    assert encode(node, "protobuf").value == node.SerializeToString()
    assert ("ce_incomplete", "true") in encode(node, "json").headers
