"""Validates the specs that a controller sends, and converts them to component targets."""

from __future__ import annotations

import base64

from google.protobuf.struct_pb2 import Struct

from souverix.agent.v1 import action_pb2
from souverix.node.errors import CommandRefused
from souverix.node.storage.configuration import check_document
from souverix.node.updates.declaration import is_component_name
from souverix.node.updates.records import PayloadRef, Release, Target
from souverix.node.updates.updater import MAX_REASON_CHARS
from souverix.payloads.files import is_digest
from souverix.trust.documents import struct_to_document

MAX_NAME_BYTES = 128
"""The protocol's limit for policy IDs and versions."""


def check_apply_config(request: action_pb2.ResolvedConfig) -> None:
    """Raises CommandRefused if no node could apply the request."""
    if all(target.is_empty for target in targets_of(request).values()) and not request.policy:
        raise CommandRefused(
            "apply_config needs a document, a version or an updater for a component"
        )


def targets_of(request: action_pb2.ResolvedConfig, command: str = "") -> dict[str, Target]:
    """Returns each component's target. `command` identifies the requesting command, if any. Raises CommandRefused."""
    _check_names(request)
    return {
        name: Target(
            version=part.target_version,
            payload=part.payload_digest,
            updater=part.updater,
            release=_release_in(part),
            irreversible_reason=part.release.irreversible_reason[:MAX_REASON_CHARS],
            irreversible_versions={
                version: reason[:MAX_REASON_CHARS]
                for version, reason in part.irreversible_versions.items()
            },
            config=_canonical(part.document) if part.HasField("document") else "",
            labels=dict(request.labels.values) if request.HasField("labels") else None,
            command=command,
        )
        for name, part in sorted(request.components.items())
    }


def _check_names(request: action_pb2.ResolvedConfig) -> None:
    """Rejects strings that cannot be passed to an updater, or that would name a file outside its directory."""
    versions = (part.target_version for part in request.components.values())
    for text in (request.policy, request.policy_version, *versions):
        if len(text.encode()) > MAX_NAME_BYTES or not text.isprintable():
            raise CommandRefused(
                f"policies and versions have at most {MAX_NAME_BYTES} bytes each, all printable"
            )
    for name, part in request.components.items():
        if not is_component_name(name):
            raise CommandRefused(f"{name[:80]!r} is not a valid component name")
        content = part.release.content
        named = filter(None, (part.payload_digest, part.release.digest, content.image_id))
        for digest in (*named, *(payload.digest for payload in content.payloads)):
            if not is_digest(digest):
                raise CommandRefused(f"{digest[:80]!r} is not a digest of a payload")


def _canonical(document: Struct) -> str:
    try:
        return check_document(struct_to_document(document)).decode()
    except ValueError as error:
        raise CommandRefused(f"the document cannot be stored: {error}") from error


def _release_in(part: action_pb2.ResolvedComponent) -> Release | None:
    if not part.HasField("release"):
        return None
    release = part.release
    return Release(
        digest=release.digest,
        image_id=release.content.image_id,
        payloads=tuple(
            PayloadRef(digest=payload.digest, size_bytes=payload.size_bytes)
            for payload in release.content.payloads
        ),
        platform_list=release.platform_list,
        signatures=tuple(base64.b64encode(document).decode() for document in release.signatures),
        content_required=release.content_required,
        refusal=release.rejection,
    )
