"""`config env` exports a context to other gRPC clients."""

import json
import shutil
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import grpc
import pytest

from souverix.cli.exit_codes import ExitCode
from souverix.trust.channels import ListenerTls
from souverix.trust.files import ReloadedCredentials
from souverix.trust.identity import Kind
from souverix.v1 import access_pb2, controller_pb2
from tests.support.builders.certificates import CertificateTree
from tests.unit.cli.conftest import Serve
from tests.unit.cli.scripted import ErrorReply, ScriptedController, ctl

SERVER_NAME = "region-a.global.fleet.example"
#: Nothing listens here, so a command that succeeds has not connected.
UNUSED_ADDRESS = "localhost:1"


@pytest.fixture
def tls(certificate_tree: CertificateTree, tmp_path: Path) -> Path:
    """Alice's TLS directory, with a name that a shell would interpret."""
    files = certificate_tree.leaf("region-a", Kind.USER, "alice")
    return Path(shutil.copytree(files.certificate.parent, tmp_path / "alice's $(keys);\t*"))


@pytest.fixture
async def tls_port(certificate_tree: CertificateTree) -> AsyncIterator[int]:
    """The port of a server that has the region's certificate."""

    async def who_am_i(_: bytes, __: Any) -> bytes:
        return b""

    server = grpc.aio.server()
    handlers: dict[str, Any] = {"WhoAmI": grpc.unary_unary_rpc_method_handler(who_am_i)}
    server.add_generic_rpc_handlers([grpc.method_handlers_generic_handler("souverix.v1.AccessService", handlers)])
    credentials = ListenerTls(ReloadedCredentials(certificate_tree.controller("region-a"))).credentials()
    port = server.add_secure_port("127.0.0.1:0", credentials)
    await server.start()
    yield port
    await server.stop(0)


async def read_variables(*options: str) -> tuple[dict[str, str], str]:
    """Returns the variables, and the command's warnings."""
    result = await ctl("config", "env", "-o", "json", *options)
    assert result.exit_code == ExitCode.OK, result.err
    return json.loads(result.out), result.err


async def test_values_are_absolute_and_quoted_for_a_shell(tls: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tls.parent)
    result = await ctl("config", "env", "--server", UNUSED_ADDRESS, "--server-name", SERVER_NAME, "--tls", tls.name)

    assert result.out.splitlines() == [
        f"export ADDR={UNUSED_ADDRESS}",
        f"""export CERTS='{tls.parent}/alice'"'"'s $(keys);\t*'""",
        f"export SERVER_NAME={SERVER_NAME}",
    ]
    assert result.err == ""


async def test_a_missing_server_name_comes_from_the_verified_certificate(
    certificate_tree: CertificateTree, tls: Path, tls_port: int
) -> None:
    variables, _ = await read_variables("--server", f"127.0.0.1:{tls_port}", "--tls", str(tls))

    assert variables["SERVER_NAME"] == certificate_tree.controller("region-a").read().controller_name()


async def test_a_server_option_without_the_context_fails_with_working_advice(
    tls: Path, tls_port: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("souverix.cli.connection.RETRY_FOR_S", 0)
    await ctl("config", "set-context", "hq", "--server", UNUSED_ADDRESS, "--tls", str(tls))
    server = ("--server", f"127.0.0.1:{tls_port}")

    result = await ctl("config", "env", *server)

    assert (result.exit_code, result.out) == (ExitCode.UNAVAILABLE, "")
    assert "set both --context and --server" in result.err
    variables, _ = await read_variables("--context", "hq", *server)
    assert variables["CERTS"] == str(tls)


async def test_a_host_name_that_the_certificate_lacks_fails_with_the_name_to_use(
    certificate_tree: CertificateTree, tls: Path, tls_port: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("souverix.cli.connection.RETRY_FOR_S", 0)
    name = certificate_tree.controller("region-a").read().controller_name()
    options = ("--server", f"127.0.0.1:{tls_port}", "--tls", str(tls))

    result = await ctl("auth", "whoami", *options, "--server-name", "hq.example")

    assert result.exit_code == ExitCode.UNAVAILABLE
    assert f"set --server-name to {name}\n" in result.err


async def test_an_unverified_server_cannot_supply_its_name(tls_port: int, tmp_path: Path) -> None:
    stranger = CertificateTree(tmp_path / "other").leaf("region-a", Kind.USER, "alice").certificate.parent

    result = await ctl("config", "env", "--server", f"127.0.0.1:{tls_port}", "--tls", str(stranger))

    assert (result.exit_code, result.out) == (ExitCode.UNAVAILABLE, "")
    assert "its server name is" not in result.err


async def test_a_controller_without_a_leader_still_has_an_address(
    serve: Serve, controller: ScriptedController, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("souverix.cli.connection.RETRY_FOR_S", 0)
    rejection = ErrorReply(grpc.StatusCode.UNAVAILABLE, "this replica is a standby", reason="NOT_LEADER")
    controller.on(controller_pb2.ListControllersRequest, rejection)
    controller.on(access_pb2.WhoAmIRequest, access_pb2.WhoAmIResponse())
    standby = await serve(controller)

    variables, warnings = await read_variables("--server", f"{UNUSED_ADDRESS},{standby}")

    assert variables["ADDR"] == standby
    assert "failed to find the leader" in warnings


async def test_a_plaintext_context_clears_the_tls_variables(serve: Serve, controller: ScriptedController) -> None:
    controller.on(access_pb2.WhoAmIRequest, access_pb2.WhoAmIResponse())
    address = await serve(controller)

    result = await ctl("config", "env", "--server", address)

    assert result.out == f"export ADDR={address}\nexport CERTS=''\nexport SERVER_NAME=''\n"
    assert "-plaintext" in result.err


@pytest.mark.parametrize(
    ("options", "hint"),
    [
        ("--token-file token", "-cacert roots.pem, and send the token in token in the authorization header"),
        ("--cert identity.pem --key identity.pem", "-cacert roots.pem -cert identity.pem -key identity.pem"),
    ],
)
async def test_a_context_without_a_tls_directory_gets_the_grpcurl_options(
    tls: Path, monkeypatch: pytest.MonkeyPatch, options: str, hint: str
) -> None:
    monkeypatch.chdir(tls)
    server = ("--server", UNUSED_ADDRESS, "--server-name", SERVER_NAME)

    variables, warnings = await read_variables(*server, "--ca", "roots.pem", *options.split())

    assert variables == {"ADDR": UNUSED_ADDRESS, "CERTS": "", "SERVER_NAME": SERVER_NAME}
    assert hint in warnings


async def test_an_unreadable_tls_directory_exports_nothing(tmp_path: Path) -> None:
    result = await ctl("config", "env", "--server", UNUSED_ADDRESS, "--server-name", "x", "--tls", str(tmp_path))

    assert (result.exit_code, result.out) == (ExitCode.USAGE, "")
