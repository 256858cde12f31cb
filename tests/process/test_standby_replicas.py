"""A standby replica refers clients to the leader, and has the current signing key when it takes over."""

from collections.abc import Iterator
from pathlib import Path

import grpc
import pytest

from controller.config.file import load_config
from controller.pki.credentials import load_signer
from controller.pki.signing import Ed25519Signer
from controller.replica.genesis import create_later_genesis
from souverix.formats.bundle.root_chain import read_genesis
from souverix.trust.keys import read_signing_key
from souverix.v1 import controller_pb2, policy_pb2, signing_key_pb2
from tests.process.ctl import Ctl
from tools.lab.clients import error_reason
from tools.lab.federation import LocalFederation
from tools.lab.layout import DomainPlan
from tools.lab.waiting import DEADLINE_S


@pytest.fixture
def federation(tmp_path: Path, etcd_binary: Path) -> Iterator[LocalFederation]:
    """Replica 1 is the leader, replica 2 is a standby, and replica 3 is not installed."""
    plan = DomainPlan("global", kind="global", level="global", replicas=3)
    with LocalFederation(tmp_path, [plan]) as federation:
        federation.start_etcd("global")
        for replica in (1, 2):
            federation.start_controller("global", replica)
            federation.wait_for_authority("global", replica=replica)
        yield federation


def test_a_standby_refers_requests_for_link_status_to_the_leader(federation: LocalFederation) -> None:
    with federation.clients("global", 2) as standby, pytest.raises(grpc.RpcError) as rejection:
        standby.stub.ListPeers(controller_pb2.ListPeersRequest(), timeout=DEADLINE_S)

    assert error_reason(rejection.value) == "NOT_LEADER"


def test_the_leader_lists_the_controllers_when_a_standby_is_asked(federation: LocalFederation) -> None:
    ctl, standby = Ctl.at(federation, "global"), ("--server", federation.address("global", 2))

    [controller] = ctl("get", "controllers", *standby, "-o", "json").json["controllers"]

    assert (controller["leader"], controller["logKind"]) == ("r1", "etcd")
    assert "lease holder r1@" in ctl("federation", "status", *standby).out


def test_every_replica_can_take_over_after_a_key_change_even_if_it_was_down(federation: LocalFederation) -> None:
    federation.install("global", 3)
    key_id = load_signer(load_config(federation.config_path("global"))).key_id
    offline = federation.directory / "offline"
    passphrase = (offline / "passphrase").read_bytes().strip()
    root_key = Ed25519Signer(read_signing_key((offline / "root-key.pem").read_bytes(), passphrase))
    genesis = read_genesis((offline / "last-genesis.bin").read_bytes())

    for leader in (1, 2, 3):
        if leader == 3:
            federation.start_controller("global", 3)
        with federation.client("global") as client:
            key = client.call(signing_key_pb2.PrepareSigningKeyRequest())
            genesis = create_later_genesis(root_key, key.public_key, [genesis], 0, revokes_former_keys=False)
            client.call(
                signing_key_pb2.GrantSigningKeyRequest(
                    controller=key.controller, public_key=key.public_key, genesis=genesis.SerializeToString()
                )
            )
            client.call(
                policy_pb2.CreatePolicyRequest(domain="global", policy_id=f"by-r{leader}", spec={"version": "v1"})
            )
        assert key.old_key_id == key_id
        key_id = key.key_id
        federation.processes[f"global/r{leader}"].stop()
