"""All CAs are replaced with real TLS handshakes, across a failover, while one replica and one node are down."""

from pathlib import Path

import pytest

from souverix.trust.files import TrustFiles, read_roots
from souverix.trust.identity import Kind
from souverix.v1 import policy_pb2
from tests.process.ctl import Ctl
from tests.process.policy_load import all_policies
from tests.process.updated_nodes import TOP
from tools.lab.certificates import TRUST_DOMAIN
from tools.lab.federation import LocalFederation
from tools.lab.layout import DomainPlan
from tools.lab.rotation import Operator
from tools.lab.waiting import eventually, wait_until


@pytest.mark.usefixtures("etcd_binary")
def test_a_replica_and_a_node_catch_up_after_missing_every_rotation(tmp_path: Path) -> None:
    plans = [TOP, DomainPlan("zone", "global", replicas=2)]
    passphrase, new_root = str(tmp_path / "offline" / "passphrase"), tmp_path / "new-root"
    root_ca = ("--ca-dir", str(tmp_path / "offline"), "--passphrase-file", passphrase)
    with LocalFederation(tmp_path, plans) as federation:
        federation.start_all()
        ctl, written = Ctl.at(federation, "global"), list[str]()
        ctl("pki", "init", f"--trust-domain={TRUST_DOMAIN}", f"--passphrase-file={passphrase}", f"--out={new_root}")
        agent = federation.start_agent("zone", "edge-1")
        wait_until(lambda: "LIVE" in ctl("get", "nodes").out, "the node")
        agent.stop()

        def write_at_zone() -> None:
            written.append(f"p{len(written)}")
            with federation.client("zone") as zone:
                zone.call(policy_pb2.CreatePolicyRequest(domain="zone", policy_id=written[-1], spec={"version": "v1"}))

        def rotation(*arguments: str) -> None:
            @eventually
            def _() -> None:
                # Each step also waits for the zone's own user, with whom the lab has checked the replicas.
                Operator(federation, "zone").follow()
                ctl("pki", "rotation", *arguments, *(() if "start" in arguments else ("--wait-timeout=1s",)))

            write_at_zone()

        rotation("start", "zone")
        rotation("switch", "zone")
        federation.processes["zone/r1"].stop()
        rotation("finish", "zone", "--skip-offline")

        rotation("start", "global", *root_ca)
        rotation("switch", "global")
        rotation("finish", "global")

        rotation("start", "global", *root_ca, f"--new-root={new_root}", f"--new-root-passphrase-file={passphrase}")
        rotation("switch", "global", "--skip-offline")
        rotation("finish", "global", "--skip-offline")

        federation.start_controller("zone", 1)
        federation.processes["zone/r2"].stop()
        write_at_zone()
        federation.start_agent("zone", "edge-1", "--enrollment", federation.enrollment_address("zone", 1))
        node_files = TrustFiles.in_directory(federation.certificates.leaf_path("zone", Kind.NODE, "edge-1"))

        @eventually
        def _() -> None:
            assert "LIVE" in ctl("get", "nodes").out
            assert node_files.read().roots == read_roots(new_root / "roots.pem")
            with federation.clients("global") as root:
                assert all_policies(root, "zone") == written
