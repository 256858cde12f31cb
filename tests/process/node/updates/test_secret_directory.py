"""Secrets on a node with keys in swtpm, using the real `files` updater and a fake clock."""

import asyncio
import json
import shutil
import threading
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from typing import cast
from unittest.mock import patch

import pytest

from souverix.node.errors import StateUnavailable
from souverix.node.storage.agent_files import AgentFiles
from souverix.node.storage.configuration import ConfigurationStore
from souverix.node.storage.identity import AgentIdentity
from souverix.node.storage.node_secrets import KEY_FILE, WITHHELD
from souverix.node.updates.records import Measurement, Target
from souverix.node.updates.states import UpdateState
from souverix.node.updates.work_directory import WorkDirectory
from souverix.node.work.components import Components
from souverix.node.work.received_secrets import ReceivedSecrets
from souverix.tpm.keys import NodeKeys, TpmKey
from souverix.trust.errors import SecretNotDelivered
from souverix.trust.files import Credentials
from souverix.trust.secret_values import PREFIX, compute_secret_id, encrypt_secret
from tests.process.secret_search import files_leaking
from tests.unit.node.agent_fixtures import NODE, config_only_spec, open_database
from tests.unit.node.updates.soaking_node import SOAK_S
from tests.unit.node.updates.templated_node import Host, config_json
from tools.lab.swtpm import Swtpm

SECRET = "open-sesame-now"
DOMAIN_SECRET_REFERENCE = f"{PREFIX}zone/{'0' * 16}/{'1' * 16}:text"


class Box(Host):
    def __init__(self, path: Path, tmpfs: Path, swtpm: Swtpm) -> None:
        self.secrets_directory, self.swtpm = str(tmpfs / "run"), swtpm
        super().__init__(path)
        self.tpm_keys = NodeKeys.create(swtpm.tpm)
        AgentIdentity(kept := open_database(path), NODE)
        self.store = ConfigurationStore(path / "config", kept, NODE)

    def agent(self) -> ReceivedSecrets:
        components, keys = Components(self.path, {}), cast("Credentials", self)
        return ReceivedSecrets(self.store, components, lambda: keys, self.secrets_directory)

    def send(self, declared: str, value: str = "") -> str:
        """Returns why the agent rejects a configuration. `value` is the domain secret's value."""
        agent, request = self.agent(), config_only_spec(json.loads(declared))
        request.secrets[compute_secret_id(DOMAIN_SECRET_REFERENCE)] = self.encrypted(value)
        asyncio.run(agent.receive(request))
        return agent.find_missing_reason(declared)

    def encrypted(self, value: str) -> str:
        return encrypt_secret(value, self.tpm_keys.secrets.public_key(), ("port",))

    def sent(self, value: str) -> str:
        declared = config_json(port=self.encrypted(value))
        assert not self.send(declared)
        return declared

    def boot(self) -> None:
        shutil.rmtree(self.secrets_directory)
        self.start()
        asyncio.run(self.agent().restore())

    def lose_tpm(self) -> None:
        self.swtpm.clear()
        self.tpm_keys = NodeKeys.create(self.swtpm.tpm)
        self.boot()

    @property
    def measured(self) -> Measurement:
        return self.record().measured or Measurement()


@pytest.fixture
def box(tmp_path: Path, tmpfs_path: Path, new_tpm: Callable[..., Swtpm]) -> Box:
    return Box(tmp_path, tmpfs_path, new_tpm())


def test_soak_waits_for_the_tpm_after_boot_and_retains_its_rollback_target(box: Box) -> None:
    box.update(box.packed("2"), config=box.sent(f"{SECRET}1"))
    failed = box.update(Target(config=box.sent(f"wrong{SECRET}")), UpdateState.FAILED)
    assert failed.reason.endswith("app.conf:port [secret]")
    box.want(replace(box.packed("3"), config=box.sent(f"{SECRET}2"), attempt="a", soak_s=SOAK_S))
    states = [UpdateState.SOAKING, UpdateState.FAILED, UpdateState.SUCCEEDED]
    box.reach(*states)
    assert not files_leaking(box.path, SECRET)
    before, restarts = box.measured, len(box.restarts)

    box.swtpm.stop()
    box.boot()
    box.run_for(2 * SOAK_S)
    assert (box.files(), box.states()) == ({}, states)
    assert "waiting for the TPM" in box.measured.reason
    assert box.store.secrets.mask(SECRET) == WITHHELD

    box.swtpm.start()
    asyncio.run(box.agent().restore())
    box.run_for(2)
    box.start()  # A restart without a reboot.
    box.run_for(2)
    assert (box.measured, box.states(), len(box.restarts)) == (before, states, restarts + 1)
    assert box.mode() == box.mode("../config.json") == 0o640
    box.kill()
    box.reach(UpdateState.ROLLED_BACK, *states[1:], within_s=90)
    assert box.files() == {"app.conf": f"port {SECRET}1\n"}
    assert not files_leaking(box.path, SECRET)

    box.update(Target(config=config_json(port=3)))
    assert not files_leaking(Path(box.secrets_directory), SECRET)


def test_tpm_migration_overwrites_disk_copies_without_changing_active_secrets(box: Box) -> None:
    declared = config_json(port=box.secret(SECRET))
    box.update(box.packed("2"), config=declared)
    stored = box.store.apply("default", json.loads(declared), 1)
    before, copies = box.measured, files_leaking(box.path, SECRET)
    assert len(copies) == 5
    blocks = [(box.path / path).open("rb") for path in (*copies, KEY_FILE)]

    asyncio.run(box.agent().restore())
    box.run_for(31)
    for block in blocks:
        with block:
            assert set(block.read()) == {0}, block.name
    assert not files_leaking(box.path, SECRET)
    assert (box.measured, len(box.restarts)) == (before, 1)

    box.boot()
    box.run_for(2)
    assert not box.send(declared)
    assert (box.measured, box.states(), box.store.read("default")) == (before, [UpdateState.SUCCEEDED], stored)
    assert box.files() == {"app.conf": f"port {SECRET}\n"}


