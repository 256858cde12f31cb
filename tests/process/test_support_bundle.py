"""Every kind of secret is planted in settings, files, variables and logs. None of them is in a support bundle."""

import base64
import json
import secrets
import stat
import sys
import tarfile
from collections.abc import Iterator
from pathlib import Path

import pytest

from controller.pki.key_store import KeyStore
from controller.pki.signing_keys import SigningKeys
from souverix.diagnosis.logs import MAX_LOG_BYTES
from souverix.trust.identity import Kind
from tests.support.processes import forked_programs
from tools.lab.federation import LocalFederation
from tools.lab.layout import DomainPlan, Setup
from tools.lab.waiting import wait_until

ROOT = "global"


@pytest.fixture(scope="module")
def federation(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[LocalFederation]:
    setup = getattr(request, "param", Setup.JOIN)
    plans = [DomainPlan(ROOT, kind="global", level="global", log="sqlite")]
    with LocalFederation(tmp_path_factory.mktemp("support"), plans, setup=setup, enrolling=[ROOT]) as running:
        running.start_all()
        yield running


class Garden:
    """Plants secrets, and looks for them in a bundle."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.log = directory / "program.log"
        self._planted: list[str] = []
        self._environment = {
            "https_proxy": f"http://edge:{self.plant()}@proxy.example:3128",
            "AWS_SECRET_ACCESS_KEY": self.plant(),
            "OTEL_EXPORTER_OTLP_HEADERS": f"api-key={self.plant()}",
        }

    def plant(self, secret: str = "") -> str:
        self._planted.append(secret or secrets.token_hex(12))
        return self._planted[-1]

    def plant_key(self, file: Path) -> None:
        self._planted += file.read_text().partition("-----END")[0].splitlines()[1:]

    def file(self, content: str) -> Path:
        path = self.directory / secrets.token_hex(4)
        path.touch(0o600)
        path.write_text(content)
        return path

    def write_log(self, *lines: str) -> None:
        """Writes an oversized log with all planted secrets, plus others that only their format identifies."""
        known = [f"leaked {secret} here" for secret in self._planted]
        unknown = [
            f"token {ROOT}.0a1b.{self.plant(secrets.token_hex(32))}.Q2hh",
            f"authorization: Bearer {self.plant()}",
            f"id_token=eyJhbGciOi.{self.plant()}.{self.plant()}",
            f"GET https://user:{self.plant()}/x@host.example/{self.plant()}?sig={self.plant()}",
            f"AGE-SECRET-KEY-1{self.plant()}",
            f"-----BEGIN PRIVATE KEY-----\n{self.plant()}\n-----END PRIVATE KEY-----",
        ]
        filler = "an old line\n" * (MAX_LOG_BYTES // 8)
        self.log.write_text(filler + "\n".join([*known, *unknown, *lines, "the last line\n"]))

    def bundle(self, module: str, *words: object) -> dict[str, str]:
        """Creates a support bundle, checks that it is private and has no secrets, and returns its files."""
        out = self.directory / f"{secrets.token_hex(4)}.tar.gz"
        command = [sys.executable, "-m", module, "support-bundle", "--out", out, *words]
        result = forked_programs.run([*map(str, command)], self._environment)
        assert (result.returncode, result.stdout.strip()) == (0, str(out)), result
        assert stat.S_IMODE(out.stat().st_mode) == 0o600
        with tarfile.open(out) as tar:
            assert all(member.size <= MAX_LOG_BYTES for member in tar)
            files = {
                member.name.partition("/")[2]: content.read().decode()
                for member in tar
                if (content := tar.extractfile(member))
            }
        assert not [(n, s) for n, text in files.items() for s in self._planted if s in text]
        assert "grpcio" in json.loads(files["versions.json"])["packages"]
        return files


@pytest.mark.parametrize("federation", [Setup.OFFLINE_CA, Setup.JOIN], indirect=True)
def test_controller_bundle_contains_no_secrets(federation: LocalFederation, tmp_path: Path) -> None:
    garden, certificates = Garden(tmp_path), federation.certificates
    garden.plant_key(certificates.authority(ROOT) / "ca-key.pem")
    if federation.setup is Setup.JOIN:
        store = KeyStore(federation.data_dir(ROOT))
        garden.plant_key(garden.file(SigningKeys(store).current.pem.decode()))
        garden.plant_key(store.tls_files.key)
    else:
        garden.plant_key(federation.signing_key(ROOT))
        garden.plant_key(certificates.leaf(ROOT, Kind.CONTROLLER, "global-control") / "identity.pem")
    signing = garden.plant(base64.b64encode(secrets.token_bytes(32)).decode())
    url = f"https://bot:{garden.plant()}@hooks.example/services/{garden.plant()}"
    text = f"""{federation.config_path(ROOT).read_text()}
        [log.access]
        password_file = "{garden.file(garden.plant())}"
        [telemetry]
        resource_attributes = ["licence={garden.plant()}"]
        [[webhooks]]
        name = "pager"
        url = "{url}"
        secret_file = "{garden.file(f"whsec_{signing}")}"
    """
    garden.write_log(f"failed to post to {url}")
    files = garden.bundle("controller.main", "--config", garden.file(text), "--log", garden.log)
    settings = json.loads(files["settings.json"])
    assert settings["listen"]["address"] == federation.address(ROOT)
    if federation.setup is Setup.OFFLINE_CA:
        assert settings["trust"]["signing_key"] == str(federation.signing_key(ROOT))
    assert settings["webhooks"][0]["url"] == "https://hooks.example/(withheld)"
    assert json.loads(files["status.json"])["replica"]["leader"] is True
    assert "the replica is the leader" in files["doctor.txt"]
    assert files["logs/1-program.log"].endswith("the last line\n")

    # Errors about invalid settings quote their values.
    mistakes = {"https://bot": f"{garden.plant()} bot", "[telemetry]": f'[telemetry]\ntoken = "{garden.plant()}"'}
    if federation.setup is Setup.OFFLINE_CA:
        mistakes["[ca]"] = f'[ca]\npassphrase_file = "{garden.plant()}"'
    for old, new in mistakes.items():
        files = garden.bundle("controller.main", "--config", garden.file(text.replace(old, new)))
        assert "\nerror: " in files["doctor.txt"]


def test_node_bundle_contains_no_secrets(federation: LocalFederation, tmp_path: Path) -> None:
    garden, state = Garden(tmp_path), federation.directory / "agent-edge-1"
    agent = federation.start_agent(ROOT, "edge-1")
    wait_until(lambda: " linked " in agent.log_path.read_text(), "the agent is linked")
    tls = federation.certificates.leaf(ROOT, Kind.NODE, "edge-1")
    garden.plant_key(tls / "identity.pem")
    garden.plant_key(state / "secrets.key")
    text = f"""
        node = "edge-1"
        controllers = ["{federation.address(ROOT)}"]
        tls = "{tls}"
        state_dir = "{state}"
        [components.app]
        updater = "files"
        environment = {{ LOGIN = "{garden.plant()}", PIN = "{garden.plant("admin:4711")}" }}
    """
    first, second = secrets.token_hex(12), secrets.token_hex(12)
    garden.write_log(
        f'T warning update node=edge-1 component=app state=FAILED reason="bad password {first}"',
        f'T info command_finished node=edge-1 command=c1 state=FAILED error="echo {second}"',
    )
    for secret_value in (first, second):
        garden.plant(secret_value)
    files = garden.bundle("souverix.node.main", "--config", garden.file(text), "--log", garden.log)
    assert json.loads(files["settings.json"])["components"]["app"]["environment"].keys() == {"LOGIN", "PIN"}
    assert json.loads(files["status.json"])[0]["link"] == f"connected to {federation.address(ROOT)}"
    assert "component=app state=FAILED reason=(withheld)" in files["logs/1-program.log"]


def test_user_bundle_contains_no_secrets(federation: LocalFederation, tmp_path: Path) -> None:
    garden, tls = Garden(tmp_path), federation.certificates.leaf(ROOT, Kind.USER, "operator")
    garden.plant_key(tls / "identity.pem")
    server = ("--server", federation.address(ROOT))
    files = garden.bundle("souverix.cli.main", *server, "--tls", tls)
    assert json.loads(files["status.json"])["replica"]["controller"] == "global-control"
    token = garden.file(f"eyJh.{garden.plant()}.{garden.plant()}")
    files = garden.bundle("souverix.cli.main", *server, "--ca", tls / "roots.pem", "--token-file", token)
    assert "requires a client certificate" in files["doctor.txt"]
