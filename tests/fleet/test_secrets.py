"""Secrets reach the nodes that they are meant for, and appear in no log, bundle, backup or output."""

import json
import re
from dataclasses import asdict

import grpc
import pytest

from controller.fleet.configuration_drift import compute_configuration_hash
from controller.pki.signing import Ed25519Signer
from souverix.node.storage.node_secrets import KEY_FILE, WRAPPED_FILE, NodeSecrets, WrappedKeys
from souverix.v1 import (
    attention_pb2,
    audit_pb2,
    conflict_pb2,
    drift_pb2,
    enrollment_pb2,
    node_pb2,
    policy_pb2,
    rollout_pb2,
)
from tests.fleet.fleet import Controller, Fleet
from tests.fleet.node_config import config_file, delivered_config
from tests.fleet.runtime import Host
from tests.fleet.snapshots import read_snapshot
from tests.process.secret_search import files_leaking, leaks
from tests.support.builders.components import app_state, declared_app
from tools.lab.stubs import Stub

TOKEN, PASSWORD, REPLACEMENT = ("one for all of them", "correct horse battery", "staple it to the wall")
#: A value that is not secret. Finding it proves that the search can look into a file.
PUBLIC = "nothing to hide here"

POLICIES = f"""
policy:
  name: global/base
  spec:
    components:
      app:
        configuration:
          token: !secret {TOKEN}
---
policy:
  name: zone/own
  spec:
    components:
      app:
        configuration:
          note: {PUBLIC}
          password: !secret {PASSWORD}
"""


@pytest.fixture
def zone(fleet: Fleet) -> Controller:
    """A zone that corrects drift automatically."""
    fleet.root.ctl("set domain global --drift-correction correct")
    return fleet.add_controller("zone")


def apply_policies(fleet: Fleet) -> None:
    """Encrypts the secrets of `POLICIES` in their file, and applies it."""
    file = fleet.directory / "fleet.yaml"
    file.write_text(POLICIES)
    assert "/controller/zone-control" in fleet.root.ctl("create secrets -f", file).err
    fleet.root.ctl("apply --yes -f", file)
    fleet.advance(seconds=5)
    fleet.root.ctl("diff -f", file)


def assert_only_on(fleet: Fleet, secret: str, *nodes: Host) -> None:
    """Asserts that no file or log of the whole fleet reveals a secret, except for the configuration of `nodes`."""
    found = {fleet.directory / file for file in files_leaking(fleet.directory, secret)}
    assert found == set(map(config_file, nodes))
    assert not any(leaks(host.log.encode(), secret) for host in fleet.hosts)


def export_everything(fleet: Fleet) -> None:
    """Writes all that an administrator can get from the root to files in the fleet's directory."""
    root, out = fleet.root, fleet.directory / "exports"
    out.mkdir()
    root.ctl("bundle export --full --to zone-control --out", out / "bundle")
    root.ctl("audit export --out", out / "audit.svxb")
    root.ctl("export", out / "files")
    for verb in ("describe node", "get node", "get drift", "get events"):
        (out / verb).write_text(root.ctl(f"{verb} edge-1 -o json").out)
    (out / "get audit").write_text(root.ctl("get audit -o json").out)
    assert files_leaking(out / "bundle", PUBLIC)


@pytest.mark.smoke("Security")
def test_a_node_secret_is_readable_only_on_that_node(fleet: Fleet, zone: Controller) -> None:
    root, node = fleet.root, fleet.add_node("edge-1", zone)

    for secret in (PASSWORD, REPLACEMENT):
        declared = root.ctl(
            f"set desired-state edge-1 --config 'app:note={PUBLIC}' --secret app:db.password=- -o json",
            stdin=f"{secret}\n",
        )
        assert "/node/edge-1" in declared.err
        fleet.advance(seconds=5)
        assert delivered_config(node)["db"]["password"] == secret
        twin = root.node("edge-1")
        assert app_state(twin.actual_state).config_hash == compute_configuration_hash(
            declared_app(twin.desired_state).configuration
        )
        assert twin.drift.state == drift_pb2.DRIFT_STATE_IN_SPEC

    export_everything(fleet)
    assert_only_on(fleet, REPLACEMENT, node)
    assert_only_on(fleet, PASSWORD)
    assert all(files_leaking(controller.data_dir, PUBLIC) for controller in (root, zone))


