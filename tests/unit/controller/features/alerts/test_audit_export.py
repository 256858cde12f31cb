"""Audit entries as syslog messages."""

import json

from controller.features.alerts.audit_export import encode_audit_entry
from controller.features.alerts.syslog import MAX_MESSAGE_BYTES
from souverix.v1 import audit_pb2


def entry(**record: object) -> audit_pb2.AuditEntry:
    entry = audit_pb2.AuditEntry(
        domain="edge-a1",
        controller="region-a-control",
        incarnation="2",
        sequence=7,
        record=audit_pb2.AuditRecord(**record),
    )
    entry.time.FromMilliseconds(1_700_000_000_250)
    return entry


def test_message_has_a_length_prefix_and_an_rfc_5424_header() -> None:
    audit_record = entry(principal="user:alice", outcome=audit_pb2.AUDIT_OUTCOME_DENIED)
    length, message = encode_audit_entry(audit_record).decode("ascii").split(" ", 1)
    assert len(message) == int(length)
    header, text = message[: message.index("{")], message[message.index("{") :]
    # Facility 13 (log audit), severity 4 (warning).
    assert header == ("<108>1 2023-11-14T22:13:20.250Z region-a-control souverix-controller - audit - ")
    document = json.loads(text)
    assert document["id"] == "edge-a1/region-a-control/2/7"
    assert document["record"]["principal"] == "user:alice"


def test_non_ascii_text_is_preserved() -> None:
    message = encode_audit_entry(entry(message="Schlüssel ✓\nneu")).decode("ascii")
    assert json.loads(message[message.index("{") :])["record"]["message"] == "Schlüssel ✓\nneu"


def test_oversized_entry_is_truncated_and_flagged() -> None:
    audit_record = entry(action="test", message="m" * 20_000, details={"key": "d" * 20_000})
    message = encode_audit_entry(audit_record)
    assert len(message) < MAX_MESSAGE_BYTES
    document = json.loads(message[message.index(b"{") :])
    assert document["shortened"]
    assert document["record"]["action"] == "test"


def test_entry_of_a_newer_release_is_flagged() -> None:
    newer_entry = entry(action="test")
    assert b"incomplete" not in encode_audit_entry(newer_entry)
    newer_entry.record.MergeFromString(b"\xf8\x7c\x01")
    assert b'"incomplete": true' in encode_audit_entry(newer_entry)
