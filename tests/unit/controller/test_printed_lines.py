"""Tests that the commands suggested in attention items and errors work as printed, with the operator's own role."""

import asyncio
import json
import re
import shlex
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest

from controller.app import run_replica
from controller.config.file import load_config
from controller.fleet.state_view import timestamp
from controller.scheduling.steady_clock import utc_now
from souverix.cli.exit_codes import ExitCode
from souverix.v1 import command_pb2, connectivity_pb2, node_pb2, reconnect_pb2
from tests.support.builders.components import running_app
from tests.unit.controller.operator_cli import ADMIN, OPERATOR, ROOT, ZONE, OperatorCli
from tools.lab.federation import LocalFederation
from tools.lab.layout import Setup
from tools.lab.waiting import DEADLINE_S


@pytest.fixture
async def operator_cli(tmp_path: Path) -> AsyncIterator[OperatorCli]:
    with LocalFederation(tmp_path / "files", [ROOT], setup=Setup.PLAINTEXT) as federation:
        path = federation.config_path("global")
        path.write_text(f'{path.read_text()}\n[access]\nmode = "enforce"\nadmins = ["{ADMIN}"]\n')
        async with run_replica(load_config(path)) as replica:
            found = OperatorCli(replica, federation.address("global"))
            async with asyncio.timeout(DEADLINE_S):
                # Waits until the controller serves and the federation exists.
                while "global" not in (await found.run("get", "domains", by=ADMIN)).out:  # noqa: ASYNC110
                    await asyncio.sleep(0.05)
            await found.done("create", "domain", ZONE, "--parent", "global")
            await found.done("create", "role-binding", ZONE, "--role", "operator", "--member", OPERATOR)
            yield found


async def trouble(operator_cli: OperatorCli) -> None:
    """Gives each of several zone nodes a different problem."""
    for node in ("away", "hot", "old", "forged"):
        await operator_cli.done("create", "node", node, "--domain", ZONE)
    link = connectivity_pb2.LinkState(mode=connectivity_pb2.CONNECTIVITY_MODE_DISCONNECTED)
    link.since.CopyFrom(timestamp(1))
    await operator_cli.write("nodes/away", "link_state", link)
    hot = node_pb2.ActualState(components=running_app("1.0.0"))
    hot.runtime.health = node_pb2.RUNTIME_HEALTH_FAILED
    await operator_cli.write("nodes/hot", "actual_state", hot)
    await operator_cli.write("nodes/old", "actual_state", node_pb2.ActualState(components=running_app("1.0.0")))
    await operator_cli.done("set", "desired-state", "old", "--version", "app=2.0.0")
    incident = reconnect_pb2.ReconnectIncident(kind=reconnect_pb2.INCIDENT_KIND_WRONG_KEY, evidence="k1")
    await operator_cli.write("nodes/forged", "reconnect_incident", incident)
    ping = await operator_cli.run("command", "ping", "old", "-o", "json")
    command_id = json.loads(ping.out)["command"]["id"]
    failed = command_pb2.Delivery(command_id=command_id, node="old", state=command_pb2.DELIVERY_STATE_FAILED)
    failed.update_time.FromDatetime(utc_now())
    await operator_cli.write(f"commands/{command_id}/old", "delivery", failed)


async def test_suggested_commands_work_for_the_operator_of_the_items_domain(operator_cli: OperatorCli) -> None:
    await trouble(operator_cli)
    items: list[Any] = []
    async with asyncio.timeout(DEADLINE_S):
        while len(items) < 5:
            listed = await operator_cli.run("get", "attention", "--domain", ZONE, "-o", "json")
            items = json.loads(listed.out).get("items", [])
    for item in items:
        assert (await operator_cli.run("describe", "attention", item["id"])).exit_code == ExitCode.OK
        program_name, *words = shlex.split(item["nextStep"])
        assert program_name == "souverixctl"
        result = await operator_cli.run(*words)
        assert result.exit_code == ExitCode.OK, (item["nextStep"], result.err)


async def test_a_node_is_found_by_its_bare_name_too(operator_cli: OperatorCli) -> None:
    await operator_cli.done("create", "node", "n1", "--domain", ZONE)
    result = await operator_cli.run("get", "drift", "n1")
    assert result.exit_code == ExitCode.OK, result.err
    assert result.out.splitlines()[1].split()[:2] == ["n1", ZONE]


async def test_federation_wide_view_works_for_a_user_with_partial_access(operator_cli: OperatorCli) -> None:
    result = await operator_cli.run("federation", "status")
    assert result.exit_code == ExitCode.OK, result.err
    assert ZONE in result.out


#: Lines in which a domain or a node is mistyped.
MISTYPED = [
    "get drift egde-a1", "get nodes --domain egde-a1", "get node n0", "get domain egde-a1", "get authority egde-a1",
    "get overview egde-a1", "get attention --domain egde-a1", "get policies --domain egde-a1",
    "describe node n0 --why mode", "create policy egde-a1/base --version app=1", "create node n9 --domain egde-a1",
    f"set placement n0 --domain {ZONE}", "create domain cell-1 --parent egde-a1", "command ping n0",
    "command ping --domain egde-a1", "create role-binding egde-a1 --role viewer --member user:eve",
    "create token egde-a1", "describe attestation-policy egde-a1",
    "create waiver n0 components.app.target_version --reason x --duration 1d",
]  # fmt: skip


@pytest.mark.parametrize("line", MISTYPED)
async def test_mistyped_name_is_reported_as_unknown_without_suggesting_a_role_binding(
    operator_cli: OperatorCli, line: str
) -> None:
    words = line.split()
    result = await operator_cli.run(*words)
    assert "create role-binding" not in result.err
    assert re.search(r"not known|neither", result.err), result.err
    admin = await operator_cli.run(*words, by=ADMIN)
    assert admin.exit_code in (ExitCode.NOT_FOUND, ExitCode.CONFLICT), admin.err
    assert "not found" in admin.err


async def test_user_with_partial_access_can_list_conflicts_without_a_domain(operator_cli: OperatorCli) -> None:
    for kind in ("conflicts", "commands", "audit"):
        result = await operator_cli.run("get", kind)
        assert result.exit_code == ExitCode.OK, result.err


async def test_denied_upload_reports_the_required_role(operator_cli: OperatorCli, tmp_path: Path) -> None:
    payload = tmp_path / "gateway.deb"
    payload.write_bytes(b"gateway")
    artifact = (f"{ZONE}/a", "--kind", "package", "--component", "c", "--component-version", "1")
    result = await operator_cli.run("create", "artifact", *artifact, "--payload", str(payload), by="user:nobody")
    assert result.exit_code == ExitCode.DENIED
    assert "requires the operator role" in result.err