def test_a_domain_secret_is_declared_rolled_out_and_rolled_back(fleet: Fleet, zone: Controller) -> None:
    root, node = fleet.root, fleet.add_node("edge-1", zone)
    apply_policies(fleet)
    assert delivered_config(node) == {"token": TOKEN, "password": PASSWORD, "note": PUBLIC}
    assert root.node("edge-1").drift.state == drift_pb2.DRIFT_STATE_IN_SPEC

    root.ctl("set policy zone/own --secret app:password=- --soak-time 1s", stdin=REPLACEMENT)
    fleet.advance(seconds=10)
    assert delivered_config(node) == {"token": TOKEN, "password": REPLACEMENT, "note": PUBLIC}
    assert "COMPLETED" in root.ctl("get rollout zone/own").out

    root.ctl("set policy zone/own --config app:note=changed")
    first_revision = root.ctl("rollout history zone/own -o json").json["revisions"][-1]["id"]
    undo = f"rollout undo zone/own --to-revision {first_revision}"
    assert "replaced secret" not in root.ctl(undo, "--dry-run").out
    root.ctl(undo, "--yes")
    fleet.advance(seconds=20)
    assert delivered_config(node) == {"token": TOKEN, "password": REPLACEMENT, "note": PUBLIC}

    root.ctl(undo, "--yes")  # Only the secret is left to revert.
    fleet.advance(seconds=20)
    assert delivered_config(node)["password"] == PASSWORD

    export_everything(fleet)
    assert_only_on(fleet, TOKEN, node)
    assert_only_on(fleet, PASSWORD, node)
    assert_only_on(fleet, REPLACEMENT)


@pytest.mark.usefixtures("zone")
def test_an_air_gapped_zone_gets_inherited_secrets_but_not_those_of_a_sibling(fleet: Fleet) -> None:
    root, island = fleet.root, fleet.add_air_gapped_controller("island")
    apply_policies(fleet)

    def carry(source: Controller, target: Controller) -> None:
        source.send_bundle(target)
        fleet.advance(seconds=5)

    carry(root, island)
    node = fleet.add_node("edge-1", island)
    events = "get events edge-1 --kind local -o json"
    assert "island-control does not have key global/" in island.ctl(events).out
    assert "secret_key.published" in island.ctl("get audit").out

    carry(island, root)
    assert root.ctl("get audit -o json").out.count('"action": "secret_key.wrapped"') == 2
    carry(root, island)
    assert delivered_config(node) == {"token": TOKEN}

    stolen = root.ctl("get policy zone/own -o json").json["policy"]["spec"]["components"]["app"]["configuration"]
    island.ctl("create policy island/copy --config", f"app:password={stolen['password']}")
    fleet.advance(seconds=5)
    assert "is encrypted for domain zone" in island.ctl(events).out
    assert delivered_config(node) == {"token": TOKEN}
    assert_only_on(fleet, TOKEN, node)
    assert_only_on(fleet, PASSWORD)


def test_retiring_a_zone_flags_the_secrets_that_it_could_read(fleet: Fleet, zone: Controller) -> None:
    root, node = fleet.root, fleet.add_node("edge-1", zone)
    sibling = fleet.add_controller("sibling")
    apply_policies(fleet)
    sibling.stop()

    def exposed() -> list[str]:
        secrets = root.ctl("get secrets -o json").json["secrets"]
        return [secret["field"] for secret in secrets if secret.get("keyReplaced")]

    warning = root.ctl("federation retire sibling --reason closed --force --yes").err
    assert "may still be able to read secret app:token in domains/global/policies/base" in warning
    assert "password" not in warning
    assert exposed() == ["app:token"]

    root.ctl("set policy global/base --secret app:token=- --yes", stdin=REPLACEMENT)
    assert exposed() == []
    fleet.advance(seconds=5)
    assert delivered_config(node)["token"] == REPLACEMENT


def test_a_restored_zone_serves_new_nodes_and_new_node_keys(fleet: Fleet, zone: Controller) -> None:
    node, backup = fleet.add_node("edge-1", zone), fleet.directory / "zone.tar.age"
    apply_policies(fleet)
    zone.ctl("backup create --out", backup)
    node.stop()
    zone.stop()
    zone.data_dir.rename(zone.directory / "failed-disk")
    (node.data_dir / "secrets.key").unlink()

    zone.run("restore", backup, "--config", zone.settings_file, "--key-file", fleet.offline_dir / "backup-key.txt")
    zone.start()
    node.start()
    fleet.advance(seconds=5)
    relay = fleet.add_relay("relay-1", zone)
    late = fleet.add_node("late", zone, relay=relay)
    zone.ctl("set desired-state edge-1 --config app:key=new")
    fleet.advance(seconds=5)

    assert delivered_config(late) == {"token": TOKEN, "password": PASSWORD, "note": PUBLIC}
    assert delivered_config(node) == delivered_config(late) | {"key": "new"}
    for secret in (TOKEN, PASSWORD):
        assert_only_on(fleet, secret, node, relay, late)


