"""The guard holds a first declared configuration that would erase a component's existing keys."""

from typing import Any

import pytest

from controller.fleet.assignment.guard import why_keys_erased
from controller.fleet.assignment.report import compute_spec_digest
from controller.fleet.desired.effective import PolicyAtRevision, merge_policies
from souverix.v1.policy_pb2 import PolicySpec
from tests.support.builders.components import APP, app, running_app

EXISTING = {"tls": {"key": "hunter2", "port": 1}, "a.b": 1}


def explain(*documents: dict[str, Any], existing: dict[str, Any] | None = EXISTING, **fields: Any) -> str:
    """Returns the guard's reason, given one policy per document and the reported `fields` of the component."""
    policies = [
        PolicyAtRevision("global", f"p{index}", PolicySpec(components=app("", document)))
        for index, document in enumerate(documents)
    ]
    return why_keys_erased(merge_policies(policies), running_app("", existing, **fields)[0])


@pytest.mark.parametrize(
    ("documents", "keys"),
    [
        ([{"log": 1}], '"a.b", tls.key, tls.port'),
        ([{}], '"a.b", tls.key, tls.port'),
        ([{"a.b": 2, "tls": {}}], "tls.key, tls.port"),
        ([{"a": {"b": 1}, "tls": {"key": "", "port": 2}}], '"a.b"'),
        ([{"a.b": 2}, {"tls": {"port": 2}}], "tls.key"),
    ],
)
def test_omitted_keys_are_named_without_their_values(documents: list[dict[str, Any]], keys: str) -> None:
    reason = explain(*documents)
    assert f"existing keys {keys};" in reason
    assert "hunter2" not in reason


@pytest.mark.parametrize(
    "documents",
    [
        [EXISTING | {"log": 1}],
        [{"a.b": None, "tls": None}],
        [{"a.b": {"c": 1}, "tls": False}],
        [{"a.b": 2, "tls": {"key": None}}, {"tls": {"port": 2}}],
    ],
)
def test_keys_that_are_set_or_removed_are_no_loss(documents: list[dict[str, Any]]) -> None:
    assert not explain(*documents)


@pytest.mark.parametrize(
    ("fields", "is_held"),
    [
        ({"configuration_was_declared": True}, False),
        ({"configuration_was_declared_earlier": True}, False),
        ({"is_unmanaged": True}, False),
        ({"applied_spec_digest": compute_spec_digest(app("", {"log": 1})[APP])}, False),
        ({"applied_spec_digest": compute_spec_digest(app("1.0")[APP])}, True),
        ({"updates": [{"config_hash": "x", "state": "UPDATE_STATE_SUCCEEDED"}]}, False),
        ({"updates": [{"config_hash": "x", "state": "UPDATE_STATE_ROLLED_BACK"}]}, True),
        ({"updates": [{"version": "2.0", "state": "UPDATE_STATE_SUCCEEDED"}]}, True),
        ({"existing": None, "health": "RUNTIME_HEALTH_OK"}, False),
        ({"existing": None, "health": "RUNTIME_HEALTH_UNKNOWN"}, True),
        ({"existing": None, "health": "RUNTIME_HEALTH_UNKNOWN", "is_application": True}, False),
    ],
)
def test_only_a_configuration_that_was_never_declared_is_protected(fields: dict[str, Any], is_held: bool) -> None:
    assert bool(explain({"log": 1}, **fields)) == is_held
