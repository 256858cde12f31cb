"""A controller is backed up while it works, lost with its host, and restored by one command: nothing that it had
acknowledged is lost, whichever store its log is in.
"""

from __future__ import annotations

import asyncio
import shutil
import subprocess
import sys
import threading
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from controller.replica.blobs import BlobStore
from controller.replica.owners import Owned
from souverix.payloads.files import PIECE_BYTES
from souverix.trust.documents import sha256_digest
from souverix.v1 import attention_pb2, controller_pb2
from tests import forked_programs
from tests.process.ctl import Ctl
from tools.lab.clients import STEADY_LEASE_TTL_S, Clients
from tools.lab.federation import LocalFederation
from tools.lab.layout import DomainPlan
from tools.lab.waiting import DEADLINE_S, wait_until

ROOT, ZONE = "global", "edge-zone-a1"
USAGE = 2
NOT_INTACT = 8
STATUS = controller_pb2.GetStatusRequest()

#: Longest wait for a backup that is restored on trial. The trial starts a program, slowly on a busy machine.
TRIAL_S = 180.0

#: Each test starts several controllers, one after the other.
pytestmark = pytest.mark.timeout(600)


@pytest.fixture
def federation(tmp_path: Path, request: pytest.FixtureRequest) -> Iterator[LocalFederation]:
    plans = [
        DomainPlan(ROOT, kind="global", level="global", log="sqlite"),
        DomainPlan(ZONE, ROOT, log=getattr(request, "param", "sqlite"), log_budget_mib=1),
    ]
    with LocalFederation(
        tmp_path / "federation", plans, lease_ttl_s=STEADY_LEASE_TTL_S
    ) as laid_out:
        yield laid_out


def controller_program(*arguments: str | Path) -> subprocess.CompletedProcess[str]:
    command = [sys.executable, "-m", "controller.main", *map(str, arguments)]
    return forked_programs.run(command)


def configure(federation: LocalFederation, domain: str, change: Callable[[str], str]) -> None:
    path = federation.config_path(domain)
    path.write_text(change(path.read_text()))


def lose_host(federation: LocalFederation, domain: str) -> None:
    """Stops a controller, and deletes all that is on its host."""
    federation.processes[f"{domain}/r1"].kill()
    shutil.rmtree(federation.data_dir(domain))
    shutil.rmtree(federation.directory / f"{domain}-values", ignore_errors=True)
    federation.signing_key(domain).unlink()
    federation.config_path(domain).unlink()


class Writer:
    """Writes policies without pause, and remembers which were acknowledged."""

    def __init__(self, client: Clients) -> None:
        self._client = client
        self._ends = threading.Event()
        self._thread = threading.Thread(target=self._write)
        self.acknowledged: list[str] = []

    def __enter__(self) -> Writer:
        self._thread.start()
        wait_until(lambda: len(self.acknowledged) > 20, "writes")
        return self

    def __exit__(self, *_: object) -> None:
        self._ends.set()
        self._thread.join()

    def _write(self) -> None:
        while not self._ends.is_set():
            name = f"p{len(self.acknowledged)}"
            self._client.create_policy(ZONE, name, "v1")
            self.acknowledged.append(name)


