"""A federation that is made by `init` and `join` alone, with real processes. The hosts have the DNS name localhost."""

from __future__ import annotations

import asyncio
import re
import stat
from collections.abc import Iterator
from pathlib import Path

import pytest

from controller.install.join import wait_until_in_sync
from souverix.join.token import given_token
from souverix.trust.errors import KeyUnreadable
from souverix.trust.identity import Kind
from souverix.trust.keys import read_signing_key, read_tls_key
from tests.process.joined_fleet import Fleet
from tests.signers import Signer, pins
from tools.lab.clients import STEADY_LEASE_TTL_S
from tools.lab.federation import LocalFederation
from tools.lab.layout import DomainPlan
from tools.lab.waiting import DEADLINE_S, wait_until

PAGE = Path(__file__).parents[2] / "docs" / "start" / "production.md"


@pytest.fixture(scope="module")
def fleet(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Fleet]:
    fleet = Fleet(tmp_path_factory.mktemp("fleet"))
    init = ("init", "global", "--trust-domain", "fleet.example", "--admin", "alice")
    token = fleet.install("global", *init, "--offline-dir", fleet.directory / "offline").stdout
    try:
        fleet.start("global")
        fleet.ctl("auth", "join", token.strip())
        yield fleet
    finally:
        for process in fleet.processes.values():
            process.stop()


def test_the_page_leads_to_the_first_node_in_six_commands() -> None:
    """Every simple command counts, also in a pipe. Only installing the packages comes before."""
    _, packages, federation, *_ = re.split(r"^## .*", PAGE.read_text(), flags=re.MULTILINE)
    assert "souverix-controller " not in packages
    steps, _, check = federation.partition("It worked if")
    script = "".join(re.findall(r"^```sh\n(.*?)^```", steps, re.DOTALL | re.MULTILINE))
    commands = re.split(r"\s*(?:[\n|;&`]|\$\()+\s*", script.replace("\\\n", "").strip())
    assert len(commands) <= 6, commands
    assert all(re.match(r"(ssh \S+ )?souverix", each) and "<<" not in each for each in commands)
    assert "souverix-controller init" in commands[0]
    assert "souverix-node join" in commands[-1]
    assert "LIVE" in check


def test_the_root_keys_are_encrypted_and_only_in_the_offline_directory(fleet: Fleet) -> None:
    offline = fleet.directory / "offline"
    passphrase = (offline / "passphrase").read_bytes().strip()
    for name, read in {"ca-key.pem": read_tls_key, "root-key.pem": read_signing_key}.items():
        read((offline / name).read_bytes(), passphrase)
        with pytest.raises(KeyUnreadable):
            read((offline / name).read_bytes())
    keys = {p for p, content in fleet.files("global").items() if b"PRIVATE KEY" in content}
    assert {path.name for path in keys if "backup-dir" not in path.parts} == {
        "shared.json",
        "identity.pem",
    }
    assert {stat.S_IMODE(path.stat().st_mode) for path in keys} == {0o600}


def test_init_overwrites_nothing(fleet: Fleet) -> None:
    init = (
        "init",
        "global",
        "--trust-domain",
        "fleet.example",
        "--admin",
        "alice",
        "--offline-dir",
    )
    again = fleet.install("global", *init, fleet.directory / "offline-2", code=1)
    assert "global.toml exists already" in again.stderr
    other = fleet.install("other", *init, fleet.directory / "offline", code=1)
    assert "offline exists already" in other.stderr
    assert not again.stdout + other.stdout
    assert not (fleet.directory / "other").exists()


def test_a_token_replaces_no_certificate_of_another_federation(fleet: Fleet) -> None:
    init = ("init", "global", "--trust-domain", "staging.example", "--admin", "alice")
    fleet.install("staging", *init, "--offline-dir", fleet.directory / "staging" / "offline")
    settings = fleet.directory / "staging" / "config-dir" / "global.toml"
    own = fleet.directory / "ctl" / "staging"
    fleet.run("controller.main", "issue-user", "alice", "--config", settings, "--out", own)
    before = (own / "identity.pem").read_bytes()
    join = ("auth", "join", "--from-file", fleet.token("alice", "global", "--user", "alice"))
    assert "has other credentials" in fleet.ctl("--context", "staging", *join, code=None).stderr
    assert (own / "identity.pem").read_bytes() == before
    fleet.ctl(*join)