def test_tpm_clear_redelivers_domain_secrets_but_loses_node_secrets(box: Box) -> None:
    own, shared = box.sent(SECRET), config_json(port=DOMAIN_SECRET_REFERENCE)
    box.store.apply("default", json.loads(own), 1)
    assert not box.send(shared, SECRET)
    box.update(box.packed("2"), config=shared)
    (box.path / "app/config.json").chmod(0o600)
    box.run_for(31)

    box.lose_tpm()
    box.reach(UpdateState.STAGING, UpdateState.SUCCEEDED)
    box.run_for(2)
    assert box.files() == {}
    assert not box.send(shared, SECRET)
    box.reach(UpdateState.SUCCEEDED, UpdateState.SUCCEEDED, within_s=60)
    assert (box.files(), box.mode("../config.json")) == ({"app.conf": f"port {SECRET}\n"}, 0o600)
    assert len(box.restarts) == 2

    assert box.send(own).endswith("set it again")
    assert not box.store.config_hash("default")
    with pytest.raises(StateUnavailable, match="lost when the TPM was cleared or replaced"):
        box.store.read("default")


def test_only_a_new_secret_needs_the_tpm_and_waits_for_it(box: Box) -> None:
    known, new = box.sent(SECRET), config_json(port=box.encrypted("new"))
    box.swtpm.stop()
    assert not box.send(known)
    assert "waiting for the TPM" in box.send(new)
    box.swtpm.start()
    assert not box.send(new)


def test_secrets_are_not_written_to_a_shared_or_non_tmpfs_directory(box: Box) -> None:
    earlier, shared = config_json(port=box.secret(SECRET)), Path(box.secrets_directory)
    shared.mkdir()
    shared.chmod(0o777)
    for path, why in (("/proc/secrets", "not on tmpfs"), (shared, "writable by other users")):
        box.secrets_directory = str(path)
        assert why in box.send(config_json(port=box.encrypted("new")))
    assert SECRET in box.store.secrets.decrypt_config(earlier)


@pytest.mark.parametrize("boots", [False, True])
def test_temporary_switch_to_file_keys_loses_no_secrets(box: Box, *, boots: bool) -> None:
    earlier, secrets = config_json(port=box.secret(SECRET)), box.store.secrets
    box.update(box.packed("2"), config=earlier)
    assert not box.send(earlier)
    box.run_for(31)

    with patch.object(box, "tpm_keys", None):
        if boots:
            box.boot()
        asyncio.run(box.agent().restore())
        box.run_for(31)
        secrets.offer_key()
        assert secrets.is_in_tpm
        secrets.accept_offered_key()
        box.run_for(31)
        meanwhile = config_json(port=box.secret("meanwhile"))
        box.store.apply("default", json.loads(meanwhile), 1)
        assert boots or secrets.mask(SECRET) == "[secret]"

    box.boot()
    box.run_until(lambda: box.files() == {"app.conf": f"port {SECRET}\n"}, 90)
    assert "meanwhile" in secrets.decrypt_config(meanwhile)
    assert not (box.path / KEY_FILE).exists()
    assert not files_leaking(box.path, SECRET)
    assert not files_leaking(box.path, "meanwhile")


def test_tmpfs_files_planted_by_other_users_are_ignored(box: Box, tmp_path: Path) -> None:
    box.update(box.packed("2"), config=box.sent(SECRET))
    root = Path(box.secrets_directory)
    root.symlink_to(theirs := root.rename(root.with_name("theirs")))
    box.start()
    box.run_for(2)
    assert "writable by other users" in box.measured.reason
    WorkDirectory(tmp_path / "work/app", AgentFiles(box.path, "work", "app"), str(root)).erase()
    assert files_leaking(theirs, SECRET)

    [keys] = theirs.glob("*/*.keys")
    keys.write_bytes(bytes(range(32)))
    with pytest.raises(SecretNotDelivered):
        box.store.secrets.encrypt_local(SECRET)


def test_unresponsive_tpm_does_not_delay_agent_shutdown(box: Box) -> None:
    asked, answers, agent = threading.Event(), threading.Event(), box.agent()
    request = config_only_spec({"port": box.encrypted(SECRET)})

    def silent(*_: object) -> None:
        asked.set()
        answers.wait()

    async def run() -> None:
        running = asyncio.create_task(agent.run(stop := asyncio.Event(), print))
        receiving = asyncio.create_task(agent.receive(request))
        await asyncio.to_thread(asked.wait)
        stop.set()
        await running
        receiving.cancel()  # As the applier does when the agent stops.
        await asyncio.wait([receiving])

    with patch.object(TpmKey, "exchange", silent):
        asyncio.run(run())
        answers.set()
    assert not box.send(config_json(port=box.encrypted(SECRET)))


def test_a_file_that_cannot_be_copied_is_reported(box: Box) -> None:
    box.update(Target(config=box.sent(SECRET)))
    large = (box.path / "app/config.json").resolve().with_name("large")
    large.write_bytes(bytes(2 * 1024 * 1024))
    box.run_until(lambda: "large: File is larger than" in str(box.record()), 120)
    assert box.measured.health != "ok"
    large.unlink()
    box.run_until(lambda: box.measured.health == "ok", 120)