@pytest.mark.parametrize("federation", ["sqlite", "embedded"], indirect=True)
def test_a_lost_controller_is_restored_on_an_empty_host(
    federation: LocalFederation, tmp_path: Path
) -> None:
    key, backups = tmp_path / "backup-key.txt", tmp_path / "backups"
    backups.mkdir()
    zone_ctl = Ctl(federation.server(ZONE))
    public_key = zone_ctl("backup", "new-key", str(key)).out.strip()
    configure(federation, ZONE, lambda text: f'{text}[backup]\nencrypt_to = "{public_key}"\n')
    config = federation.config_path(ZONE)
    configured = config.read_text()
    blob, payload = b"a blob", tmp_path / "image"
    blobs = BlobStore(federation.directory / f"{ZONE}-values")
    asyncio.run(blobs.put(sha256_digest(blob), blob, ZONE))
    payload.write_bytes(bytes(3 * PIECE_BYTES + 1))
    federation.start_all()
    zone_ctl("create", "payload", str(payload))
    with Clients(federation.address(ROOT)) as root, Clients(federation.address(ZONE)) as zone:
        with Writer(zone) as writer:
            zone_ctl("federation", "rotate-key")
            before = len(writer.acknowledged)
            zone_ctl("backup", "create", "--out", str(backups))
            wait_until(lambda: len(writer.acknowledged) > before + 20, "writes after the backup")
        [file] = backups.iterdir()
        assert "is intact" in zone_ctl("backup", "verify", str(file), "--key-file", str(key)).err
        root.wait_for_policy(ZONE, writer.acknowledged[-1], "v1")
        federation.processes[f"{ROOT}/r1"].stop()
        lose_host(federation, ZONE)

        restored = controller_program("restore", file, "--config", config, "--key-file", key)
        assert restored.returncode == 0, restored
        assert config.read_text() == configured
        federation.start_controller(ZONE)
        federation.wait_for_master(ZONE)
        # Alone, it has what was acknowledged before the backup, and can write.
        for name in writer.acknowledged[:before]:
            assert zone.policy_version(ZONE, name) == "v1"
        assert asyncio.run(blobs.get_owned(Owned(ZONE, sha256_digest(blob)))) == blob
        held = zone_ctl("get", "payload", sha256_digest(payload.read_bytes()), "-o", "json").json
        assert (held["payload"]["state"], held["payload"]["uploaded"]) == (
            "PAYLOAD_STATE_PRESENT",
            True,
        )
        zone.create_policy(ZONE, "since", "v1")
        federation.start_controller(ROOT)
        federation.wait_for_master(ROOT)
        for name in writer.acknowledged:
            zone.wait_for_policy(ZONE, name, "v1")
        root.wait_for_policy(ZONE, "since", "v1")
        for ctl in (zone_ctl, Ctl(federation.server(ROOT))):
            ctl("audit", "verify", "--all-lanes")


def test_a_backup_is_restored_to_another_store_and_over_no_other_log(
    federation: LocalFederation, tmp_path: Path, etcd_binary: Path
) -> None:
    file, config = tmp_path / "backup.tar", federation.config_path(ZONE)
    key = federation.signing_key(ZONE)
    federation.start_all()
    with Clients(federation.address(ZONE)) as zone:
        zone.create_policy(ZONE, "p", "v1")
        said = Ctl(federation.server(ZONE))("backup", "create", "--out", str(file)).out
        assert f"not in it: trust.signing_key ({key} is secret" in said
        running = controller_program("restore", file, "--config", config)
        assert running.returncode == 1
        assert "stop its controller first" in running.stderr
        federation.processes[f"{ZONE}/r1"].stop()
        shutil.rmtree(federation.data_dir(ZONE))
        to_etcd = f'kind = "etcd"\netcd_binary = "{etcd_binary}"'
        configure(federation, ZONE, lambda text: text.replace('kind = "sqlite"', to_etcd))
        for _ in range(2):  # Whoever repeats an interrupted restore changes nothing.
            assert controller_program("restore", file, "--config", config).returncode == 0
        federation.start_controller(ZONE)
        federation.wait_for_master(ZONE)
        zone.wait_for_policy(ZONE, "p", "v1")
        zone.create_policy(ZONE, "q", "v1")
        federation.processes[f"{ZONE}/r1"].stop()
        repeated = controller_program("restore", file, "--config", config)
        assert "later commits: it is not changed" in repeated.stdout

        shutil.rmtree(federation.data_dir(ZONE))
        federation.start_controller(ZONE)
        federation.wait_for_master(ZONE)
        federation.processes[f"{ZONE}/r1"].stop()
        refused = controller_program("restore", file, "--config", config)
        assert refused.returncode == 1
        assert "there is another log already" in refused.stderr
        other = controller_program("restore", file, "--config", federation.config_path(ROOT))
        assert "take the other backup" in other.stderr


