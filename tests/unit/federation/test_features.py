"""Tests how feature levels are declared in the schema and found in messages."""

from typing import Any

from google.protobuf import descriptor_pool, message_factory, text_format
from google.protobuf.descriptor_pb2 import FileDescriptorProto, FileDescriptorSet

from federation.events.features import list_features
from federation.sync.handshake import VERSIONS
from souverix.internal.v1 import event_pb2
from souverix.v1 import artifact_pb2, policy_pb2
from souverix.version import FEATURE_LEVEL, MAX_SKEW_LEVELS
from tools.breaking import find_unmarked_additions

#: The preferred sync protocol version of each feature level. Each release adds an entry.
PROTOCOL_BY_LEVEL = {1: 7, 2: 7}

NEXT_SCHEMA = """
name: "next.proto" package: "next" syntax: "proto3"
enum_type {
  name: "Mode"
  value { name: "OLD" number: 0 }
  value { name: "NEW" number: 1 options { [souverix.v1.value_feature_level]: 3 } }
}
message_type {
  name: "Spec"
  field { name: "strict" number: 1 type: TYPE_BOOL options { [souverix.v1.feature_level]: 2 } }
  field { name: "modes" number: 2 type: TYPE_ENUM type_name: ".next.Mode" label: LABEL_REPEATED }
}
"""


def list_levels(message: Any) -> list[tuple[str, int | None]]:
    return [(feature.name, feature.level) for feature in list_features(message)]


def test_only_the_fields_and_values_in_use_require_their_level() -> None:
    pool: Any = descriptor_pool.DescriptorPool()
    pool.Add(text_format.Parse(NEXT_SCHEMA, FileDescriptorProto()))
    spec: Any = message_factory.GetMessageClass(pool.FindMessageTypeByName("next.Spec"))

    assert list_levels(spec(modes=[0])) == []
    assert list_levels(spec(strict=True, modes=[0, 1])) == [("Spec.strict", 2), ("Mode.NEW", 3)]


def test_unknown_data_is_found_in_maps_and_lists() -> None:
    policy = policy_pb2.PolicySpec()
    policy.components["app"].MergeFromString(b"\xf8\x7c\x01")
    assert list_levels(policy) == [("field 1999 of ComponentSpec", None)]

    supply_policy = artifact_pb2.SupplyPolicySpec(signers=[{"uses": [1, 99]}])
    assert [level for _, level in list_levels(supply_policy)] == [None]


def test_links_accept_the_protocol_of_every_supported_release() -> None:
    assert PROTOCOL_BY_LEVEL[FEATURE_LEVEL] == VERSIONS[0]
    supported = {version for level, version in PROTOCOL_BY_LEVEL.items() if FEATURE_LEVEL - level <= MAX_SKEW_LEVELS}
    assert supported <= set(VERSIONS)


def test_lint_finds_additions_without_a_level() -> None:
    files: dict[str, FileDescriptorProto] = {}

    def add(file: Any) -> None:
        if file.name not in files:
            for dependency in file.dependencies:
                add(dependency)
            files[file.name] = FileDescriptorProto.FromString(file.serialized_pb)

    add(event_pb2.DESCRIPTOR)
    del files["souverix/v1/build.proto"].message_type[0].field[0]
    del files["souverix/v1/options.proto"].enum_type[0].value[1]
    baseline = FileDescriptorSet(file=files.values())

    assert sorted(find_unmarked_additions(baseline, 2)) == ["Build.version", "Role.ROLE_VIEWER"]
    assert not list(find_unmarked_additions(baseline, 1))
