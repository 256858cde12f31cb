"""Checks a request's `google.api.field_behavior` annotations against a running controller."""

from collections.abc import Awaitable, Callable, Iterator
from copy import deepcopy
from typing import Any

import grpc
from google.api.field_behavior_pb2 import OUTPUT_ONLY, REQUIRED, field_behavior
from google.protobuf.descriptor import FieldDescriptor
from google.rpc import code_pb2

Send = Callable[[Any], Awaitable[Any]]

#: An import reports invalid entries as a failed precondition, and a missing signature is a denial.
REJECTIONS = (code_pb2.INVALID_ARGUMENT, code_pb2.FAILED_PRECONDITION, code_pb2.PERMISSION_DENIED)

#: Ignoring these output-only fields would let a change of the version or the policy succeed and do nothing.
REJECTED_OUTPUTS = {"souverix.v1.DesiredState.target_version", "souverix.v1.DesiredState.policy"}

FORGED_TEXT = "forged-by-a-client"
FORGED_NUMBER = 1_987_654_321


def marked_fields(message: Any, behavior: int) -> Iterator[tuple[Any, Any]]:
    """Yields each field with this behavior, after the message that contains it. Skips absent messages."""
    for field in message.DESCRIPTOR.fields:
        if behavior in field.GetOptions().Extensions[field_behavior]:
            yield message, field
    for field, value in message.ListFields():
        if field.message_type and not field.message_type.GetOptions().map_entry:
            for inner in value if field.is_repeated else [value]:
                yield from marked_fields(inner, behavior)


async def check_required(send: Send, request: Any) -> None:
    """Checks that a valid request becomes invalid without any one of its required fields."""
    for index, (_, field) in enumerate(marked_fields(request, REQUIRED)):
        if field.containing_type.name.endswith("Spec") and hasattr(request, "update_mask"):
            continue  # An update keeps the stored values of the fields that it omits.
        incomplete = deepcopy(request)
        message, _ = list(marked_fields(incomplete, REQUIRED))[index]
        message.ClearField(field.name)
        assert await _status_code(send, incomplete) in REJECTIONS, field.full_name


async def _status_code(send: Send, request: Any) -> int:
    """Returns the status code of a call, or of the first item in a batch."""
    try:
        reply = await send(request)
    except grpc.aio.AioRpcError as error:
        return error.code().value[0]
    return int(reply.results[0].status.code if hasattr(reply, "results") else code_pb2.OK)


async def check_output_only(send: Send, request: Any) -> None:
    """Checks that a dry run of a valid write accepts and ignores values in its output-only fields."""
    forged = deepcopy(request)
    fields = [entry for entry in marked_fields(forged, OUTPUT_ONLY) if entry[1].full_name not in REJECTED_OUTPUTS]
    if not fields:
        return
    for message, field in fields:
        _forge(message, field)
    forged.validate_only = True
    reply = str(await send(forged))
    assert FORGED_TEXT not in reply
    assert str(FORGED_NUMBER) not in reply


def _forge(message: Any, field: Any) -> None:
    """Gives a field a recognizable value. For a message, fills its first field."""
    value = getattr(message, field.name)
    if field.message_type is None:
        by_type = {
            FieldDescriptor.TYPE_STRING: FORGED_TEXT,
            FieldDescriptor.TYPE_BYTES: FORGED_TEXT.encode(),
            FieldDescriptor.TYPE_BOOL: True,
        }
        forged = by_type.get(field.type, FORGED_NUMBER)
        message.MergeFrom(type(message)(**{field.name: [forged] if field.is_repeated else forged}))
    elif field.message_type.GetOptions().map_entry:
        value[FORGED_TEXT]  # Reading a missing key creates the entry.
    else:
        _forge(value.add() if field.is_repeated else value, field.message_type.fields[0])