def test_every_replica_is_restored_from_one_backup(tmp_path: Path) -> None:
    plans = [DomainPlan(ROOT, kind="global", level="global", log="etcd", replicas=2)]
    file = tmp_path / "backup.tar"
    with LocalFederation(
        tmp_path / "federation", plans, lease_ttl_s=STEADY_LEASE_TTL_S
    ) as federation:
        federation.start_all()
        with (
            Clients(federation.address(ROOT)) as first,
            Clients(federation.address(ROOT, 2)) as second,
        ):
            # The standby may start after its master serves.
            first.wait_until_connected()
            second.wait_until_connected()
            leads = first.stub.GetStatus(STATUS, timeout=DEADLINE_S).leader
            master = first if leads else second
            master.create_policy(ROOT, "p", "v1")
            Ctl(federation.server(ROOT))("backup", "create", "--out", str(file))
        for process in federation.processes.values():
            process.kill()
        shutil.rmtree(federation.directory / f"{ROOT}-etcd")
        federation.start_etcd(ROOT)
        for replica in (1, 2):
            shutil.rmtree(federation.data_dir(ROOT, replica))
            config = federation.config_path(ROOT, replica)
            restored = controller_program("restore", file, "--config", config)
            assert restored.returncode == 0, restored
        for replica in (1, 2):
            federation.start_controller(ROOT, replica)
            with Clients(federation.address(ROOT, replica)) as client:
                client.wait_until_connected()
                client.wait_for_policy(ROOT, "p", "v1")


def test_a_file_that_is_not_intact_changes_nothing(
    federation: LocalFederation, tmp_path: Path
) -> None:
    file, key = tmp_path / "backup.tar.age", tmp_path / "key.pem"
    wrong_key, config = tmp_path / "wrong.pem", tmp_path / "empty-host" / "zone.toml"
    federation.start_controller(ROOT)
    federation.wait_for_master(ROOT)
    ctl = Ctl(federation.server(ROOT))
    public_key = ctl("backup", "new-key", str(key)).out.strip()
    ctl("backup", "new-key", str(wrong_key))
    made = ctl("backup", "create", "--out", str(file), "--encrypt-to", public_key)
    assert "--key-file" in made.err
    assert "--key-file" in ctl("backup", "verify", str(file), code=USAGE).err
    whole = file.read_bytes()
    damaged = bytearray(whole)
    damaged[-100] ^= 1
    for data, given, error in (
        (whole[:-10], key, "truncated"),
        (bytes(damaged), key, "damaged"),
        (whole, wrong_key, "does not open the backup"),
    ):
        file.write_bytes(data)
        assert (
            error
            in ctl("backup", "verify", str(file), "--key-file", str(given), code=NOT_INTACT).err
        )
        refused = controller_program("restore", file, "--config", config, "--key-file", given)
        assert refused.returncode == 1
        assert error in refused.stderr
        assert not config.parent.exists()


def test_scheduled_backups_are_restored_on_trial_and_failures_are_told(
    federation: LocalFederation, tmp_path: Path
) -> None:
    directory = tmp_path / "backups"
    public_key = Ctl("")("backup", "new-key", str(tmp_path / "key.pem")).out.strip()
    section = f'[backup]\ndirectory = "{directory}"\ninterval_h = 0.0005\nkept = 1\nencrypt_to = "{public_key}"\n'
    configure(federation, ROOT, lambda text: text + section)
    federation.start_controller(ROOT)
    federation.wait_for_master(ROOT)

    def tested() -> list[str]:
        return sorted(path.name for path in directory.glob("*.tar.age"))

    # There are two for a moment: a new one gets its name before the old one is deleted.
    first = wait_until(tested, "a backup", TRIAL_S)[0]
    wait_until(
        lambda: len(names := tested()) == 1 and names != [first],
        "another one in its place",
        TRIAL_S,
    )
    # The controller goes on with the configuration of its start, but could not be restored with this one.
    configured = federation.config_path(ROOT).read_text()
    configure(federation, ROOT, lambda text: f"{text}[broken")
    with Clients(federation.address(ROOT)) as root:

        def causes() -> list[str]:
            request = attention_pb2.ListAttentionItemsRequest(
                kinds=[attention_pb2.ATTENTION_KIND_BACKUP_OVERDUE]
            )
            items = root.stub.ListAttentionItems(request, timeout=DEADLINE_S).items
            return [item.cause for item in items]

        wait_until(lambda: any("cannot be" in cause for cause in causes()), "an item", TRIAL_S)
        # There is none for a moment: each attempt deletes the earlier one before it puts its own there.
        wait_until(lambda: list(directory.glob("*.untested")), "the backup that failed its trial")
        assert len(tested()) == 1
        configure(federation, ROOT, lambda _: configured)
        wait_until(lambda: not causes(), "the end of the item", TRIAL_S)