def test_a_region_a_zone_and_a_node_join_while_their_parents_run(fleet: Fleet) -> None:
    region = fleet.token("region-a", "global", "--child", "region-a", "--level", "regional")
    # The parent answers, but the host cannot finish.
    blocker = (
        fleet.directory / "region-a" / "data-root" / "region-a" / "unfinished" / "region-a.toml"
    )
    blocker.mkdir(parents=True)
    fleet.install("region-a", "join", "--token-file", region, code=1)
    assert "region-a" in fleet.ctl("get", "domains").stdout
    blocker.rmdir()
    fleet.install("region-a", "join", "--token-file", region)
    before = fleet.files("region-a")
    fleet.install("region-a", "join", "--token-file", region)
    assert fleet.files("region-a") == before
    thief = fleet.install("thief", "join", "--token-file", region, code=1)
    assert "JOIN_TOKEN_USED" in thief.stderr
    # A purge of the package deletes the data, and leaves the settings.
    data = fleet.directory / "region-a" / "data-root"
    aside = data.rename(data.with_name("aside"))
    purged = fleet.install("region-a", "join", "--token-file", region, code=1)
    assert "region-a.toml is left from a controller whose data is gone" in purged.stderr
    aside.rename(data)
    fleet.start("region-a")

    fleet.install(
        "zone-1", "join", "--token-file", fleet.token("zone-1", "region-a", "--child", "zone-1")
    )
    fleet.start("zone-1")
    config = fleet.directory / "node.toml"
    config.write_text("[telemetry]\nsampling_ratio = 0.5\n")
    token = fleet.token("edge-7", "zone-1", "--node", "edge-7", "--label", "rack=12")
    owners = fleet.directory / "pins.toml"
    owners.write_text(pins(Signer("build").pinned("*")))
    for _ in range(2):
        join = ("join", "--token-file", token, "--config", config, "--pins", owners)
        fleet.run("souverix.node.main", *join, "--state-dir", fleet.directory / "edge-7")
    assert config.read_text().count("controllers") == 1
    assert "sampling_ratio = 0.5" in config.read_text()
    assert config.with_name("node.pins.toml").read_text() == owners.read_text()
    fleet.start("edge-7", "souverix.node.main", config)
    wait_until(
        lambda: "LIVE" in fleet.ctl("get", "nodes", "-l", "rack=12").stdout, "the node at the root"
    )
    for module, *options in (
        ("controller.main", "--config", fleet.settings("global")),
        ("controller.main", "--config", fleet.settings("zone-1")),
        ("souverix.node.main", "--config", config),
        ("souverix.cli.main",),
    ):
        assert "warning" not in fleet.run(str(module), "doctor", *map(str, options)).stdout

    # A region that is cut off still admits a zone, and a person gets a context of their own.
    bob = fleet.token("bob", "region-a", "--user", "bob")
    fleet.ctl("auth", "join", "--from-file", bob)
    assert "user:bob" in fleet.ctl("--context", "region-a", "auth", "whoami").stdout
    fleet.processes.pop("global").stop()
    try:
        as_alice = ("--context", "region-a", "--tls", str(fleet.directory / "ctl" / "global"))
        zone = fleet.token("zone-2", "region-a", "--child", "zone-2", *as_alice)
        fleet.install("zone-2", "join", "--token-file", zone)
    finally:
        fleet.start("global")
    wait_until(
        lambda: "zone-2" in fleet.ctl("get", "domains", code=None).stdout, "the zone at the root"
    )


def test_a_zone_joins_and_syncs_by_files_alone(fleet: Fleet) -> None:
    stick = fleet.directory / "stick"
    stick.mkdir()
    token = fleet.token("island", "global", "--child", "island", "--level", "autonomous")
    join = ("join", "--token-file", token)
    fleet.install("island", *join, "--request-out", stick / "request")
    fleet.ctl("pki", "admit", stick / "request", "--out", stick / "answer")
    stranger = fleet.install("stranger", *join, "--answer", stick / "answer", code=1)
    assert "does not fit the request of this host" in stranger.stderr
    fleet.install("island", *join, "--answer", stick / "answer", "--admin", "ida")

    settings = fleet.settings("island")
    settings.write_text(
        re.sub(r"addresses = .*", 'addresses = ["localhost:1"]', settings.read_text())
    )
    fleet.start("island")
    fleet.run("controller.main", "issue-user", "ida", "--config", settings, "--out", stick / "ida")
    fleet.run("controller.main", "health", "--config", settings, "--wait", "60")
    at_island = (
        *("--server", f"localhost:{fleet.ports['island--port']}", "--tls", stick / "ida"),
        *("--server-name", "island.global.fleet.example"),
    )
    fleet.ctl("bundle", "export", "--to", "island-control", "--out", stick / "down")
    fleet.ctl(*at_island, "bundle", "import", *(stick / "down").iterdir())
    fleet.ctl(*at_island, "create", "node", "far-1", "--domain", "island")
    fleet.ctl(*at_island, "bundle", "export", "--to", "global-control", "--out", stick / "up")
    fleet.ctl("bundle", "import", *(stick / "up").iterdir())
    assert "far-1" in fleet.ctl("get", "nodes").stdout


@pytest.mark.usefixtures("etcd_binary")
def test_a_parent_that_was_set_up_by_hand_admits_a_child_after_a_fail_over(tmp_path: Path) -> None:
    plan = DomainPlan("global", kind="global", level="global", replicas=2)
    parent = LocalFederation(
        tmp_path / "parent",
        [plan],
        lease_ttl_s=STEADY_LEASE_TTL_S,
        secured=True,
        admins=["user:operator"],
        enrolling=["global"],
    )
    fleet = Fleet(tmp_path)
    with parent:
        parent.start_etcd("global")
        first = parent.start_controller("global", 1)
        parent.wait_for_authority("global")
        parent.start_controller("global", 2)
        operator = str(parent.certificates.leaf("global", Kind.USER, "operator"))
        at_parent = ("--server", parent.server("global"), "--tls", operator)
        wait_until(lambda: "r2" in fleet.ctl("get", "replicas", *at_parent).stdout, "the standby")
        token = fleet.token("zone-1", "global", "--child", "zone-1", *at_parent)
        first.stop()
        parent.wait_for_master("global")
        parent.start_controller("global", 1)
        wait_until(lambda: parent.status("global", 1), "a standby at the token's first address")
        fleet.install("zone-1", "join", "--token-file", token)
        assert all(
            each in fleet.settings("zone-1").read_text() for each in parent.addresses("global")
        )
        fleet.start("zone-1")
        try:
            asyncio.run(wait_until_in_sync(given_token(token.read_text(), None), DEADLINE_S))
        finally:
            fleet.processes["zone-1"].stop()
