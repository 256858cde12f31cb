"""Backups that involve other processes: etcd, replicas, and the restore drill of scheduled backups."""

import shutil
from pathlib import Path

import pytest

from souverix.v1 import attention_pb2, policy_pb2, signing_key_pb2
from tests.process.ctl import Ctl, run_controller
from tests.process.policy_load import PolicyLoad, all_policies
from tests.process.updated_nodes import TOP
from tools.lab.federation import LocalFederation
from tools.lab.layout import OPERATOR, DomainPlan, Setup
from tools.lab.waiting import DEADLINE_S, eventually, wait_until


def restore(federation: LocalFederation, backup: Path, domain: str, replica: int = 1) -> None:
    key = federation.directory / "offline" / "backup-key.txt"
    run_controller("restore", backup, "--config", federation.config_path(domain, replica), "--key-file", key)


@pytest.mark.usefixtures("etcd_binary")
def test_an_embedded_etcd_is_backed_up_under_load_and_restored_on_an_empty_host(tmp_path: Path) -> None:
    plans = [TOP, DomainPlan("zone", "global", log="embedded", log_budget_mib=1)]
    backups = tmp_path / "backups"
    backups.mkdir()
    with LocalFederation(tmp_path, plans) as federation:
        federation.start_all()
        ctl = Ctl.at(federation, "zone")
        with PolicyLoad(federation, "zone") as load:
            wait_until(lambda: load.acknowledged, "a write before the backup")
            with federation.client("zone") as child, federation.client("global") as parent:
                key = child.call(signing_key_pb2.PrepareSigningKeyRequest())
                parent.call(
                    signing_key_pb2.GrantSigningKeyRequest(controller=key.controller, public_key=key.public_key)
                )
            backed_up = set(load.acknowledged)
            ctl("backup", "create", "--out", str(backups))
        assert not load.refusals
        with federation.clients("zone") as zone:
            zone.create_policy("zone", "after-backup", "v1", durable_at="global")
        # `durable_at` does not wait for the audit entry, whose loss would fail the verification below.
        root = Ctl.at(federation, "global")
        wait_until(
            lambda: "after-backup" in str(root("get", "audit", "--domain", "zone", "-o", "json").json),
            "the audit entry at the root",
        )
        federation.processes["global/r1"].stop()
        federation.processes["zone/r1"].kill()
        shutil.rmtree(federation.host_dir("zone"))

        [backup] = backups.iterdir()
        restore(federation, backup, "zone")
        federation.start_controller("zone")
        federation.wait_for_leader("zone")
        with federation.clients("zone") as zone:
            assert set(all_policies(zone, "zone")) >= backed_up
            zone.create_policy("zone", "after-restore", "v1")
        federation.start_controller("global")

        @eventually
        def _() -> None:
            for domain in ("global", "zone"):
                with federation.client(domain) as client:
                    policies = client.fetch_all(policy_pb2.ListPoliciesRequest(domain="zone")).policies
                assert {policy.id for policy in policies} == {*load.acknowledged, "after-backup", "after-restore"}
            ctl("audit", "verify", "--all-lanes")


def test_a_sqlite_backup_is_restored_to_etcd_but_never_over_another_log(tmp_path: Path, etcd_binary: Path) -> None:
    # This setup has no backup key, and keeps the signing key outside the data directory.
    with LocalFederation(tmp_path, [TOP], setup=Setup.OFFLINE_CA) as federation:
        federation.start_all()
        ctl, backup = Ctl.at(federation, "global"), str(tmp_path / "backup.tar")
        command = ("restore", backup, f"--config={federation.config_path('global')}")
        ctl("create", "policy", "global/before", "--config", "app:a=1")
        omission = f"omitted: trust.signing_key ({federation.signing_key('global')} contains secrets"
        assert omission in ctl("backup", "create", "--out", backup).out
        assert "stop the controller first" in run_controller(*command, code=1).err

        federation.stop()
        shutil.rmtree(federation.data_dir("global"))
        federation.configure("global", '[log]\nkind = "etcd"\netcd_binary = "missing"')
        assert "etcd not found" in run_controller(*command, code=1).err
        assert not federation.data_dir("global").exists()
        federation.configure("global", f'[log]\nkind = "etcd"\netcd_binary = "{etcd_binary}"')
        run_controller(*command)
        run_controller(*command)  # An interrupted restore can be repeated.
        federation.start_all()
        ctl("get", "policy", "global/before")
        ctl("create", "policy", "global/after", "--config", "app:b=1")
        federation.stop()
        assert "commits newer than the backup, so only missing files were restored" in run_controller(*command).out

        shutil.rmtree(federation.data_dir("global"))
        run_controller("bootstrap", "--config", federation.config_path("global"))
        federation.start_all()
        federation.stop()
        assert "a different event log with" in run_controller(*command, code=1).err


