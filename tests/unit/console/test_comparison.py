"""Side-by-side comparison of a node's desired and actual values: drifted, waived and matching fields."""

from typing import Any

from souverix.console.pages.comparison import compare, field_label
from souverix.protojson import parse_message
from souverix.v1 import node_pb2

POLICY = "domains/zone/policies/base"


def node(desired: dict[str, Any], actual: dict[str, Any], drift: dict[str, Any]) -> node_pb2.Node:
    document = {
        "effectiveDesiredState": {
            "desiredState": {"components": {"sip": {"configuration": desired}}},
            "decidedBy": {"components.sip.configuration": POLICY},
        },
        "actualState": {"components": [{"name": "sip", "configuration": actual}]},
        "drift": drift,
    }
    return parse_message(document, node_pb2.Node())


def test_drifted_fields_are_listed_first_with_their_source() -> None:
    drift = {
        "objects": 1,
        "details": [{"component": "sip", "field": "log.level", "desired": "info", "actual": "debug"}],
    }
    found = compare(
        node(
            {"log": {"level": "info", "files": 3}, "ports": [80, 443]},
            {"log": {"level": "debug", "files": 3}, "ports": [80, 443]},
            {"configDrift": drift},
        )
    )
    [row] = found.drifted
    assert (field_label(row.field), row.desired, row.actual) == ("sip:log.level", "info", "debug")
    assert row.source == POLICY
    matching = [(field_label(row.field), row.desired, row.actual) for row in found.matching]
    assert matching == [("sip:log.files", "3", "3"), ("sip:ports", "[80, 443]", "[80, 443]")]


def test_unexpected_object_is_shown_as_one_row() -> None:
    drift = {"objects": 1, "details": [{"component": "sip", "field": "log", "actual": {"level": "debug", "files": 3}}]}
    found = compare(node({}, {"log": {"level": "debug", "files": 3}}, {"configDrift": drift}))
    assert [(field_label(row.field), row.desired) for row in found.drifted] == [("sip:log", "absent")]
    assert not found.matching


def test_waived_difference_is_shown_with_its_waiver() -> None:
    waiver = {"field": "components.sip.configuration.port", "reason": "a test", "principal": "user:alice"}
    waived = {"waiver": waiver, "configuration": {"component": "sip", "field": "port", "desired": 80, "actual": 81}}
    found = compare(node({"port": 80}, {"port": 81}, {"waived": [waived]}))
    assert not found.drifted
    [accepted] = found.waived
    assert (accepted.row.desired, accepted.row.actual) == ("80", "81")
    assert accepted.waiver.principal == "user:alice"
    assert not found.matching


def test_a_version_that_the_node_has_not_reported_is_not_hidden() -> None:
    unreported = node({}, {}, {"unknownFields": ["components.sip.target_version"]})
    unreported.effective_desired_state.desired_state.components["sip"].target_version = "2.0"
    found = compare(unreported)
    assert [(field_label(row.field), row.desired, row.actual) for row in found.drifted] == [("sip version", "2.0", "")]
    assert not found.matching


def test_fields_omitted_by_the_controller_are_counted() -> None:
    drift = {"objects": 3, "details": [{"component": "sip", "field": "a", "desired": 1, "actual": 2}]}
    found = compare(node({"a": 1, "b": 1, "c": 1}, {"a": 2, "b": 2, "c": 2}, {"configDrift": drift}))
    assert found.omitted_count == 2
    assert not found.matching
