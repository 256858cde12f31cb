"""Failed replicas and etcd members reduce the reported fault tolerance, and raise attention items that clear again."""

import os
import re
import signal
import subprocess
from pathlib import Path

import pytest

from souverix.client import Client, ClientError
from souverix.formatting import format_availability
from souverix.v1 import attention_pb2, replica_pb2
from tests.conftest import find_program
from tests.process.ctl import Ctl, run_controller
from tests.support.processes.etcd_process import EtcdProcess
from tests.support.processes.starter import ProcessStarter, free_port
from tools.lab.clients import STEADY_LEASE_TTL_S
from tools.lab.federation import LocalFederation
from tools.lab.layout import DomainPlan, Setup
from tools.lab.waiting import eventually

pytestmark = pytest.mark.timeout(400)

ROOT = "global"


def _expect(client: Client, summary: str, items: list[str] | None = None) -> None:
    """Waits for a summary and, if given, for the titles of the attention items about availability."""

    @eventually
    def _() -> None:
        try:
            replicas = client.call(replica_pb2.ListReplicasRequest())
            queue = client.call(attention_pb2.ListAttentionItemsRequest(domain=ROOT)).items
        except ClientError as error:
            raise AssertionError(error) from error
        assert format_availability(replicas).startswith(summary)
        if items is not None:
            assert sorted(item.title for item in queue if item.title.endswith(" is down")) == items


def _etcd_child_of(pid: int) -> int:
    return int(subprocess.check_output([find_program("pgrep"), "--parent", str(pid), "etcd"]))


def test_failures_are_reported_with_supervised_etcd(tmp_path: Path, etcd_binary: Path) -> None:
    plans = [DomainPlan(ROOT, log="embedded")]
    with LocalFederation(tmp_path, plans, lease_ttl_s=STEADY_LEASE_TTL_S) as federation:
        federation.start_all()
        federation.processes[f"{ROOT}/r1"].stop()
        config = f"--config={federation.config_path(ROOT)}"
        run_controller("move-log", config, f"--member-port={free_port()}")
        federation.start_all()
        with federation.client(ROOT) as client:
            second = federation.start_controller(ROOT, 2)
            _expect(client, "2 of 2 replicas up, fault tolerance 0")
            third = federation.start_controller(ROOT, 3)
            healthy = "3 of 3 replicas up, fault tolerance 1"
            degraded = "2 of 3 replicas up, fault tolerance 0"
            _expect(client, healthy, [])

            for pid in (third.pid, _etcd_child_of(third.pid)):
                os.kill(pid, signal.SIGSTOP)
                _expect(client, degraded)
                os.kill(pid, signal.SIGCONT)
                _expect(client, healthy, [])

            third.kill()
            _expect(client, degraded, ["Replica r3 of global-control is down"])
            ctl = Ctl.at(federation, ROOT)
            ctl.server += f",{federation.address(ROOT, 2)}"
            assert re.search(r"r3 +no +DOWN .* VOTER", ctl("get", "replicas").out)
            ctl("delete", "replica", "r3")
            _expect(client, "2 of 2 replicas up, fault tolerance 0", [])

            second.kill()
            _expect(client, "etcd is unreachable, fault tolerance unknown")
            assert re.search(r"r2 +unknown +unknown", ctl("get", "replicas").out)

            @eventually
            def _() -> None:
                items = client.call(attention_pb2.ListAttentionItemsRequest(domain=ROOT)).items
                assert attention_pb2.ATTENTION_KIND_ETCD_UNAVAILABLE in {item.kind for item in items}


def test_failures_are_reported_with_external_etcd_and_a_prefix_scoped_user(
    tmp_path: Path, etcd_binary: Path, start_process: ProcessStarter
) -> None:
    members = [EtcdProcess(start_process, etcd_binary, tmp_path / name, "--bcrypt-cost=4", name=name) for name in "abc"]
    for member in members:
        member.join(members, "new")
        member.launch()
    for member in members:
        member.wait_until_serving()
    for command in (
        "user add root:secret",
        "user add souverix:secret",
        "role add souverix",
        f"role grant-permission souverix --prefix readwrite /souverix/{ROOT}/",
        "user grant-role souverix souverix",
        "auth enable",
    ):
        etcdctl = [str(find_program("etcdctl")), f"--endpoints={members[0].endpoint}"]
        subprocess.run([*etcdctl, *command.split()], check=True)
    password = tmp_path / "password"
    password.touch(0o600)
    password.write_text("secret")

    with LocalFederation(
        tmp_path / "federation",
        [DomainPlan(ROOT, replicas=2)],
        setup=Setup.OFFLINE_CA,
        # A replica that stops during an etcd election cannot revoke its lease, which must then expire.
        lease_ttl_s=STEADY_LEASE_TTL_S,
        etcd_addresses={ROOT: [member.endpoint for member in members]},
    ) as federation:
        federation.configure(ROOT, f'[log.access]\nuser = "souverix"\npassword_file = "{password}"')
        federation.start_all()
        with federation.client(ROOT) as client:
            healthy = "2 of 2 replicas up, fault tolerance 1"
            _expect(client, healthy, [])

            members[2].kill()
            federation.processes[f"{ROOT}/r2"].stop()
            _expect(
                client,
                f"1 of 2 replicas up, etcd endpoint {members[2].endpoint} down, fault tolerance 0",
                ["An etcd member of global-control is down", "Replica r2 of global-control is down"],
            )
            federation.start_controller(ROOT, 2)
            _expect(
                client,
                f"2 of 2 replicas up, etcd endpoint {members[2].endpoint} down, fault tolerance 0",
                ["An etcd member of global-control is down"],
            )
            members[2].launch()
            _expect(client, healthy, [])