@pytest.mark.usefixtures("etcd_binary")
def test_every_replica_is_restored_from_one_backup(tmp_path: Path) -> None:
    plan, backup = DomainPlan("global", kind="global", level="global", replicas=2), tmp_path / "backup.tar.age"
    with LocalFederation(tmp_path, [plan]) as federation:
        federation.start_all()
        with federation.clients("global") as leader:
            leader.create_policy("global", "sip", "v1")
        Ctl.at(federation, "global")("backup", "create", "--out", str(backup))
        for process in federation.processes.values():
            process.kill()
        shutil.rmtree(tmp_path / "global-etcd")

        federation.start_etcd("global")
        for replica in (1, 2):
            shutil.rmtree(federation.data_dir("global", replica))
            restore(federation, backup, "global", replica)

        for replica in (1, 2):
            federation.start_controller("global", replica)
            federation.wait_for_authority("global", replica=replica)
            with federation.clients("global", replica) as client:
                client.wait_for_policy("global", "sip", "v1")


@pytest.mark.usefixtures("etcd_binary")
def test_a_replica_takes_over_from_a_root_with_replaced_keys(tmp_path: Path) -> None:
    plan = DomainPlan("global", kind="global", level="global", replicas=2)
    offline, tls = tmp_path / "offline", tmp_path / "new-operator"
    with LocalFederation(tmp_path, [plan]) as federation:
        federation.start_all()
        Ctl.at(federation, "global")("backup", "create", "--out", str(tmp_path / "stolen"))
        for process in federation.processes.values():
            process.kill()
        shutil.rmtree(tmp_path / "global-etcd")
        for replica in (1, 2):
            shutil.rmtree(federation.data_dir("global", replica))
        federation.start_etcd("global")

        config = f"--config={federation.config_path('global')}"
        run_controller(
            "restore",
            tmp_path / "stolen",
            "--replace-keys",
            config,
            f"--key-file={offline}/backup-key.txt",
            f"--root-key={offline}/root-key.pem",
            f"--ca-dir={offline}",
            f"--passphrase-file={offline}/passphrase",
        )
        first = federation.start_controller("global")
        run_controller("issue-user", OPERATOR, config, "--out", tls)
        shutil.copytree(tls, federation.context("global").tls, dirs_exist_ok=True)
        federation.wait_for_leader("global")
        Ctl.at(federation, "global")("backup", "create", "--out", str(tmp_path / "replaced"))
        restore(federation, tmp_path / "replaced", "global", 2)
        federation.start_controller("global", 2)
        federation.wait_for_authority("global", replica=2)
        first.stop()

        assert federation.wait_for_leader("global") == 2
        with federation.clients("global", 2) as client:
            client.create_policy("global", "after", "v1")


#: A test restore runs at low CPU priority, so it gets about a tenth of a normal process's share on a busy machine.
TEST_RESTORE_DEADLINE_S = 10 * DEADLINE_S


@pytest.mark.timeout(2 * TEST_RESTORE_DEADLINE_S)
def test_scheduled_backups_are_test_restored_and_failures_raise_an_attention_item(tmp_path: Path) -> None:
    directory = tmp_path / "backups"
    overdue = attention_pb2.ListAttentionItemsRequest(kinds=[attention_pb2.ATTENTION_KIND_BACKUP_OVERDUE])

    def only_verified_backup(other_than: Path | None = None) -> Path:
        backups = list(directory.glob("*Z.tar.age"))
        assert len(backups) == 1
        assert backups[0] != other_than
        return backups[0]

    with LocalFederation(tmp_path, [TOP]) as federation, federation.client("global") as client:
        federation.configure("global", f'[backup]\ndirectory = "{directory}"\ninterval_h = 0.0005\nkeep = 1')
        federation.start_all()
        first = eventually(only_verified_backup, TEST_RESTORE_DEADLINE_S)
        eventually(lambda: only_verified_backup(other_than=first), TEST_RESTORE_DEADLINE_S)

        # The controller keeps running with the settings that it has loaded, but these cannot be restored.
        settings = federation.config_path("global")
        valid = settings.read_text()
        settings.write_text(f"{valid}[broken")

        def failure_is_reported() -> None:
            assert any("cannot be" in item.cause for item in client.call(overdue).items)
            assert list(directory.glob("*.untested"))
            only_verified_backup()

        eventually(failure_is_reported, TEST_RESTORE_DEADLINE_S)

        settings.write_text(valid)
        wait_until(lambda: not client.call(overdue).items, "the attention item to clear", TEST_RESTORE_DEADLINE_S)
