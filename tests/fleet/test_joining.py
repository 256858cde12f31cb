"""`init` and `join` protect their keys, overwrite nothing, and can be repeated after a failure."""

import shutil
import stat
from pathlib import Path

import pytest

from souverix.node.main import main as souverix_node
from souverix.trust.errors import KeyUnreadable
from souverix.trust.keys import read_signing_key, read_tls_key
from souverix.v1 import controller_pb2
from tests.fleet.fleet import ADMIN, RECONNECT_TIME_S, Controller, Fleet, serve_agent
from tests.fleet.replication import create_policy, only_peer
from tests.fleet.runtime import Host, Output, run_command
from tests.support.builders.signers import Signer, pins_text


def files_on(host: Host) -> dict[Path, bytes]:
    return {path: path.read_bytes() for path in host.directory.rglob("*.*") if path.is_file()}


def init(host: Controller, offline_dir: Path, code: int = 0) -> Output:
    options = ("--trust-domain=staging.example", f"--admin={ADMIN}", f"--offline-dir={offline_dir}")
    return host.install("init", "global", *options, code=code)


def test_root_keys_are_encrypted_and_only_in_the_offline_directory(fleet: Fleet) -> None:
    passphrase = (fleet.offline_dir / "passphrase").read_bytes().strip()
    for name, read_key in {"ca-key.pem": read_tls_key, "root-key.pem": read_signing_key}.items():
        pem = (fleet.offline_dir / name).read_bytes()
        read_key(pem, passphrase)
        with pytest.raises(KeyUnreadable):
            read_key(pem)

    keys = [path for path, content in files_on(fleet.root).items() if b"PRIVATE KEY" in content]
    modes = {path.name: stat.S_IMODE(path.stat().st_mode) for path in keys}
    assert modes == {"shared.json": 0o600, "identity.pem": 0o600}


def test_init_overwrites_nothing(fleet: Fleet, tmp_path: Path) -> None:
    other = Controller(fleet, "other", None)

    same_host = init(fleet.root, tmp_path / "offline-2", code=1)
    same_offline_dir = init(other, fleet.offline_dir, code=1)

    assert "global.toml already exists" in same_host.err
    assert "offline already exists" in same_offline_dir.err
    assert same_host.out == same_offline_dir.out == ""
    assert not other.directory.exists()


@pytest.mark.parametrize("by_file", [False, True])
def test_join_without_etcd_writes_nothing_and_keeps_the_token(fleet: Fleet, tmp_path: Path, by_file: bool) -> None:
    token, request = fleet.root.create_token("--child", "zone"), tmp_path / "request"
    zone = Controller(fleet, "zone", fleet.root)
    options = ["--etcd-binary=missing", *([f"--request-out={request}"] if by_file else [])]

    failed = zone.install("join", token, *options, log="etcd", code=1)

    assert "--log sqlite" in failed.err
    assert "--etcd-endpoints" in failed.err
    assert not zone.directory.exists()
    assert not request.exists()
    zone.install("join", token)


def test_a_user_token_does_not_replace_credentials_of_another_federation(fleet: Fleet) -> None:
    staging, credentials = Controller(fleet, "staging", None), fleet.credentials_of("staging")
    init(staging, staging.directory / "offline")
    staging.run("issue-user", ADMIN, "--config", staging.directory / "global.toml", "--out", credentials)
    identity = (credentials / "identity.pem").read_bytes()
    join = ("auth", "join", fleet.root.create_token("--user", ADMIN))

    assert "already exists with different credentials" in fleet.ctl("--context", "staging", *join, code=2).err

    assert (credentials / "identity.pem").read_bytes() == identity
    fleet.ctl("--context", ADMIN, *join)


def test_only_the_same_host_can_repeat_an_interrupted_join(fleet: Fleet, tmp_path: Path) -> None:
    zone, thief = Controller(fleet, "zone", fleet.root), Controller(fleet, "thief", fleet.root)
    fleet.root.ctl("create token global --child zone --out", tmp_path / "token")
    join = ("join", "--token-file", tmp_path / "token")

    # The parent admits the zone, but the host cannot write its settings.
    blocker = zone.data_dir / "unfinished" / "zone.toml"
    blocker.mkdir(parents=True)
    zone.install(*join, code=1)
    assert "zone" in fleet.root.ctl("get domains").out
    blocker.rmdir()

    zone.install(*join)
    installed = files_on(zone)
    zone.install(*join)
    assert files_on(zone) == installed
    assert "JOIN_TOKEN_USED" in thief.install(*join, code=1).err
    fleet.launch(zone)
    assert only_peer(zone).state == controller_pb2.PEER_STATE_LIVE

    # Purging the package deletes the data, but leaves the settings.
    zone.stop()
    shutil.rmtree(zone.data_dir)
    assert "zone.toml is left over from a previous installation" in zone.install(*join, code=1).err


