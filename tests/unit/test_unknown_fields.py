"""Builds with different schemas compute the same digests, and find what they do not know."""

import hashlib
from collections.abc import Callable
from typing import Any

import pytest
from google.protobuf.descriptor_pb2 import FileDescriptorProto
from google.protobuf.descriptor_pool import DescriptorPool
from google.protobuf.message import Message
from google.protobuf.message_factory import GetMessageClass

from controller.fleet.revisions import history
from controller.fleet.supply import policy_evaluator
from souverix.trust.documents import message_digest
from souverix.unknown_fields import has_unknown_fields, iter_unknown, serialize_canonical
from souverix.v1.access_pb2 import RoleBindingSpec
from souverix.v1.artifact_pb2 import ArtifactSpec
from souverix.v1.node_pb2 import ComponentSpec
from souverix.v1.policy_pb2 import PolicySpec

POLICY = PolicySpec(
    version="v1",
    priority=300,
    labels={"b": "1", "a": "2", "ab": "3"},
    components={"sip": ComponentSpec(target_version="2", updater="files", configuration={"x": 1.5, "y": "z" * 200})},
    strategy={"waves": [{"name": "b", "percent": 10}, {"name": "a", "percent": 50}]},
)
ARTIFACT = ArtifactSpec(kind="ARTIFACT_KIND_PACKAGE", component="sip", version="2", labels={"b": "1", "a": "2"})


def parse_in_older_build(message: Message, *new_fields: str) -> Message:
    """Parses a stored message with a schema that lacks `new_fields`, such as "PolicySpec.version"."""
    pool, added_files = DescriptorPool(), set()

    def add_file(file: Any) -> None:
        added_files.add(file.name)
        for dependency in file.dependencies:
            if dependency.name not in added_files:
                add_file(dependency)
        schema = FileDescriptorProto.FromString(file.serialized_pb)
        for message_type in schema.message_type:
            for field in list(message_type.field):
                if f"{message_type.name}.{field.name}" in new_fields:
                    message_type.field.remove(field)
        pool.Add(schema)

    add_file(message.DESCRIPTOR.file)
    older_type = GetMessageClass(pool.FindMessageTypeByName(message.DESCRIPTOR.full_name))
    return older_type.FromString(serialize_canonical(message))


@pytest.mark.parametrize(
    ("digest", "message", "new_fields"),
    [
        (history.spec_digest, POLICY, ["PolicySpec.version"]),
        (history.spec_digest, POLICY, ["PolicySpec.version", "PolicySpec.labels", "PolicySpec.priority"]),
        (history.spec_digest, POLICY, ["ComponentSpec.target_version"]),
        (message_digest, POLICY, ["ComponentSpec.configuration", "PolicySpec.strategy"]),
        (policy_evaluator.spec_digest, ARTIFACT, ["ArtifactSpec.kind"]),
    ],
)
def test_an_older_build_hashes_the_stored_bytes(
    digest: Callable[[Any], object], message: Message, new_fields: list[str]
) -> None:
    stored_bytes, older_message = serialize_canonical(message), parse_in_older_build(message, *new_fields)
    assert older_message.SerializeToString(deterministic=True) != stored_bytes

    assert serialize_canonical(older_message) == stored_bytes
    assert digest(older_message) == digest(message)


def test_a_value_that_an_older_build_has_rewritten_keeps_its_digest_in_the_oldest_build() -> None:
    older_policy = parse_in_older_build(POLICY, "ComponentSpec.target_version")
    assert message_digest(parse_in_older_build(older_policy, "PolicySpec.components")) == message_digest(POLICY)


def test_the_protobuf_library_keeps_its_order_of_map_entries() -> None:
    """Protobuf does not promise this across versions. A change would invalidate stored digests."""
    assert hashlib.sha256(serialize_canonical(POLICY)).hexdigest()[:16] == "a718ec5bdd231f94"


@pytest.mark.parametrize("unknown", [b"\xf9\x7c" + bytes(8), b"\xfd\x7c" + bytes(4), b"\xfb\x7c\x08\x01\xfc\x7c"])
def test_every_wire_type_is_found_and_preserved(unknown: bytes) -> None:
    spec = PolicySpec()
    spec.strategy.waves.add(name="canary").MergeFromString(unknown)
    assert has_unknown_fields(spec)
    assert list(iter_unknown(spec)) == ["strategy.waves[0].#1999"]
    assert serialize_canonical(spec) == spec.SerializeToString()


def test_unknown_enum_values_are_found() -> None:
    role: Any = 99
    assert list(iter_unknown(RoleBindingSpec(role=role))) == ["role=99"]
    assert not list(iter_unknown(POLICY))
