"""Tests which secrets an undo keeps."""

from typing import Any

import pytest

from controller.fleet.revisions.undo import build_undo_content
from souverix.trust.secret_values import PREFIX
from souverix.v1.node_pb2 import ComponentSpec
from tests.unit.controller.fleet.assignment.assigned_node import AssignmentHarness, component_spec

A, B, C = (f"{PREFIX}key:{letter}" for letter in "abc")


def app(version: str, secret: Any, host: str = "x") -> ComponentSpec:
    return component_spec(version, db={"host": host, "password": secret})


@pytest.mark.parametrize(
    ("edits", "expected"),
    [
        ([app("1", A), app("2", A), app("2", B)], app("1", B)),
        ([app("1", A), app("2", B), app("2", C)], app("1", C)),
        ([app("1", A), app("1", B), app("1", B, "y")], app("1", B)),
        ([app("1", [A, C]), app("2", [B, C])], app("1", [B, C])),
        ([app("1", A), app("1", B, "y"), app("1", C, "y")], app("1", A)),
        ([app("1", A), app("1", B)], app("1", A)),
        ([app("1", A), app("2", "plaintext")], app("1", A)),
    ],
)
def test_an_undo_keeps_rotations(edits: list[ComponentSpec], expected: ComponentSpec) -> None:
    site = AssignmentHarness()
    for edit in edits:
        site.edit({"app": edit})
    history = site.history()

    assert build_undo_content(history, history.revisions[-1]).components["app"] == expected
