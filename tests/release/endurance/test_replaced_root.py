"""`restore --replace-keys` on a root with managed etcd, and on a root whose keys are in SoftHSM."""

import shutil
from datetime import UTC, datetime
from pathlib import Path

import pytest

from controller.config.file import load_config
from controller.pki.key_store import KeyStore, ca_to_pem
from controller.replica.configured_log import read_membership
from tests.process.ctl import Ctl, CtlOutput, run_controller
from tests.support.processes.softhsm import SoftHsm
from tools.lab.federation import LocalFederation
from tools.lab.layout import OPERATOR, DomainPlan
from tools.lab.processes import free_port
from tools.lab.waiting import eventually

pytestmark = pytest.mark.timeout(600)

ROOT = "global"
ZONE = DomainPlan("zone", ROOT, log="sqlite")


def lose_root(federation: LocalFederation) -> None:
    """Backs up the root, lets a later write reach the zone, and erases the root's hosts."""
    federation.start_all()
    ctl = Ctl.at(federation, ROOT)
    ctl("create", "policy", "global/before", "--config=app:before=1")
    ctl("backup", "create", "--out", federation.directory / "backup")
    ctl("create", "policy", "global/planted", "--config=app:planted=1")
    eventually(lambda: Ctl.at(federation, "zone")("get", "policy", "global/planted"))
    for replica in range(1, federation.plan(ROOT).replicas + 1):
        federation.processes[f"{ROOT}/r{replica}"].stop()
        federation.host_dir(ROOT, replica).rename(federation.directory / f"stolen-{replica}")


def replace_keys(federation: LocalFederation, *options: str, root_key: str = "", code: int = 0) -> CtlOutput:
    offline = federation.directory / "offline"
    return run_controller(
        *("restore", federation.directory / "backup", "--replace-keys"),
        f"--config={federation.config_path(ROOT)}",
        f"--key-file={offline}/backup-key.txt",
        f"--root-key={root_key or offline / 'root-key.pem'}",
        f"--ca-dir={offline}",
        *options,
        code=code,
    )


def finish_recovery(federation: LocalFederation) -> Ctl:
    """Starts the replaced root, confirms the membership, and checks that the zone follows the new keys."""
    config, tls = f"--config={federation.config_path(ROOT)}", federation.directory / "operator"
    federation.start_controller(ROOT)
    run_controller("issue-user", OPERATOR, config, "--out", tls)
    shutil.copytree(tls, federation.context(ROOT).tls, dirs_exist_ok=True)
    federation.wait_for_leader(ROOT)
    ctl, proof = Ctl.at(federation, ROOT), run_controller("restore", "--print-proof", config).out
    ctl("federation", "confirm-membership", "--reason=stolen", "--yes", f"--restore-proof={proof.strip()}")
    # Without --yes, the CLI would ask for confirmation while the zone has not reconnected.
    ctl("create", "policy", "global/after", "--config=app:after=1", "--yes")

    @eventually
    def _() -> None:
        policies = Ctl.at(federation, "zone")("get", "policies", "--domain", ROOT, "-o", "json").json
        assert {policy["id"] for policy in policies["policies"]} == {"before", "after"}

    return ctl


@pytest.mark.usefixtures("etcd_binary")
def test_managed_etcd_becomes_a_new_cluster_that_replicas_can_join(tmp_path: Path) -> None:
    plan = DomainPlan(ROOT, log="embedded", replicas=2)
    with LocalFederation(tmp_path, [plan, ZONE]) as federation:
        path = federation.config_path(ROOT)
        first = federation.start_controller(ROOT)
        federation.wait_for_leader(ROOT)
        first.stop()
        run_controller("move-log", "--config", path, f"--member-port={free_port(())}")
        config = load_config(path)
        stolen_membership = read_membership(config)
        lose_root(federation)

        replace_keys(federation, f"--passphrase-file={tmp_path}/offline/passphrase")
        ctl = finish_recovery(federation)

        assert stolen_membership is not None
        membership = read_membership(config)
        assert membership is not None
        assert membership.authority != stolen_membership.authority
        token = ctl("create", "token", "--replica=r2", "-o", "json").json["fullToken"]
        run_controller("join", token, f"--member-port={free_port(())}", *federation.host_options(ROOT, 2))
        federation.start_controller(ROOT, 2)
        federation.wait_for_authority(ROOT, replica=2)
        ctl.server = federation.address(ROOT, 2)
        eventually(lambda: ctl("get", "policy", "global/after"))


def test_the_new_ca_key_is_generated_in_the_hsm(tmp_path: Path, hsm: SoftHsm) -> None:
    options = [f"--{key}={hsm.uri(key)}" for key in ("ca-key", "root-ca-key", "root-key")]
    plan = DomainPlan(ROOT, log="sqlite", install_options=options)
    with LocalFederation(tmp_path / "federation", [plan, ZONE]) as federation:
        stolen_ca = KeyStore(federation.data_dir(ROOT)).load_ca(datetime.now(UTC))
        lose_root(federation)

        uri = str(hsm.uri("root-key"))
        assert "must be a file" in replace_keys(federation, root_key=uri, code=1).err
        pin_file = hsm.pin_file.rename(tmp_path / "removed-pin")
        assert str(hsm.pin_file) in replace_keys(federation, code=1).err
        pin_file.rename(hsm.pin_file)
        replace_keys(federation)

        ca = KeyStore(federation.data_dir(ROOT)).load_ca(datetime.now(UTC))
        assert ca is not None
        assert stolen_ca is not None
        assert ca.key.public_key() != stolen_ca.key.public_key()
        assert b"PRIVATE KEY" not in ca_to_pem(ca)
        ctl = finish_recovery(federation)
        assert not ctl("get", "attention", "--kind=ca-key-failing", "-o", "json").json.get("items")
