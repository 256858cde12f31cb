"""The life of a domain's secrets, with real controllers and agents. At its end they are looked for everywhere."""

from __future__ import annotations

import json
import os
import sys
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest

from souverix.trust.identity import Kind
from tests import forked_programs
from tests.process.ctl import Ctl
from tests.process.secret_search import files_with, shows
from tools.lab.federation import LocalFederation
from tools.lab.layout import DomainPlan
from tools.lab.waiting import wait_until

TOP, ZONE, SIBLING = "global", "zone-a", "zone-b"
FLEET, FIRST, SECOND = "one for all of them", "correct horse battery", "staple it to the wall"
#: The gateway's program does not work with this password, and prints it.
WRONG = "wrong and printed"
#: A value that is not secret. The search must find it, or it would find no secret either.
PUBLIC = "nothing to hide here"

DECLARATIONS = f"""
policy:
  name: {TOP}/base
  spec:
    configuration:
      token: !secret {FLEET}
---
policy:
  name: {ZONE}/own
  spec:
    configuration:
      note: {PUBLIC}
      password: !secret {FIRST}
"""


@dataclass
class Fleet:
    """The node gw has a component. The others keep their configuration as a file."""

    federation: LocalFederation
    #: For what the operator writes, and for what is taken out of the federation.
    inputs: Path
    outputs: Path

    def ctl(self, domain: str = TOP) -> Ctl:
        operator = self.federation.certificates.leaf(domain, Kind.USER, "operator")
        tls = self.federation.client_tls(domain)
        assert tls is not None
        return Ctl(
            self.federation.server(domain),
            SOUVERIX_TLS=str(operator),
            SOUVERIX_SERVER_NAME=str(tls.server_name),
        )

    def secret(self, key: str, text: str) -> tuple[str, str]:
        (self.inputs / "secret").write_text(text)
        return "--secret", f"{key}={self.inputs / 'secret'}"

    def start_gateway(self) -> None:
        self.federation.start_agent(ZONE, "gw", "--config", str(self.inputs / "gw.toml"))

    def config(self, node: str) -> Any:
        file = self.federation.directory / file_of(node)
        return json.loads(file.read_text()) if file.exists() else {}

    def wait_for(self, node: str, **values: str) -> None:
        wait_until(lambda: values.items() <= self.config(node).items(), f"{values} on {node}")

    def wait_for_gateway_update(self) -> None:
        """Until an update has ended, temporary files can have its secrets."""
        log = self.federation.directory / "agent-gw.log"
        wait_until(
            lambda: log.read_text().rpartition("gateway state=")[2].startswith("SUCCEEDED"),
            "the end of the update",
        )

    def wait_for_text(self, text: str, *command: str) -> None:
        wait_until(lambda: text in self.ctl().run(*command, "-o", "json").out, text)


def file_of(node: str) -> str:
    return "gateway/config.json" if node == "gw" else f"agent-{node}/config/default.json"


def program(module: str, *arguments: object) -> None:
    done = forked_programs.run(
        [sys.executable, "-m", module, *map(str, arguments)], dict(os.environ)
    )
    assert done.returncode == 0, done


@pytest.mark.timeout(600)
def test_a_domains_secret_reaches_its_nodes_and_nobody_else(tmp_path: Path) -> None:
    plans = [
        DomainPlan(TOP, kind="global", level="global", log="sqlite"),
        DomainPlan(ZONE, TOP, log="sqlite"),
        DomainPlan(SIBLING, TOP, log="sqlite", sync_mode="manual", air_gapped=True),
    ]
    with LocalFederation(
        tmp_path / "federation", plans, secured=True, admins=["user:operator"]
    ) as federation:
        fleet = Fleet(federation, tmp_path / "in", tmp_path / "out")
        start(fleet)
        a_file_declares_secrets(fleet)
        a_rollout_changes_one_and_is_undone(fleet)
        a_node_goes_back_and_masks_what_its_program_prints(fleet)
        an_island_gets_the_fleets_secret_but_not_its_siblings(fleet)
        a_retirement_replaces_the_key(fleet)
        a_restored_zone_serves_new_nodes_and_keys(fleet)
        nobody_else_has_them(fleet)