def test_a_repeated_node_join_keeps_existing_settings_and_installs_pins(fleet: Fleet, tmp_path: Path) -> None:
    settings, owner_pins = tmp_path / "node.toml", tmp_path / "pins.toml"
    settings.write_text("[telemetry]\nsampling_ratio = 0.5\n")
    owner_pins.write_text(pins_text(Signer("build").pinned("*")))
    token = fleet.root.create_token("--node", "edge-1")

    files = ("--config", settings, "--pins", owner_pins, "--state-dir", tmp_path / "state")
    for _ in range(2):
        run_command(souverix_node, ("join", token, *files))

    assert settings.read_text().count("controllers") == 1
    assert "sampling_ratio = 0.5" in settings.read_text()
    assert (tmp_path / "node.pins.toml").read_text() == owner_pins.read_text()


def test_a_region_admits_zones_and_users_while_the_root_is_down(fleet: Fleet) -> None:
    region = fleet.add_controller("region", level="regional")
    fleet.root.stop()

    fleet.add_controller("zone", region)
    fleet.ctl("auth", "join", region.create_token("--user", "bob"))
    assert "user:bob" in fleet.ctl("--context", "region", "auth", "whoami").out

    fleet.root.start()
    fleet.advance(seconds=RECONNECT_TIME_S)
    assert "zone-control" in fleet.root.ctl("get domains -o json").out


def test_the_root_creates_join_tokens_for_lower_levels(fleet: Fleet, tmp_path: Path) -> None:
    zone = Controller(fleet, "zone", fleet.add_controller("region", level="regional"))

    fleet.root.ctl("create token region --child zone --out", tmp_path / "token")
    zone.install("join", "--token-file", tmp_path / "token")
    fleet.launch(zone)

    assert create_policy(fleet.root, "zone/sip").receipt.controller == zone.id


def test_join_response_file_works_only_on_the_requesting_host(fleet: Fleet, tmp_path: Path) -> None:
    island, stranger = (Controller(fleet, name, fleet.root) for name in ("island", "stranger"))
    token = fleet.root.create_token("--child", "island", "--level", "autonomous")
    island.install("join", token, "--request-out", tmp_path / "request")
    fleet.root.ctl("pki admit", tmp_path / "request", "--out", tmp_path / "answer")

    join = ("join", token, "--answer", tmp_path / "answer")
    assert "does not match this host's join request" in stranger.install(*join, code=1).err
    island.install(*join)
    fleet.partition(island)
    fleet.launch(island)
    assert "replica is ready" in island.run("health", "--config", island.settings_file).out


def test_a_clone_that_joins_under_a_new_name_keeps_its_token_until_it_can_start(fleet: Fleet, tmp_path: Path) -> None:
    original = fleet.add_node("template")
    original.stop()
    clone = Host("template", tmp_path / "clone", serve_agent, fleet.root)
    shutil.copytree(original.directory, clone.directory)
    clone.configure({"node": "n2", "state_dir": str(clone.data_dir), "tls": str(clone.data_dir / "tls")})
    token = fleet.root.create_token("--node", "n2")
    join = ("join", token, "--replace", "--config", clone.settings_file, "--state-dir", clone.data_dir)
    enroll = ("enroll", "--token", token, "--replace", "--config", clone.settings_file)

    for command in (enroll, join):
        assert "belongs to template, not to n2" in run_command(souverix_node, command, code=2).err

    shutil.rmtree(clone.data_dir)
    run_command(souverix_node, join)
    fleet.launch(clone)
    assert "n2" in fleet.root.node_ids("mode = LIVE")


def test_a_host_whose_name_is_taken_or_meaningless_is_told_to_choose_a_node_id(
    fleet: Fleet, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    token = fleet.root.create_token("--uses", "10")

    def join(host_name: str, *options: str, code: int = 0) -> Output:
        monkeypatch.setattr("socket.gethostname", lambda: host_name)
        files = ("--config", tmp_path / f"{host_name}.toml", "--state-dir", tmp_path / host_name)
        return run_command(souverix_node, ("join", token, *files, *options), code)

    join("GW1.oslo.example")
    for host_name in ("gw1.bergen.example", "localhost.localdomain", "10.0.0.5", "gw_2"):
        assert "--node ID" in join(host_name, code=2).err
    join("gw1.bergen.example", "--node", "gw1-bergen")

    fleet.advance(seconds=2)
    assert fleet.root.node_ids() == ["gw1", "gw1-bergen"]


def test_a_repeated_token_request_returns_the_first_token(fleet: Fleet) -> None:
    command = "create token --node edge-1 --valid-for 2h --request-id first -o json"
    first = fleet.root.ctl(command).json
    fleet.advance(seconds=5)

    repeated = fleet.root.ctl(command).json

    assert (repeated["token"], repeated["receipt"]["repeatedRequest"]) == (first["token"], True)
    assert "REQUEST_ID_REUSED" in fleet.root.ctl(command.replace("edge-1", "edge-2"), code=None).err
