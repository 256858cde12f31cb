"""After a real agent migrates its keys to swtpm, no secret can be recovered by searching or cloning its disk."""

import fcntl
import json
import shutil
from collections.abc import Callable
from pathlib import Path

import pytest

from souverix.node.storage.tpm_secrets import TpmSecrets
from souverix.tpm.keys import NodeKeys
from souverix.trust.errors import SecretUnreadable
from souverix.trust.identity import Kind
from tests.process.ctl import Ctl
from tests.process.secret_search import files_leaking
from tests.support.builders.scripts import write_script
from tools.lab.federation import LocalFederation
from tools.lab.layout import DomainPlan
from tools.lab.swtpm import Swtpm
from tools.lab.tpm_nodes import enroll_by_tpm, start_tpm_agent
from tools.lab.waiting import wait_until

ZONE, NODE, SECRET = "zone", "gw-1", "correct horse battery"

POLICY = "components: {app: {configuration: {souverix/files: {app.conf: '{{ values.c }}'}}}}"

SETTINGS = """
secrets_directory = "{tmpfs}"
component_type = "host"
scripts.directories = ["{scripts}"]
[components.app]
updater = "files"
environment = {{ DIRECTORY = "{app}", RESTART = "cat config/app.conf && echo >> starts" }}
config_directory = "{app}/config"
validate = "cat app.conf && readlink /proc/$$/cwd /proc/$$/fd/2 > {app}/validated-on"
healthy_s = 0.01
"""


@pytest.mark.timeout(600)
def test_a_copied_disk_reveals_no_secret(tmp_path: Path, tmpfs_path: Path, new_tpm: Callable[..., Swtpm]) -> None:
    disk, tmpfs, tpm = tmp_path / "disk", tmpfs_path / "run", new_tpm()
    app, state, settings = disk / "app", disk / f"agent-{NODE}", disk / "node.toml"
    app.mkdir(parents=True)
    settings.write_text(SETTINGS.format(app=app, scripts=disk / "scripts", tmpfs=tmpfs))
    document, rendered = state / "config/host.json", app / "config/app.conf"
    write_script(disk / "scripts", "tell", f"cat {document} {rendered}")
    plans = [DomainPlan(ZONE, log="sqlite")]
    lab = LocalFederation(disk, plans)

    def secret(field: str, name: str) -> tuple[str, str]:
        (tmp_path / name).write_text(f"{SECRET} {name}")
        return "--secret", f"{field}={tmp_path / name}"

    def arrives(file: Path, name: str) -> None:
        wait_until(lambda: file.exists() and f"{SECRET} {name}" in file.read_text(), name, 180)

    def twin() -> str:
        return ctl("get", "nodes", "-o", "json").out

    def key() -> str:
        [node] = json.loads(twin()).get("nodes", [{}])
        return str(node.get("agentKey", {}).get("encryptionKey", {}).get("publicKey", ""))

    def updates() -> list[str]:
        """The record omits fields that have their default value."""
        record = json.loads((state / "components/app/record.json").read_text())
        return [update.get("state", "") for update in (record.get("update"), *record.get("history", ())) if update]

    def switch_off() -> None:
        agent.stop()
        with (state / "components/lock").open() as lock:
            fcntl.flock(lock, fcntl.LOCK_EX)  # The updater service has ended, too.
        shutil.rmtree(tmpfs)

    with lab:
        lab.start_all()
        ctl = Ctl.at(lab, ZONE)
        shutil.copytree(lab.certificates.leaf(ZONE, Kind.NODE, NODE), state / "tls")
        agent = start_tpm_agent(lab, ZONE, NODE, tpm, "--config", str(settings))
        ctl("set", "domain", ZONE, "--drift-correction", "correct")
        wait_until(lambda: "LIFECYCLE_PHASE_ACTIVE" in twin(), "the node is active")
        file_key = key()
        ctl("set", "desired-state", NODE, *secret("host:a", "earlier"))
        arrives(document, "earlier")
        assert files_leaking(disk, SECRET)

        enroll_by_tpm(lab, ZONE, NODE, tpm)
        wait_until(lambda: key() not in ("", file_key), "the key is that of the TPM", 180)
        ctl("set", "desired-state", NODE, *secret("host:b", "own"))
        (policy := tmp_path / "policy.yaml").write_text(POLICY)
        ctl("create", "policy", f"{ZONE}/base", "-f", str(policy), *secret("app:c", "shared"))
        arrives(document, "own")
        wait_until(lambda: updates() == ["SUCCEEDED"], "the component is updated")
        result = ctl("command", "run-script", NODE, "--script", "tell", "--wait", "-o", "json")
        assert result.out.count("[secret]") == 3
        directory, output = (app / "validated-on").read_text().splitlines()
        assert Path(directory).is_relative_to(tmpfs)
        assert output.startswith("/memfd:")
        assert not files_leaking(disk, SECRET)
        assert not (state / "secrets.key").exists()
        switch_off()

        copy = shutil.copytree(state, tmp_path / "copy", symlinks=True)
        stolen = NodeKeys.from_pem((copy / "tls/identity.pem").read_bytes(), new_tpm().tpm)
        with pytest.raises(SecretUnreadable, match="the disk was cloned"):
            TpmSecrets(copy, str(tmpfs), stolen.secrets).prepare(is_needed=True)

        tpm.power_cut()
        agent = lab.start_agent(ZONE, NODE, "--config", str(settings), server="127.0.0.1:1", tls=state / "tls")
        arrives(document, "earlier")
        arrives(rendered, "shared")
        wait_until(lambda: (app / "starts").read_text() == "\n\n", "the program is restarted")
        switch_off()
        assert updates() == ["SUCCEEDED"]

        tpm.clear()
        start_tpm_agent(lab, ZONE, NODE, tpm, "--config", str(settings))
        arrives(rendered, "shared")
        wait_until(lambda: "secrets were lost" in twin(), "the loss is reported")
        ctl("set", "desired-state", NODE, *secret("host:a", "again"), *secret("host:b", "again"))
        arrives(document, "again")
    assert not files_leaking(disk, SECRET)
