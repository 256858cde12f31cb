"""Clients and agents neither ignore nor erase the fields that a newer release has written."""

from collections.abc import Callable
from copy import deepcopy
from pathlib import Path
from typing import Any

import pytest

from controller.fleet.dispatch.desired_state import DesiredStates
from federation.events import aspects
from federation.events.identifiers import Aspect
from federation.writes.proposal import Proposal
from souverix.console.display import MODES
from souverix.v1 import command_pb2, policy_pb2
from souverix.v1.connectivity_pb2 import ConnectivityMode
from tests.fleet.console import console_page
from tests.fleet.fleet import Fleet
from tests.fleet.node_config import delivered_config
from tests.fleet.theft import commit

#: Field 1999 with the value 1.
NEW_FIELD = b"\xf8\x7c\x01"


def rewrite(fleet: Fleet, subject: str, aspect: Aspect[Any], change: Callable[[Any], object]) -> None:
    """Changes a record of the root domain as a newer release would, without this release's validation."""

    def write(proposal: Proposal) -> None:
        value = deepcopy(aspect.read(proposal, "global", subject))
        change(value)
        proposal.write("global", subject, aspect, value, principal="user:alice")

    commit(fleet, fleet.root, write)


def change_results(patch: pytest.MonkeyPatch, method: str, change: Callable[[Any], object]) -> None:
    """Makes the controller a newer release, by changing each message that a `DesiredStates` method builds."""
    build = getattr(DesiredStates, method)

    def build_and_change(*arguments: Any) -> Any:
        change(message := build(*arguments))
        return message

    patch.setattr(DesiredStates, method, build_and_change)


def test_a_policy_with_a_new_field_is_neither_exported_nor_replaced(fleet: Fleet, tmp_path: Path) -> None:
    ctl, files = fleet.root.ctl, tmp_path / "files"
    ctl("create policy global/sip --config app:port=5060")
    ctl("export", files)
    rewrite(fleet, "policies/sip", aspects.POLICY, lambda spec: spec.MergeFromString(NEW_FIELD))

    assert "newer release" in ctl("get policy global/sip -o yaml").err
    assert "Upgrade the console" in console_page(fleet, "/domains/global/policies/sip").text
    assert "spec.#1999" in console_page(fleet, "/do/edit-policy?name=domains/global/policies/sip").text
    assert "spec.#1999" in ctl("export", tmp_path / "again", code=2).err
    assert not (tmp_path / "again").exists()
    assert "spec.#1999" in ctl("diff -f", files, code=None).out
    assert "spec.#1999" in ctl("apply --yes --take-over -f", files, code=1).err
    assert "spec.#1999" in ctl("set policy global/sip -f", files / "global/policies/sip.yaml", code=2).err

    ctl("set policy global/sip --config app:port=5061 --priority 3")
    ctl("label policy global/sip team=voice")
    spec = fleet.root.api.GetPolicy(policy_pb2.GetPolicyRequest(name="domains/global/policies/sip")).policy.spec
    assert (spec.priority, spec.components["app"].configuration["port"]) == (3, 5061)
    assert NEW_FIELD in spec.SerializeToString()


def test_edit_rejects_only_changes_that_erase_a_new_field(fleet: Fleet, monkeypatch: pytest.MonkeyPatch) -> None:
    def edit(old: str, new: str, code: int) -> str:
        def replace_text(filename: str) -> None:
            Path(filename).write_text(Path(filename).read_text().replace(old, new))

        monkeypatch.setattr("click.edit", replace_text)
        return fleet.root.ctl("edit policy global/sip", code=code).err

    monkeypatch.setattr("tempfile.tempdir", str(fleet.directory))
    fleet.root.ctl("create policy global/sip --config app:port=5060 --priority 1")
    rewrite(fleet, "policies/sip", aspects.POLICY, lambda spec: spec.components["app"].MergeFromString(NEW_FIELD))

    edit("priority: 1", "priority: 2", code=0)
    assert "spec.components.app.#1999" in edit("5060", "5061", code=2)


def test_an_agent_rejects_a_desired_state_with_a_new_field(fleet: Fleet, monkeypatch: pytest.MonkeyPatch) -> None:
    root, node = fleet.root, fleet.add_node("n1")
    root.ctl("set desired-state n1 --config app:port=5060")
    fleet.advance(seconds=5)
    change_results(monkeypatch, "_resolve", lambda config: config.MergeFromString(NEW_FIELD))

    root.ctl("set desired-state n1 --config app:port=5061")
    fleet.advance(seconds=10)

    assert delivered_config(node) == {"port": 5060}
    assert "upgrade the agent" in root.ctl("get events n1 -o json").out
    assert "5061" in root.ctl("get drift n1").out


def test_an_agent_rejects_a_command_with_a_new_field(fleet: Fleet, monkeypatch: pytest.MonkeyPatch) -> None:
    fleet.add_node("n1")
    request = command_pb2.IssueCommandRequest(targets={"nodes": ["n1"]}, action={"ping": {}})
    change_results(monkeypatch, "action_for", lambda action: action.ping.MergeFromString(NEW_FIELD))

    name = fleet.root.api.IssueCommand(request).command.name
    fleet.advance(seconds=5)

    description = fleet.root.ctl("describe command", name, "-o", "json").out
    assert "DELIVERY_STATE_REJECTED" in description
    assert "ping.#1999" in description


def test_a_new_connectivity_mode_is_shown_as_unknown(fleet: Fleet, monkeypatch: pytest.MonkeyPatch) -> None:
    fleet.add_node("n1")
    monkeypatch.delitem(MODES, ConnectivityMode.CONNECTIVITY_MODE_LIVE)
    for path in ("/domains/global", "/nodes/n1"):
        assert "mode-unknown" in console_page(fleet, path).text.partition("<main")[2]
