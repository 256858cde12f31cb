"""Runs the commands in the credentials guide, and blocking watches that outlive theirs."""

import shutil
import threading
from collections.abc import Iterator
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest

from souverix.client import Client, Context
from souverix.client.contexts import SCHEDULE_FILE
from souverix.trust.ca import issue_time
from souverix.trust.files import TrustFiles
from souverix.trust.identity import Kind
from souverix.v1.policy_pb2 import WatchPoliciesRequest
from tests.process.api_examples import HOST, run_shell
from tests.process.ctl import Ctl
from tests.process.updated_nodes import TOP
from tests.support.fakes.tokens import AUDIENCE, ISSUER, Provider
from tests.support.processes.operator_shell import read_shell_blocks
from tests.support.processes.starter import free_port
from tools.docs.sources import ROOT
from tools.lab.federation import LocalFederation
from tools.lab.waiting import DEADLINE_S, wait_until

#: Leaves several seconds for a renewal on a loaded machine.
SHORT_LIFETIME = timedelta(seconds=10)


@dataclass
class Deployment:
    """A controller that accepts certificates and OIDC tokens."""

    federation: LocalFederation
    provider: Provider
    user_address: str
    roots: Path
    server_name: str

    def run_as_admin(self, commands: str, home: Path) -> None:
        context = self.federation.context("global")
        settings = {"SERVER": context.server, "SERVER_NAME": context.server_name, "TLS": context.tls}
        run_shell(commands, home, **{f"SOUVERIX_{name}": value for name, value in settings.items()})


@pytest.fixture(scope="module")
def deployment(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Deployment]:
    directory, provider = tmp_path_factory.mktemp("federation"), Provider()
    with LocalFederation(directory, [TOP], advertised_host=HOST) as federation:
        user_address = f"127.0.0.1:{free_port()}"
        federation.configure(
            "global",
            f'listen.user_address = "{user_address}"\n'
            f'[access.oidc]\nname = "corp"\nissuer = "{ISSUER}"\naudience = "{AUDIENCE}"\n'
            f'jwks = "{provider.write(directory / "jwks.json")}"\nclock_skew_s = 0\n',
        )
        federation.start_all()
        members = ("--member=user:watcher", "--member=oidc:watcher@corp")
        Ctl.at(federation, "global")("create", "role-binding", "global", "--role=viewer", *members)
        roots = Path(federation.context("global").tls, "roots.pem")
        yield Deployment(federation, provider, user_address, roots, federation.certificates.server_name("global"))


@pytest.mark.usefixtures("grpcurl_binary")
def test_guide_obtains_and_renews_a_certificate(deployment: Deployment, tmp_path: Path) -> None:
    create_user, join = read_shell_blocks("use/api-credentials.md#obtain-a-certificate")
    timer, script = read_shell_blocks("use/api-credentials.md#renew-from-another-language")
    daily_job = read_shell_blocks("use/api-credentials.md#credentials-for-a-ci-job")[0]
    (tmp_path / "client").symlink_to(ROOT / "client")
    deployment.run_as_admin(create_user, tmp_path)
    names = ("SOUVERIX_CONTEXTS", "ADDR", "CERTS", "SERVER_NAME")
    values = run_shell(f"{join}printenv {' '.join(names)}", tmp_path).splitlines()[-len(names) :]
    variables = dict(zip(names, values, strict=True))
    tls = variables["CERTS"]
    files = TrustFiles.in_directory(Path(tls))
    leaf = files.read().leaf
    assert leaf.not_valid_after_utc - issue_time(leaf) == timedelta(days=7)

    # The CA is too new to have issued a certificate days ago.
    age, lifetime = timedelta(minutes=4), timedelta(minutes=10)
    for commands in (timer, script, daily_job):
        now = datetime.now(UTC)
        aged = deployment.federation.certificates.issue(
            "global", Kind.USER, "deployer", at=now - age, lifetime=lifetime
        )
        shutil.copy(aged / "identity.pem", tls)
        Path(tls, SCHEDULE_FILE).unlink(missing_ok=True)

        run_shell(commands, tmp_path, **variables)
        renewed = files.read()
        assert renewed.leaf.not_valid_after_utc > now + lifetime - age

        run_shell(commands, tmp_path, **variables)  # Authenticates with the new certificate.
        assert files.read().leaf == renewed.leaf


@pytest.mark.usefixtures("grpcurl_binary")
def test_guide_authenticates_an_ephemeral_job(deployment: Deployment, tmp_path: Path) -> None:
    _, grant_role, job = read_shell_blocks("use/api-credentials.md#credentials-for-a-ci-job")
    deployment.run_as_admin(grant_role, tmp_path)
    shutil.copy(deployment.roots, tmp_path)
    token = deployment.provider.token("pipeline")
    variables = {"ADDR": deployment.user_address, "CERTS": str(tmp_path), "SERVER_NAME": deployment.server_name}

    output = run_shell(job, tmp_path, ID_TOKEN=token, **variables)

    assert "oidc:pipeline@corp" in output


def test_blocking_watch_outlives_its_certificate(deployment: Deployment) -> None:
    federation, notes = deployment.federation, list[str]()
    tls = federation.certificates.issue("global", Kind.USER, "watcher", lifetime=SHORT_LIFETIME)
    context = Context(server=federation.server("global"), server_name=deployment.server_name, tls=str(tls))
    other_threads = set(threading.enumerate())

    with Client(context, notes.append) as client:
        replies = client.watch(WatchPoliciesRequest(domain="global"), 2 * DEADLINE_S)
        assert any("renewed credentials" in "".join(notes) for _ in replies)
        (renewal,) = (
            thread for thread in set(threading.enumerate()) - other_threads if thread.name == "souverix-renewal"
        )

    wait_until(lambda: not renewal.is_alive(), "the end of the renewal thread")


def test_blocking_watch_outlives_its_token(deployment: Deployment, tmp_path: Path) -> None:
    file, notes = tmp_path / "token", list[str]()
    file.touch(0o600)
    file.write_text(deployment.provider.token("watcher", lifetime=SHORT_LIFETIME))
    context = Context(
        server=deployment.user_address,
        server_name=deployment.server_name,
        ca=str(deployment.roots),
        token_file=str(file),
    )

    with Client(context, notes.append) as client:
        replies = client.watch(WatchPoliciesRequest(domain="global"), 2 * DEADLINE_S)
        next(replies)
        file.write_text(deployment.provider.token("watcher"))
        assert any("renewed credentials" in "".join(notes) for _ in replies)