def start(fleet: Fleet) -> None:
    federation = fleet.federation
    component = federation.directory / "gateway"
    for directory in (fleet.inputs, fleet.outputs, component):
        directory.mkdir()
    (fleet.inputs / "gw.toml").write_text(
        f"logs = ['{fleet.inputs}/gw.log']\n[components.gateway]\nupdater = 'files'\n"
        f"environment = {{ DIRECTORY = '{component}', CHECK = '! grep wrong {component}/config.json' }}\n"
        "healthy_s = 0.1\nstart_timeout_s = 2\ninspect_interval_s = 0.5\n"
    )
    recipient = Ctl("")("backup", "new-key", str(fleet.inputs / "backup.key")).out.strip()
    with federation.config_path(ZONE).open("a") as settings:
        settings.write(f'[backup]\nencrypt_to = "{recipient}"\n')
    federation.start_processes()
    for domain in (TOP, ZONE, SIBLING):
        federation.wait_for_master(domain)
    federation.wait_for_authority(ZONE)
    fleet.start_gateway()
    fleet.ctl()("set", "domain", TOP, "--drift-correction", "correct", "--yes")


def a_file_declares_secrets(fleet: Fleet) -> None:
    top, file = fleet.ctl(), fleet.outputs / "fleet.yaml"
    file.write_text(DECLARATIONS)
    assert f"/controller/{ZONE}-control" in top("create", "secrets", "-f", str(file)).err
    top("apply", "-f", str(file), "--yes")
    fleet.wait_for("gw", token=FLEET, password=FIRST)
    fleet.wait_for_text("DRIFT_STATE_IN_SPEC", "get", "node", "gw")
    top("diff", "-f", str(file))


def a_rollout_changes_one_and_is_undone(fleet: Fleet) -> None:
    top, rollout = fleet.ctl(), f"{ZONE}/password"
    top(
        "create",
        "rollout",
        rollout,
        *fleet.secret("password", SECOND),
        "--soak-time",
        "1s",
        "--yes",
    )
    fleet.wait_for("gw", token=FLEET, password=SECOND)
    fleet.wait_for_text("ROLLOUT_STATE_COMPLETED", "get", "rollout", rollout)
    top("rollout", "undo", rollout, "--yes")
    fleet.wait_for("gw", password=FIRST)


def a_node_goes_back_and_masks_what_its_program_prints(fleet: Fleet) -> None:
    top = fleet.ctl()
    wrong = fleet.secret("password", WRONG)
    failed = top.run(
        "command", "apply-config", "--domain", ZONE, *wrong, "--yes", "--wait", "-o", "json"
    )
    assert "ROLLED_BACK" in failed.out.upper(), failed
    assert "[secret]" in failed.out
    assert fleet.config("gw")["password"] == FIRST

    (fleet.inputs / "gw.log").write_text(f"AUTH {FIRST}, before it {SECOND}")
    top("command", "collect-logs", "gw", "--wait")
    archive = fleet.outputs / "logs.tar.gz"
    download = ("get", "blob", "gw", "--name", "logs", "--out", str(archive))
    wait_until(lambda: top.run(*download).code == 0, "the logs")
    assert shows(archive.read_bytes(), "AUTH [secret], before it [secret]")


