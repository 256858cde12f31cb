"""Every public method declares the properties that `--current` and the audit log rely on."""

from typing import Any

import pytest

from controller.auth import methods
from controller.auth.scope import ScopeRule
from controller.fleet.audit.verbs import action_verb, request_verb
from souverix.v1 import options_pb2
from souverix.v1.attention_pb2 import MarkAttentionItemRequest
from souverix.v1.node_pb2 import TransitionNodeRequest
from tests.unit.controller.features.audit.auditor import METHODS, READS


def list_methods_with(option: Any) -> set[str]:
    return {name for name, method in METHODS.items() if method.GetOptions().HasExtension(option)}


def test_no_public_method_is_only_for_machines() -> None:
    machine_methods = [name for name, rule in methods.METHODS.items() if rule.machines and not rule.role]
    assert machine_methods
    assert not [name for name in machine_methods if name.startswith("/souverix.v1.")]


def test_every_read_declares_its_inputs() -> None:
    assert list_methods_with(options_pb2.reads) == set(READS)


def test_only_reads_of_local_data_have_neither_a_domain_nor_inputs() -> None:
    unchecked = {
        name.rpartition("/")[2]
        for name in methods.READ_METHODS
        if name.startswith("/souverix.v1.")
        and methods.METHODS[name].scope in (ScopeRule.ANYWHERE, ScopeRule.OWN)
        and not methods.READ_INPUTS[name].ListFields()
    }
    about_this_controller = {"DiffState", "GetSite", "GetStatus", "ListFeeds", "ListPeers", "ListReplicas"}
    by_digest = {"DownloadBlob", "DownloadPayload", "DownloadPayloadPaced", "GetPayload"}
    assert unchecked == about_this_controller | by_digest


def test_every_custom_write_declares_its_audit_verb() -> None:
    undeclared = METHODS.keys() - READS - list_methods_with(options_pb2.audit_verb)
    assert not [name for name in undeclared if not name.startswith(("Create", "Update", "Delete"))]


@pytest.mark.parametrize(
    ("action", "verb"),
    [
        ("souverix.v1.NodeService/ResetAgentKey", "reset-key"),
        ("souverix.v1.NodeService/UpdateNode", "update"),
        ("souverix.v1.FutureService/PaintNode", "paint"),
        ("node.quarantined", "quarantine"),
    ],
)
def test_verb_of_an_action(action: str, verb: str) -> None:
    assert action_verb(action) == verb


def test_action_field_selects_the_verb() -> None:
    assert request_verb(MarkAttentionItemRequest(state="ATTENTION_STATE_OPEN")) == "reopen"
    request: Any = TransitionNodeRequest(transition="LIFECYCLE_TRANSITION_ENTER_MAINTENANCE")
    assert request_verb(request) == "enter-maintenance"
    for invalid_value in (0, 999):
        request.transition = invalid_value
        assert request_verb(request) == ""
