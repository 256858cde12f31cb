"""This build's exporter continues a release's topics, and writes records that the same consumers can read."""

import json
from collections import Counter
from typing import Any

import pytest
from google.protobuf import json_format
from google.protobuf.message import Message
from google.protobuf.symbol_database import Default

from souverix.export.port import Record, Topic
from souverix.unknown_fields import has_unknown_fields
from souverix.v1 import audit_pb2
from tests.fleet.fleet import Fleet
from tests.process.released_files.kafka import FORMATS, load_cluster, start_exporter
from tests.process.released_files.recording import Recording, find_differences, list_field_paths
from tests.support.fakes.memory_kafka import MemoryKafka

pytestmark = pytest.mark.parametrize("record_format", FORMATS)

#: The headers that differ each time that a resource is exported.
UNIQUE_HEADERS = ("ce_id", "ce_time")


def decode(record: Record) -> dict[str, Any]:
    """Returns a record's value as JSON. Fails if this build does not know one of its fields."""
    headers = dict(record.headers)
    message: Message = Default().GetSymbol(headers["ce_type"])()
    if headers["content-type"] == "application/json":
        json_format.Parse(record.value, message)
        return json.loads(record.value)
    message.ParseFromString(record.value)
    assert not has_unknown_fields(message)
    return json_format.MessageToDict(message)


def index_audit_records(kafka: MemoryKafka) -> dict[str, Any]:
    records = kafka.list_records(Topic.AUDIT)
    return {dict(record.headers)["ce_id"]: [record.key, decode(record)] for record in records}


def test_exporter_resumes_without_duplicates_or_gaps(recording: Recording, fleet: Fleet, record_format: str) -> None:
    kafka = load_cluster(recording, record_format)
    recorded_count, transactional_ids = len(kafka.records), list(kafka.writers)
    fleet.launch(fleet.root)

    exporter = start_exporter(fleet, kafka, record_format)
    fleet.root.ctl("create policy global/new --yes")
    fleet.advance(seconds=5)

    assert "snapshot" not in exporter.log
    assert list(kafka.writers) == transactional_ids
    new_keys = {record.key for record in kafka.records[recorded_count:] if record.topic is Topic.POLICIES}
    assert new_keys == {"fleet.example/global/domains/global/policies/new"}
    assert "fleet.example/global/nodes/unexported" in kafka.compact(Topic.NODES)
    entries = fleet.root.api.ListAuditEntries(audit_pb2.ListAuditEntriesRequest(include_subtree=True, page_size=1000))
    assert count_entries(map(decode, kafka.list_records(Topic.AUDIT))) == count_entries(
        map(json_format.MessageToDict, entries.entries)
    )


def test_audit_positions_prevent_duplicates_if_the_resume_tokens_are_lost(
    recording: Recording, fleet: Fleet, record_format: str
) -> None:
    kafka = load_cluster(recording, record_format)
    kafka.records = [record for record in kafka.records if record.key != "fleet.example/global/audit"]
    fleet.launch(fleet.root)

    exporter = start_exporter(fleet, kafka, record_format)

    assert "audit: snapshot complete" in exporter.log
    assert len(index_audit_records(kafka)) == len(kafka.list_records(Topic.AUDIT))


def test_new_records_have_the_same_keys_headers_and_fields(
    recording: Recording, fleet: Fleet, record_format: str
) -> None:
    recorded, current = load_cluster(recording, record_format), MemoryKafka()
    fleet.launch(fleet.root)

    start_exporter(fleet, current, record_format)

    assert not list(find_differences(index_audit_records(recorded), index_audit_records(current)))
    for topic in (Topic.NODES, Topic.POLICIES, Topic.ROLLOUTS, Topic.CONFLICTS):
        assert recorded.compact(topic), topic
        for key, old in recorded.compact(topic).items():
            new = current.compact(topic)[key]
            assert not list(find_differences(list_stable_headers(old), list_stable_headers(new)))
            assert not list_field_paths(decode(old)) - list_field_paths(decode(new)), key


def count_entries(entries: Any) -> Counter[tuple[str, ...]]:
    return Counter((entry["domain"], entry["controller"], entry["incarnation"], entry["sequence"]) for entry in entries)


def list_stable_headers(record: Record) -> dict[str, str]:
    return {name: "" if name in UNIQUE_HEADERS else value for name, value in record.headers}