def test_watches_contain_no_secret_ciphertext_or_token(fleet: Fleet, zone: Controller) -> None:
    root = fleet.root
    fleet.add_node("edge-1", zone)
    api = Stub(root.channel(fleet.add_user("ada", "auditor")))
    apply_policies(fleet)
    # Only policies with a rollout strategy are listed as rollouts.
    root.ctl("create policy zone/staged --max-unavailable 1 --secret app:key=- --yes", stdin=TOKEN)
    fleet.partition(zone)
    fleet.advance(seconds=60)
    for controller in (root, zone):
        controller.ctl("set desired-state edge-1 --secret app:pin=-", stdin=REPLACEMENT)
    fleet.heal(zone)
    fleet.advance(seconds=60)
    token = root.create_token("--node", "edge-2")
    with pytest.raises(grpc.RpcError):  # A user pastes the whole token instead of its ID.
        root.api.RevokeJoinToken(enrollment_pb2.RevokeJoinTokenRequest(name=f"domains/global/join-tokens/{token}"))

    policies = read_snapshot(api.WatchPolicies(policy_pb2.WatchPoliciesRequest()))
    snapshots = {
        "nodes": read_snapshot(api.WatchNodes(node_pb2.WatchNodesRequest())),
        "policies": policies,
        "rollouts": read_snapshot(api.WatchRollouts(rollout_pb2.WatchRolloutsRequest())),
        "conflicts": read_snapshot(api.WatchConflicts(conflict_pb2.WatchConflictsRequest())),
        "audit": read_snapshot(api.WatchAuditEntries(audit_pb2.WatchAuditEntriesRequest(from_oldest=True))),
    }

    def find(pattern: str) -> set[str]:
        return {kind for kind, resources in snapshots.items() if re.search(pattern, str(resources))}

    assert all(snapshots.values())
    secrets = (TOKEN, PASSWORD, REPLACEMENT, token.split(".")[2][:16], "PRIVATE KEY", "souverix-secret:(?!redacted:)")
    assert not re.findall(f".*(?:{'|'.join(secrets)}).*", str(snapshots))
    assert find('souverix-secret:redacted:[0-9a-f]{32}"') == {"nodes", "policies", "conflicts"}
    assert find("RevokeJoinToken") == {"audit"}
    with pytest.raises(grpc.RpcError) as rejection:
        root.api.CreatePolicy(policy_pb2.CreatePolicyRequest(domain="global", policy_id="copy", spec=policies[0].spec))
    assert "placeholder from a watch" in str(rejection.value.details())


@pytest.mark.parametrize("is_accepted", [True, False])
def test_secrets_leave_the_tpm_only_if_the_file_based_certificate_is_accepted(
    fleet: Fleet, *, is_accepted: bool
) -> None:
    node = fleet.add_node("edge-1")
    node.stop()
    (node.data_dir / KEY_FILE).unlink()
    keys = WrappedKeys(root=str(fleet.directory / "run"), tpm_key_id="a", local_key_id="b", ciphertext="")
    (node.data_dir / WRAPPED_FILE).write_text(json.dumps(asdict(keys)))
    fleet.root.ctl("create policy global/sip --secret app:password=- --yes", stdin=PASSWORD)
    if not is_accepted:
        fleet.partition(node)

    node.start()
    fleet.advance(seconds=15)

    assert NodeSecrets(node.data_dir).is_in_tpm != is_accepted
    if is_accepted:
        assert delivered_config(node) == {"password": PASSWORD}


def test_an_exposed_file_can_be_snoozed_while_an_old_site_remains(
    fleet: Fleet, monkeypatch: pytest.MonkeyPatch
) -> None:
    root, public_key = fleet.root, Ed25519Signer.generate().public_key.hex()
    root.ctl(f"federation register-child old --public-key {public_key} --feature-level 1")
    # The node stands in for an agent of release 0.1.0 that has an updater.
    monkeypatch.setattr("controller.fleet.twin.secret_files._is_exposed_by_default", lambda _: True)
    fleet.add_node("edge-1")
    root.ctl("set desired-state edge-1 --secret app:password=-", stdin=f"{PASSWORD}\n")
    fleet.advance(seconds=15)
    [item] = root.attention("SECRET_FILE_EXPOSED")

    root.ctl(f"set attention {item.id} --state snoozed --duration 2h --reason upgrading")

    assert not root.attention("SECRET_FILE_EXPOSED", states=[attention_pb2.ATTENTION_STATE_OPEN])
