"""The manual changes in a merged value come from the siblings that supplied each field."""

from typing import Any, NamedTuple

import pytest

from federation.events.aspects import NODE_SPEC, POLICY
from federation.events.identifiers import Key
from federation.fields.provenance import read_provenance, to_json_path
from souverix.internal.v1.event_pb2 import Provenance
from souverix.v1.node_pb2 import NodeSpec
from tests.support.fakes.memory_controller import MemoryController, child_controller, root_controller

KEY = Key("zone", "nodes/n1", NODE_SPEC)


class Version(NamedTuple):
    spec: dict[str, Any]
    #: The manually changed fields, or None if `apply` does not manage the value.
    manual: list[str] | None


def write(writer: MemoryController, version: Version) -> None:
    changes = [Provenance.Change(principal=writer.name, applied_digests={path: 1}) for path in version.manual or ()]
    provenance = None if version.manual is None else Provenance(changes=changes)
    body = NodeSpec(**version.spec)
    writer.submit(lambda proposal: proposal.write(*KEY, body, principal=writer.name, provenance=provenance))


CASES = {
    "a manual change beside an applied one": (
        Version({"region": "a"}, []),
        Version({"region": "b"}, ["spec.region"]),
        Version({"region": "a", "zone": "z"}, []),
        ["spec.region"],
    ),
    "a manual removal": (
        Version({"region": "a"}, []),
        Version({}, ["spec.region"]),
        Version({"region": "a", "zone": "z"}, []),
        ["spec.region"],
    ),
    "the files contain the same change": (
        Version({"region": "a"}, []),
        Version({"region": "b", "zone": "z"}, ["spec.region", "spec.zone"]),
        Version({"region": "b"}, []),
        ["spec.zone"],
    ),
    "an earlier manual change is reverted": (
        Version({"region": "b"}, ["spec.region"]),
        Version({"region": "a"}, []),
        Version({"region": "b", "zone": "z"}, ["spec.region"]),
        [],
    ),
    "both sides carry an earlier manual change": (
        Version({"region": "b"}, ["spec.region"]),
        Version({"region": "b", "tags": ["t"]}, ["spec.region", "spec.tags"]),
        Version({"region": "b", "zone": "z"}, ["spec.region"]),
        ["spec.region", "spec.tags"],
    ),
    "both sides extend a set": (
        Version({"tags": ["a"]}, []),
        Version({"tags": ["a", "b"]}, ["spec.tags"]),
        Version({"tags": ["a", "c"]}, []),
        ["spec.tags"],
    ),
    "a summary stands for all fields": (
        Version({"region": "a"}, []),
        Version({"region": "b"}, ["spec"]),
        Version({"region": "a", "zone": "z"}, []),
        ["spec"],
    ),
    "changes beside the first apply": (
        Version({"region": "a", "labels": {"rack": "1"}}, None),
        Version({"region": "a", "tags": ["t"]}, None),
        Version({"region": "b", "labels": {"rack": "1"}}, []),
        ["spec.labels.rack", "spec.tags"],
    ),
}


@pytest.mark.parametrize("is_manual_later", [False, True])
@pytest.mark.parametrize("case", CASES)
def test_manual_changes_follow_their_fields(case: str, is_manual_later: bool) -> None:
    base, manual, applied, expected = CASES[case]
    root = root_controller()
    zone = child_controller(root, "zone-control", "zone")
    root.may_stamp = zone.may_stamp = True
    write(zone, base)
    root.receive_from(zone)
    (zone if is_manual_later else root).now_ms += 1000
    write(zone, manual)
    write(root, applied)
    root.receive_from(zone)

    provenance = read_provenance(KEY, root.state.siblings(KEY), root.state.rank)

    assert provenance is not None
    assert sorted(path for change in provenance.changes for path in change.applied_digests) == expected


@pytest.mark.parametrize(
    ("path", "expected"),
    [
        (("components", "my_app", "target_version"), "spec.components.my_app.targetVersion"),
        (("components", "sip", "configuration", "log_file", "path"), "spec.components.sip.configuration.log_file.path"),
        (("labels", "cost_centre"), "spec.labels.cost_centre"),
        (("tags", "lab"), "spec.tags"),
    ],
)
def test_only_field_names_are_converted_to_json(path: tuple[str, ...], expected: str) -> None:
    assert to_json_path(Key("zone", "policies/p", POLICY), path) == expected
