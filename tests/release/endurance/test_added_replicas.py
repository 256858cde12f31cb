"""A controller scales to three replicas with embedded etcd. Its agent, relay and child follow a failover."""

import json
import os
import re
import shutil
import sys
from collections import defaultdict
from collections.abc import Iterator
from pathlib import Path

import pytest

from souverix.node.link.addresses import ADDRESSES_FILE
from tests.process.ctl import Ctl, run_controller
from tools.lab.clients import STEADY_LEASE_TTL_S
from tools.lab.federation import LocalFederation
from tools.lab.layout import DomainPlan
from tools.lab.processes import free_port
from tools.lab.waiting import eventually, wait_until

pytestmark = pytest.mark.timeout(300)

ROOT, ZONE = "global", "zone"

#: The numbers of the hosts that try to join as replicas, and are rejected.
THIEF, TWIN, STRANGER = 4, 5, 6


@pytest.fixture
def federation(tmp_path: Path, etcd_binary: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[LocalFederation]:
    monkeypatch.setenv("PATH", f"{etcd_binary.parent}:{os.environ['PATH']}")
    plans = [DomainPlan(ROOT, log="sqlite"), DomainPlan(ZONE, ROOT, log="sqlite")]
    # The test waits for a lease to expire.
    with LocalFederation(tmp_path, plans, lease_ttl_s=STEADY_LEASE_TTL_S) as running:
        running.start_all()
        running.start_relay(ROOT, "relay")
        running.start_agent(ROOT, "direct")
        running.start_agent(ROOT, "behind", server=running.relay_address("relay"))
        yield running
        for process in running.processes.values():
            process.kill()


def test_controller_scales_to_three_replicas_and_survives_losing_the_first(federation: LocalFederation) -> None:
    directory, settings, ctl = federation.directory, federation.config_path(ROOT), Ctl.at(federation, ROOT)
    member_ports = defaultdict[int, str](lambda: str(free_port(())))

    def create_token(replica: str) -> str:
        return str(ctl("create", "token", "--replica", replica, "-o", "json").json["fullToken"])

    def join(host: int, token: str, *words: str | Path, code: int = 0) -> str:
        options = ("--member-port", member_ports[host], *federation.host_options(ROOT, host))
        return run_controller("join", token, *options, *words, code=code).err

    def start_replica(host: int) -> None:
        config = f"--config={federation.config_path(ROOT, host)}"
        federation.start_program(f"r{host}", [sys.executable, "-m", "controller.main", "run", config])
        run_controller("health", config, "--wait", "90")

    def learned(state_dir: str) -> list[str]:
        file = directory / state_dir / ADDRESSES_FILE
        return json.loads(file.read_text())["learned"]["controllers"] if file.exists() else []

    def upload(name: str) -> str:
        (directory / name).write_bytes(os.urandom(200_000))
        return str(re.findall(r"sha256:\w+", ctl("create", "payload", directory / name).out)[0])

    ctl("create", "policy", "global/before", "--version", "app=1")
    digests = {"before": upload("before")}

    @eventually
    def _() -> None:
        nodes = ctl("get", "nodes").out
        assert nodes.count(" LIVE ") == 3, nodes

    assert "move-log" in ctl.run("create", "token", "--replica", "r2").err
    move = ("move-log", "--config", settings, "--member-port", member_ports[1])
    assert "stop it first" in run_controller(*move, code=1).err
    assert 'kind = "sqlite"' in settings.read_text()
    federation.processes[f"{ROOT}/r1"].stop()
    run_controller(*move)
    federation.start_controller(ROOT)
    federation.wait_for_leader(ROOT)

    token, twin = create_token("r2"), create_token("r2")
    join(2, token)
    assert "JOIN_TOKEN_USED" in join(THIEF, token, code=1)
    assert re.search(r"^r2 .* LEARNER", ctl("get", "replicas").out, re.MULTILINE)
    start_replica(2)
    assert "delete replica r2" in join(TWIN, twin, code=1)

    token, request, answer = create_token("r3"), directory / "request", directory / "answer"
    join(3, token, "--request-out", request)
    ctl("pki", "admit", request, "--out", answer)
    assert "failed to decrypt the backup with the key" in join(STRANGER, token, "--answer", answer, code=1)
    join(3, token, "--answer", answer)
    start_replica(3)
    others = [federation.address(ROOT, 2), federation.address(ROOT, 3)]

    @eventually
    def _() -> None:
        assert ctl("get", "replicas").out.count("VOTER") == 3
        assert learned("agent-direct") == learned("relay-relay") == others

    assert learned("agent-behind") == []
    digests["after"] = upload("after")

    for name in ("agent/direct", f"{ROOT}/r1"):
        federation.processes[name].kill()
    shutil.rmtree(federation.data_dir(ROOT))
    federation.start_agent(ROOT, "direct")
    ctl.server = ",".join(others)

    wait_until(lambda: re.search(r"r[23] +yes", ctl.run("get", "replicas").out), "a leader")
    for node in ("direct", "behind"):
        ctl("command", "ping", node, "--wait")
    eventually(lambda: ctl("create", "node", "in-zone", "--domain", ZONE))
    assert "before" in ctl("get", "policies").out
    for name, digest in digests.items():
        ctl("get", "payload", digest, "--out", directory / f"{name}.fetched")
        assert (directory / f"{name}.fetched").read_bytes() == (directory / name).read_bytes()
    assert "log-rolled-back" not in ctl("get", "attention").out

    ctl("delete", "replica", "r1")
    assert re.findall(r"^r\d", ctl("get", "replicas").out, re.MULTILINE) == ["r2", "r3"]
    audit = ctl("get", "audit", "--limit", "0", "-o", "json").out
    assert "replica.joined" in audit
    assert "DeleteReplica" in audit
