"""Bytes fields survive JSON. Warnings are errors here, so each case fails if Python 3.15 sees a "+" or "/"."""

from typing import Any

import pytest
from google.protobuf.json_format import MessageToDict, MessageToJson, ParseError
from google.protobuf.message import Message
from google.rpc.status_pb2 import Status

from souverix.protojson import parse_message, parse_message_text
from souverix.v1.artifact_pb2 import ArtifactSpec
from souverix.v1.backup_pb2 import Backup, ExportBackupRequest

#: "+/+/" in standard Base64.
KEY = b"\xfb\xff\xbf"
REQUEST = ExportBackupRequest(recipient_public_key=KEY)


def build_status() -> Message:
    status = Status(message="a+b/c")
    status.details.add().Pack(REQUEST)
    return status


@pytest.mark.parametrize(
    "message", [REQUEST, ArtifactSpec(payload_signature={"certificates": [KEY, KEY]}), build_status()]
)
@pytest.mark.parametrize("has_proto_names", [False, True])
def test_bytes_round_trip_and_strings_are_unchanged(message: Message, has_proto_names: bool) -> None:
    document = MessageToDict(message, preserving_proto_field_name=has_proto_names)

    assert parse_message(document, type(message)()) == message
    assert parse_message_text(MessageToJson(message), type(message)()) == message
    assert document == MessageToDict(message, preserving_proto_field_name=has_proto_names)


@pytest.mark.parametrize("text", [b"\xff", "{", "7", "[" * 100_000, '{"unknown": 1}'], ids=range(5))
def test_invalid_text_is_a_parse_error(text: Any) -> None:
    with pytest.raises(ParseError):
        parse_message_text(text, Backup())