def an_island_gets_the_fleets_secret_but_not_its_siblings(fleet: Fleet) -> None:
    top, island = fleet.ctl(), fleet.ctl(SIBLING)

    def carry(source: str, target: str, stick: str) -> None:
        fleet.ctl(source)(
            "bundle", "export", "--to", f"{target}-control", "--out", str(fleet.outputs / stick)
        )
        fleet.ctl(target)("bundle", "import", *map(str, (fleet.outputs / stick).glob("*.svxb")))

    carry(TOP, SIBLING, "first")
    fleet.federation.start_agent(SIBLING, "other")
    events = ("get", "history", "other", "--type", "events", "-o", "json")
    wait_until(
        lambda: f"{SIBLING}-control lacks key {TOP}/" in island.run(*events).out, "the cause"
    )
    wait_until(lambda: "secret_key.published" in island("get", "audit").out, "the island's key")
    carry(SIBLING, TOP, "back")
    wait_until(
        lambda: top("get", "audit", "-o", "json").out.count('"action": "secret_key.wrapped"') == 2,
        "the wrapped key",
    )
    carry(TOP, SIBLING, "second")
    fleet.wait_for("other", token=FLEET)

    stolen = top("get", "policy", f"{ZONE}/own", "-o", "json").json["policy"]["spec"][
        "configuration"
    ]
    island("create", "policy", f"{SIBLING}/copy", "--config", f"password={stolen['password']}")
    wait_until(lambda: f"is for the nodes of domain {ZONE}" in island(*events).out, "the refusal")
    assert fleet.config("other") == {"token": FLEET}


def a_retirement_replaces_the_key(fleet: Fleet) -> None:
    top = fleet.ctl()
    said = top("federation", "retire", SIBLING, "--reason", "closed", "--force", "--yes").err
    assert f"may still read the secret token of domains/{TOP}/policies/base" in said
    assert "password" not in said

    def exposed() -> list[str]:
        return [
            each["field"]
            for each in top("get", "secrets", "-o", "json").json["secrets"]
            if each.get("keyReplaced")
        ]

    assert exposed() == ["token"]
    top("set", "policy", f"{TOP}/base", *fleet.secret("token", SECOND), "--yes")
    assert exposed() == []
    fleet.wait_for("gw", token=SECOND)


def a_restored_zone_serves_new_nodes_and_keys(fleet: Fleet) -> None:
    federation, backup = fleet.federation, fleet.outputs / "zone.tar.age"
    fleet.ctl(ZONE)("backup", "create", "--out", str(backup))
    fleet.wait_for_gateway_update()
    for process in (f"{ZONE}/r1", "agent/gw"):
        federation.processes[process].stop()
    federation.data_dir(ZONE).rename(fleet.outputs / "former-zone")
    key = ("--key-file", fleet.inputs / "backup.key")
    program("controller.main", "restore", backup, "--config", federation.config_path(ZONE), *key)
    federation.start_controller(ZONE)
    federation.wait_for_master(ZONE)
    (federation.directory / "agent-gw/secrets.key").unlink()
    fleet.start_gateway()
    federation.start_relay(ZONE, "relay")
    federation.start_agent(ZONE, "late", server=federation.relay_address("relay"))
    fleet.wait_for("late", token=SECOND, password=FIRST)
    fleet.ctl(ZONE)("set", "desired-state", "gw", "--config", "key=new")
    fleet.wait_for("gw", token=SECOND, password=FIRST, key="new")
    fleet.wait_for_gateway_update()


def nobody_else_has_them(fleet: Fleet) -> None:
    federation, top, out = fleet.federation, fleet.ctl(), fleet.outputs
    top("bundle", "export", "--full", "--to", f"{ZONE}-control", "--out", str(out / "full"))
    top("audit", "export", "--out", str(out / "audit.svxb"))
    top("backup", "create", "--out", str(out / "top.tar"))
    top("export", str(out / "export"))
    support = ("--config", federation.config_path(ZONE), "--out", out / "support.tar.gz")
    program("controller.main", "support-bundle", *support)
    (out / "node.json").write_text(top("describe", "node", "gw", "-o", "json").out)

    programs = {
        *map(file_of, ("gw", "late", "other")),
        "agent-gw/components/gateway/config.json",
        "relay-relay/config/default.json",
    }
    for text in (FLEET, FIRST, SECOND, WRONG):
        assert files_with(federation.directory, text) - programs == set()
        assert files_with(out, text) == set()
    assert file_of("other") not in files_with(federation.directory, FIRST)
    assert {"top.tar", "full", "former-zone"} <= {
        Path(each).parts[0] for each in files_with(out, PUBLIC)
    }
    assert all(files_with(federation.data_dir(domain), PUBLIC) for domain in (TOP, ZONE))
