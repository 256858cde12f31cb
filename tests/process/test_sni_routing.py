"""Clients reach a controller through a load balancer that routes by the TLS server name."""

import shutil
from pathlib import Path

from souverix.trust.certificates import find_issuer
from souverix.trust.files import TrustFiles
from souverix.trust.identity import get_node_server_name
from tests.process.ctl import Ctl
from tests.support.processes.sni_router import route_by_sni
from tools.lab.channels import served_certificate
from tools.lab.federation import LocalFederation
from tools.lab.layout import DomainPlan
from tools.lab.waiting import wait_until

ROOT, ZONE = "global", "zone"


def test_users_and_nodes_connect_by_server_name_before_and_after_a_ca_rotation(tmp_path: Path) -> None:
    with LocalFederation(
        tmp_path, [DomainPlan(ROOT, log="sqlite"), DomainPlan(ZONE, ROOT, log="sqlite")]
    ) as federation:
        federation.start_all()
        name, at_root = federation.certificates.server_name(ZONE), Ctl.at(federation, ROOT)
        with (
            route_by_sni(federation.address(ZONE), [name, get_node_server_name(name)]) as api,
            route_by_sni(federation.enrollment_address(ZONE), ["localhost", name]) as enrollment,
        ):
            user, node = tmp_path / "user", tmp_path / "node"
            shutil.copytree(federation.context(ROOT).tls, user, ignore=shutil.ignore_patterns("*.pins.json"))
            ctl = Ctl(api, SOUVERIX_TLS=str(user), SOUVERIX_SERVER_NAME=name)
            ctl("doctor")

            token = ctl("create", "token", ZONE, "--node=n1", "-o", "json").json["fullToken"]
            enroll = ("enroll", "--node=n1", f"--tls={node}", f"--token={token}", f"--controller={enrollment}")
            federation.run("enroll", "souverix.node.main", *enroll)
            agent = federation.start_agent(ZONE, "n1", server=api, tls=node)
            wait_until(lambda: "LIVE" in ctl("get", "nodes").out, "the node")
            agent.stop()
            old_ca = TrustFiles.in_directory(node).read().ca_chain[0]

            at_root("pki", "rotation", "start", ZONE)
            at_root("pki", "rotation", "switch", ZONE, "--wait-timeout=1m")
            wait_until(lambda: not find_issuer(served_certificate(federation.address(ZONE)), [old_ca]), "the new CA")

            federation.start_agent(ZONE, "n1", server=api, tls=node)
            ctl("command", "ping", "n1", "--wait")
