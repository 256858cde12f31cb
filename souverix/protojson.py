"""Parses the JSON form of a protobuf message (https://protobuf.dev/programming-guides/json/).

ProtoJSON writes bytes in standard Base64, but protobuf 7.37 reads them with `base64.urlsafe_b64decode`. Python 3.15
warns about every "+" and "/" there, and announces that it will discard them, which would corrupt keys and digests.
"""

import json
from contextlib import suppress
from typing import Any

from google.protobuf import json_format
from google.protobuf.descriptor import FieldDescriptor
from google.protobuf.message import Message

_TO_URL_SAFE = str.maketrans("+/", "-_")

#: The same limit as protobuf's, which rejects deeper documents.
_MAX_DEPTH = 100


def parse_message[M: Message](document: Any, message: M, *, ignore_unknown_fields: bool = False) -> M:
    """Merges a decoded JSON document into `message`, and returns it. Raises `json_format.ParseError`."""
    document = _convert_message(document, message.DESCRIPTOR, _MAX_DEPTH)
    return json_format.ParseDict(document, message, ignore_unknown_fields)


def parse_message_text[M: Message](text: str | bytes, message: M, *, ignore_unknown_fields: bool = False) -> M:
    """Like `parse_message`, for a document that is not decoded yet. Raises `json_format.ParseError`."""
    try:
        text = json.dumps(_convert_message(json.loads(text), message.DESCRIPTOR, _MAX_DEPTH))
    except (ValueError, RecursionError) as error:
        raise json_format.ParseError(f"invalid JSON: {error}") from error
    return json_format.Parse(text, message, ignore_unknown_fields)


def _convert_message(document: Any, message_type: Any, depth: int) -> Any:
    """Returns a copy whose bytes fields use the URL-safe alphabet. Invalid parts are left for protobuf to report."""
    if not (isinstance(document, dict) and depth):
        return document
    if message_type.full_name == "google.protobuf.Any":
        with suppress(KeyError):
            message_type = message_type.file.pool.FindMessageTypeByName(str(document["@type"]).rpartition("/")[2])
    fields = {name: field for field in message_type.fields for name in (field.name, field.json_name)}
    return {
        name: _convert_field(value, fields[name], depth) if name in fields else value
        for name, value in document.items()
    }


def _convert_field(value: Any, field: FieldDescriptor, depth: int) -> Any:
    if field.message_type and field.message_type.GetOptions().map_entry and isinstance(value, dict):
        value_field = field.message_type.fields_by_name["value"]
        return {key: _convert_value(item, value_field, depth) for key, item in value.items()}
    if field.is_repeated and isinstance(value, list):
        return [_convert_value(item, field, depth) for item in value]
    return _convert_value(value, field, depth)


def _convert_value(value: Any, field: FieldDescriptor, depth: int) -> Any:
    if field.message_type:
        return _convert_message(value, field.message_type, depth - 1)
    return value.translate(_TO_URL_SAFE) if field.type == field.TYPE_BYTES and isinstance(value, str) else value
