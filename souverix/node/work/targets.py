"""Validates the specs that a controller sends, and converts them to component targets."""

import base64
from collections.abc import Mapping

from google.protobuf.message import Message
from google.protobuf.struct_pb2 import Struct
from google.protobuf.timestamp_pb2 import Timestamp

from souverix.agent.v1 import action_pb2
from souverix.formatting import quote_truncated
from souverix.node.errors import CommandRejected
from souverix.node.storage.configuration import check_document
from souverix.node.updates.deadline import Deadline
from souverix.node.updates.declaration import is_component_name
from souverix.node.updates.records import PayloadRef, Release, Target
from souverix.node.updates.updater import MAX_REASON_CHARS
from souverix.trust.digests import is_digest
from souverix.trust.documents import struct_to_document
from souverix.unknown_fields import format_paths, iter_unknown

MAX_NAME_BYTES = 128
"""The protocol's limit for policy IDs and versions."""


def check_supported(request: Message, description: str) -> None:
    """Raises CommandRejected if a request has fields from a newer release, any of which could be a precondition."""
    if paths := format_paths(iter_unknown(request)):
        raise CommandRejected(f"{description} has fields that this agent does not support ({paths}); upgrade the agent")


def build_targets(request: action_pb2.ResolvedConfig) -> dict[str, Target]:
    """Returns each component's target. Raises CommandRejected."""
    _check_names(request)
    return {
        name: Target(
            version=component.target_version,
            payload=component.payload_digest,
            updater=component.updater,
            release=_convert_release(component),
            irreversible_reason=component.release.irreversible_reason[:MAX_REASON_CHARS],
            irreversible_versions={
                version: reason[:MAX_REASON_CHARS] for version, reason in component.irreversible_versions.items()
            },
            config=_to_canonical_json(component.document) if component.HasField("document") else "",
            labels=dict(request.labels.values) if request.HasField("labels") else None,
            spec_digest=component.spec_digest,
            interrupted_attempt=component.interrupted_attempt,
        )
        for name, component in sorted(request.components.items())
    }


def convert_deadlines(times: Mapping[str, Timestamp], controller_now_s: float) -> dict[str, Deadline]:
    """Converts times on the controller's clock, which now shows at most `controller_now_s` since the epoch."""
    return {key: Deadline.after(time.seconds + time.nanos / 1e9 - controller_now_s) for key, time in times.items()}


def _check_names(request: action_pb2.ResolvedConfig) -> None:
    """Rejects strings that cannot be passed to an updater, or that would name a file outside its directory."""
    versions = (component.target_version for component in request.components.values())
    for text in (request.policy, request.policy_version, *versions):
        if len(text.encode()) > MAX_NAME_BYTES or not text.isprintable():
            raise CommandRejected(
                f"policy names and versions must be printable and at most {MAX_NAME_BYTES} bytes long"
            )
    for name, component in request.components.items():
        if not is_component_name(name):
            raise CommandRejected(f"{quote_truncated(name)} is not a valid component name")
        content = component.release.content
        digests = filter(None, (component.payload_digest, component.release.digest, content.image_id))
        for digest in (*digests, *(payload.digest for payload in content.payloads)):
            if not is_digest(digest):
                raise CommandRejected(f"{quote_truncated(digest)} is not a valid payload digest")


def _to_canonical_json(document: Struct) -> str:
    try:
        return check_document(struct_to_document(document)).decode()
    except ValueError as error:
        raise CommandRejected(f"invalid configuration document: {error}") from error


def _convert_release(component: action_pb2.ResolvedComponent) -> Release | None:
    if not component.HasField("release"):
        return None
    release = component.release
    return Release(
        digest=release.digest,
        image_id=release.content.image_id,
        payloads=tuple(
            PayloadRef(digest=payload.digest, size_bytes=payload.size_bytes) for payload in release.content.payloads
        ),
        platform_list=release.platform_list,
        signatures=tuple(base64.b64encode(document).decode() for document in release.signatures),
        content_required=release.content_required,
        refusal=release.rejection,
    )
