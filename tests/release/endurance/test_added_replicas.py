"""A controller grows to three replicas with an etcd of their own. Its agent, relay and child follow a fail-over."""

from __future__ import annotations

import json
import os
import re
import shutil
from collections.abc import Iterator
from pathlib import Path

import pytest

from controller.config.file import load_config
from souverix.node.link.addresses import FILE
from tests.process.joined_fleet import Fleet
from tools.lab.processes import free_port
from tools.lab.waiting import wait_until

pytestmark = [pytest.mark.system, pytest.mark.timeout(300)]

AGENT = "souverix.node.main"


@pytest.fixture
def fleet(tmp_path: Path, etcd_binary: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Fleet]:
    monkeypatch.setenv("PATH", f"{etcd_binary.parent}:{os.environ['PATH']}")
    fleet = Fleet(tmp_path)
    init = ("init", "global", "--trust-domain", "fleet.example", "--admin", "alice")
    token = fleet.install("global", *init, "--offline-dir", tmp_path / "offline").stdout
    try:
        fleet.start("global")
        fleet.ctl("auth", "join", token.strip())
        yield fleet
    finally:
        for process in reversed(fleet.processes.values()):
            process.kill()


def port(fleet: Fleet, name: str) -> str:
    return str(fleet.ports.setdefault(name, free_port(fleet.ports.values())))


def address(fleet: Fleet, host: str) -> str:
    return f"localhost:{port(fleet, f'{host}--port')}"


def join(fleet: Fleet, host: str, token: Path, *words: str | Path, code: int = 0) -> str:
    options = ("--token-file", token, "--member-port", port(fleet, f"{host}-member"))
    return fleet.install(host, "join", *options, *words, code=code).stderr


def start_replica(fleet: Fleet, name: str) -> None:
    settings = fleet.directory / name / "config-dir" / "global.toml"
    fleet.start(name, config=settings)
    fleet.run("controller.main", "health", "--config", settings, "--wait", "90")


def start_machines(fleet: Fleet) -> None:
    """Starts a node, a relay, and a node behind the relay."""
    directory, relay = fleet.directory, f"localhost:{port(fleet, 'relay')}"
    enrollment = f"localhost:{port(fleet, 'global--enrollment-port')}"
    for name, controller, more, kind in (
        ("relay", address(fleet, "global"), f'listen = "{relay}"', ["--relay"]),
        ("direct", address(fleet, "global"), "", []),
        ("behind", relay, "", []),
    ):
        config = directory / f"{name}.toml"
        config.write_text(
            f'node = "{name}"\ncontrollers = ["{controller}"]\nenrollment = ["{enrollment}"]\n'
            f'state_dir = "{directory / name}"\ntls = "{directory / name}-tls"\n{more}\n'
        )
        token = fleet.token(name, "--node", name, *kind)
        fleet.run(AGENT, "enroll", "--config", config, "--token-file", token)
        fleet.start(name, AGENT, config, "relay" if kind else "run")


def learned(fleet: Fleet, machine: str) -> list[str]:
    file = fleet.directory / machine / FILE
    return json.loads(file.read_text())["learned"]["controllers"] if file.exists() else []


def upload(fleet: Fleet, name: str) -> str:
    (fleet.directory / name).write_bytes(os.urandom(200_000))
    said = fleet.ctl("create", "payload", fleet.directory / name).stdout
    return str(re.findall(r"sha256:\w+", said)[0])


def test_a_controller_grows_to_three_replicas_and_loses_its_first(fleet: Fleet) -> None:
    directory, settings = fleet.directory, fleet.settings("global")
    fleet.install("zone", "join", "--token-file", fleet.token("zone", "--child", "zone"))
    fleet.start("zone")
    start_machines(fleet)
    fleet.ctl("create", "policy", "global/before", "--target-version", "1")
    digests = {"before": upload(fleet, "before")}
    wait_until(lambda: fleet.ctl("get", "nodes").stdout.count(" LIVE ") == 3, "the nodes")
    assert "move-log" in fleet.ctl("create", "token", "--replica", "r2", code=None).stderr

    move = ("move-log", "--config", settings, "--member-port", port(fleet, "global-member"))
    assert "stop it first" in fleet.run("controller.main", *move, code=1).stderr
    assert 'kind = "sqlite"' in settings.read_text()
    fleet.processes["global"].stop()
    fleet.run("controller.main", *move)
    fleet.start("global")

    token, twin = (fleet.token(name, "--replica", "r2") for name in ("r2", "twin"))
    join(fleet, "r2", token)
    assert "JOIN_TOKEN_USED" in join(fleet, "thief", token, code=1)
    assert re.search(r"^r2 .* LEARNER", fleet.ctl("get", "replicas").stdout, re.MULTILINE)
    start_replica(fleet, "r2")
    assert "delete replica r2" in join(fleet, "twin", twin, code=1)

    token, request, answer = fleet.token("r3", "--replica", "r3"), directory / "q", directory / "a"
    join(fleet, "r3", token, "--request-out", request)
    fleet.ctl("pki", "admit", request, "--out", answer)
    assert "does not open" in join(fleet, "stranger", token, "--answer", answer, code=1)
    join(fleet, "r3", token, "--answer", answer)
    start_replica(fleet, "r3")
    assert fleet.ctl("get", "replicas").stdout.count("VOTER") == 3

    others = [address(fleet, "r2"), address(fleet, "r3")]
    wait_until(lambda: learned(fleet, "direct") == learned(fleet, "relay") == others, "addresses")
    assert learned(fleet, "behind") == []
    digests["after"] = upload(fleet, "after")
    for name in ("direct", "global"):
        fleet.processes[name].kill()
    shutil.rmtree(load_config(settings).controller.data_dir)
    fleet.start("direct", AGENT, directory / "direct.toml")
    fleet.ctl("config", "set-context", "global", "--server", ",".join(others))

    def ctl(*words: str | Path, code: int | None = 0) -> str:
        return fleet.ctl(*words, code=code).stdout

    wait_until(lambda: re.search(r"r[23] +yes", ctl("get", "replicas", code=None)), "a master")
    for node in ("direct", "behind"):
        ctl("command", "ping", node, "--wait")
    ctl("create", "node", "in-zone", "--domain", "zone")
    assert "before" in ctl("get", "policies")
    for name, digest in digests.items():
        ctl("get", "payload", digest, "--out", directory / f"{name}.fetched")
        assert (directory / f"{name}.fetched").read_bytes() == (directory / name).read_bytes()
    assert "log-set-back" not in ctl("get", "attention")

    ctl("delete", "replica", "r1")
    assert re.findall(r"^r\d", ctl("get", "replicas"), re.MULTILINE) == ["r2", "r3"]
    audit = ctl("get", "audit", "--limit", "0", "-o", "json")
    assert "replica.joined" in audit
    assert "DeleteReplica" in audit
