"""Validating the specs that a controller sends."""

import json
from typing import Any

import pytest

from souverix.agent.v1 import action_pb2
from souverix.node.errors import CommandRejected
from souverix.node.storage.configuration import MAX_DOCUMENT_BYTES
from souverix.node.work.targets import build_targets
from tests.unit.node.agent_fixtures import config_only_spec


def nested(depth: int) -> dict[str, Any]:
    document: dict[str, Any] = {}
    for _ in range(depth - 1):
        document = {"in": document}
    return document


@pytest.mark.parametrize(
    ("spec", "error"),
    [
        (config_only_spec({}, "../passwd"), "'../passwd' is not a valid component name"),
        (config_only_spec({}, ".hidden"), "is not a valid component name"),
        (config_only_spec({"a": float("nan")}), "nan is not representable"),
        (config_only_spec({"a": "x" * MAX_DOCUMENT_BYTES}), "split it"),
        (config_only_spec(nested(17)), "nested deeper"),
        (action_pb2.ResolvedConfig(policy="x" * 129), "at most 128 bytes"),
    ],
    ids=["path", "hidden", "nan", "large", "deep", "long-policy"],
)
def test_an_invalid_spec_is_rejected_with_a_reason(spec: action_pb2.ResolvedConfig, error: str) -> None:
    with pytest.raises(CommandRejected, match=error):
        build_targets(spec)


def test_a_document_at_the_maximum_depth_is_accepted() -> None:
    assert json.loads(build_targets(config_only_spec(nested(16)))["app"].config) == nested(16)
