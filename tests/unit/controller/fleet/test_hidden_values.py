"""Which values of managed declarations an unmanaged policy or override hides."""

from typing import Any

import pytest

from controller.fleet.desired.effective import NodeDeclaration, PolicyAtRevision
from controller.fleet.desired.hidden_values import find_hidden_values
from souverix.v1.node_pb2 import DesiredState
from souverix.v1.policy_pb2 import PolicySpec
from tests.support.builders.components import app

FILES = {"components": app("1.0", {"trunk": "primary", "tls": {"port": 1}, "debug": None, "extra": {}})}
TRUNK, PORT, EXTRA = "configuration.trunk", "configuration.tls.port", "configuration.extra"


def find(*specs: dict[str, Any], override: Any = None, manual_paths: list[str] | None = None) -> set[tuple[str, ...]]:
    """Returns the hidden values, given policies p0, p1... in ascending precedence, of which only the last is manual."""
    policies = [PolicyAtRevision("global", f"p{index}", PolicySpec(**spec)) for index, spec in enumerate(specs)]
    node = NodeDeclaration("global", "nodes/n1", frozenset(), DesiredState(components=override))
    return {
        (hidden.resource[-2:], hidden.path.removeprefix("components.app."), hidden.hidden_by[-2:])
        for hidden in find_hidden_values(node, policies, [policies[-1].name], manual_paths)
    }


@pytest.mark.parametrize(
    ("spec", "paths"),
    [
        ({"components": app("1.0", {"trunk": "primary", "tls": {"ttl": 1}, "extra": {"a": 1}, "debug": None})}, []),
        ({"components": app("2.0", {"trunk": "backup"})}, ["target_version", TRUNK]),
        ({"components": app("", {"trunk": None, "debug": True})}, [TRUNK, "configuration.debug"]),
        ({"components": app("", {"tls": False, "trunk": {"a": 1}})}, [PORT, TRUNK]),
        ({"components": app("", {"trunk": "primary"}), "configuration_mode": 2}, [PORT, EXTRA]),
        ({"components": app(updater="removed")}, ["target_version", TRUNK, PORT, EXTRA]),
    ],
    ids=["same-or-other-keys", "replaced", "null", "other-type", "replace-mode", "uninstalled"],
)
def test_an_unmanaged_policy_hides_the_values_that_it_changes(spec: dict[str, Any], paths: list[str]) -> None:
    assert find(FILES, spec) == {("p0", path, "p1") for path in paths}


def test_a_value_that_a_managed_policy_replaces_is_not_hidden() -> None:
    other_files = {"components": app("2.0")}
    assert not find(FILES, other_files, {})
    assert find(FILES, other_files, {"components": app("3.0")}) == {("p1", "target_version", "p2")}


def test_an_enforced_value_cannot_be_hidden() -> None:
    assert not find(FILES | {"enforced": True}, {"components": app("2.0")}, override=app("3.0"))


@pytest.mark.parametrize(
    ("manual_paths", "paths"),
    [(None, ["target_version", TRUNK]), ([], []), (["desiredState.components.app.targetVersion"], ["target_version"])],
)
def test_only_the_manual_part_of_an_override_hides_values(manual_paths: list[str] | None, paths: list[str]) -> None:
    hidden = find(FILES, {}, override=app("2.0", {"trunk": "backup"}), manual_paths=manual_paths)
    assert hidden == {("p0", path, "n1") for path in paths}


def test_an_enforced_policy_hides_a_managed_override() -> None:
    hidden = find({"components": app("2.0"), "enforced": True}, override=app("1.0"), manual_paths=[])
    assert hidden == {("n1", "target_version", "p0")}
