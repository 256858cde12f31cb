"""Controller connections: addresses, failover, idempotent retries and exit codes."""

import contextlib
from collections.abc import AsyncIterator
from pathlib import Path

import grpc
import pytest

from souverix.cli.exit_codes import ExitCode
from souverix.trust.channels import ListenerTls
from souverix.trust.files import ReloadedCredentials
from souverix.trust.identity import Kind
from souverix.v1 import controller_pb2, domain_pb2, node_pb2, policy_pb2
from souverix.v1.receipt_pb2 import WriteReceipt
from tests.support.builders.certificates import CertificateTree
from tests.unit.cli.conftest import Serve
from tests.unit.cli.scripted import ErrorReply, NoReply, ScriptedController, ctl

UNAVAILABLE = ErrorReply(grpc.StatusCode.UNAVAILABLE, "link is down")
CREATED = policy_pb2.CreatePolicyResponse(
    policy=policy_pb2.Policy(id="p1", domain="a1", etag="e1"),
    receipt=WriteReceipt(domain="a1", controller="a1-control", durable_at=["a1", "region-a"]),
)
CREATE = ("create", "policy", "a1/p1", "--version", "app=2.1.0")


UNUSED_ADDRESS = "127.0.0.1:1"


async def test_next_address_is_tried_when_the_connection_is_refused(
    serve: Serve, controller: ScriptedController
) -> None:
    controller.on(policy_pb2.CreatePolicyRequest, CREATED)
    address = await serve(controller)
    result = await ctl("--server", f"{UNUSED_ADDRESS},{address}", *CREATE)
    assert result.exit_code == ExitCode.OK
    assert len(controller.calls) == 1


async def test_next_address_is_tried_when_the_replica_is_not_the_leader(serve: Serve) -> None:
    standby, leader = ScriptedController(), ScriptedController()
    standby.on(
        policy_pb2.CreatePolicyRequest, ErrorReply(grpc.StatusCode.FAILED_PRECONDITION, "standby", reason="NOT_LEADER")
    )
    leader.on(policy_pb2.CreatePolicyRequest, CREATED)
    servers = f"{await serve(standby)},{await serve(leader)}"
    result = await ctl("--server", servers, *CREATE)
    assert result.exit_code == ExitCode.OK
    assert "NOT_LEADER" in result.err
    first, second = standby.calls[0].request, leader.calls[0].request
    assert first == second


async def test_a_write_outlasts_the_retry_period_while_a_standby_waits_for_the_lease(
    serve: Serve, controller: ScriptedController, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("souverix.cli.connection.RETRY_FOR_S", 0.001)
    hint = {"leader_address": UNUSED_ADDRESS}
    standby = ErrorReply(grpc.StatusCode.UNAVAILABLE, "a standby", reason="NOT_LEADER", metadata=hint)
    controller.on(policy_pb2.CreatePolicyRequest, standby, standby, CREATED)
    result = await ctl("--server", f"{UNUSED_ADDRESS},{await serve(controller)}", *CREATE)
    assert result.exit_code == ExitCode.OK
    assert result.err.count("for a leader") == 1


async def test_a_series_of_writes_waits_for_a_leader_only_once(
    serve: Serve, controller: ScriptedController, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("souverix.cli.connection.RETRY_FOR_S", 0.001)
    monkeypatch.setattr("souverix.cli.connection.LEADER_WAIT_S", 0.002)
    controller.on(domain_pb2.GetDomainRequest, ErrorReply(grpc.StatusCode.NOT_FOUND))
    controller.on(domain_pb2.CreateDomainRequest, ErrorReply(grpc.StatusCode.UNAVAILABLE, reason="NOT_LEADER"))
    (file := tmp_path / "fleet.yaml").write_text("domain: {name: a}\n---\ndomain: {name: b}")
    result = await ctl("apply", "--yes", "-f", str(file), "--server", await serve(controller))
    assert "2 of 2 changes could not be applied" in result.err
    assert result.err.count("for a leader") == 1


async def test_retries_of_an_unknown_outcome_share_one_request_id(serve: Serve, controller: ScriptedController) -> None:
    controller.on(policy_pb2.CreatePolicyRequest, UNAVAILABLE, UNAVAILABLE, CREATED)
    result = await ctl("--server", await serve(controller), *CREATE)
    assert result.exit_code == ExitCode.OK
    ids = [request.request_id for request in controller.requests(policy_pb2.CreatePolicyRequest)]
    assert len(ids) == 3
    assert len(set(ids)) == 1
    assert ids[0]


async def test_two_invocations_have_two_request_ids(serve: Serve, controller: ScriptedController) -> None:
    controller.on(policy_pb2.CreatePolicyRequest, CREATED)
    address = await serve(controller)
    await ctl("--server", address, *CREATE)
    await ctl("--server", address, *CREATE)
    first, second = controller.requests(policy_pb2.CreatePolicyRequest)
    assert first.request_id != second.request_id


async def test_timed_out_write_is_retried_once_with_the_same_request_id(
    serve: Serve, controller: ScriptedController
) -> None:
    controller.on(policy_pb2.CreatePolicyRequest, NoReply())
    result = await ctl("--server", await serve(controller), "--timeout", "200ms", *CREATE)
    assert result.exit_code == ExitCode.TIMEOUT
    first, second = controller.requests(policy_pb2.CreatePolicyRequest)
    assert first.request_id == second.request_id
    assert f"--request-id {first.request_id}" in result.err


async def test_timed_out_read_is_not_retried(serve: Serve, controller: ScriptedController) -> None:
    controller.on(policy_pb2.GetPolicyRequest, NoReply())
    address = await serve(controller)
    result = await ctl("get", "policy", "a1/p1", "--server", address, "--timeout", "200ms")
    assert result.exit_code == ExitCode.TIMEOUT
    assert len(controller.calls) == 1


async def test_retries_are_bounded(serve: Serve, controller: ScriptedController) -> None:
    controller.on(policy_pb2.CreatePolicyRequest, UNAVAILABLE)
    result = await ctl("--server", await serve(controller), *CREATE, "--request-id", "mine")
    assert result.exit_code == ExitCode.UNAVAILABLE
    assert 1 < len(controller.calls) < 10
    assert {request.request_id for request in controller.requests(policy_pb2.CreatePolicyRequest)} == {"mine"}
    assert "link is down" in result.err
    assert "--request-id mine" in result.err


@pytest.fixture
def one_round(monkeypatch: pytest.MonkeyPatch) -> None:
    """Limits the client to one attempt per address."""
    monkeypatch.setattr("souverix.cli.connection.RETRY_FOR_S", 0.0)


@pytest.mark.usefixtures("one_round")
@pytest.mark.parametrize(
    ("reason", "known"), [("LINK_DOWN", True), ("LOG_UNAVAILABLE", True), ("OUTCOME_UNKNOWN", False)]
)
async def test_only_uncertain_outcomes_are_reported_as_unknown(
    serve: Serve, controller: ScriptedController, reason: str, known: bool
) -> None:
    fail = ErrorReply(grpc.StatusCode.UNAVAILABLE, "as scripted", reason=reason)
    controller.on(policy_pb2.CreatePolicyRequest, fail)
    result = await ctl("--server", await serve(controller), *CREATE)
    assert f"reason: {reason}" in result.err
    assert ("may or may not have been applied" in result.err) is not known


@pytest.mark.usefixtures("one_round")
@pytest.mark.parametrize(
    ("code", "reason", "advice"),
    [
        (grpc.StatusCode.UNAVAILABLE, "NOT_CURRENT", "remove --current"),
        (grpc.StatusCode.UNAVAILABLE, "LINK_DOWN", "when the link is back up"),
        (grpc.StatusCode.UNAVAILABLE, "LOG_UNAVAILABLE", "retry later"),
        (grpc.StatusCode.PERMISSION_DENIED, "DOMAIN_OUT_OF_SCOPE", "that domain's controller"),
    ],
)
async def test_server_error_does_not_suggest_checking_connectivity(
    serve: Serve, controller: ScriptedController, code: grpc.StatusCode, reason: str, advice: str
) -> None:
    controller.on(controller_pb2.ListPeersRequest, ErrorReply(code, "as scripted", reason=reason))
    result = await ctl("get", "peers", "--server", await serve(controller))
    assert advice in " ".join(result.err.split())
    assert "check that a controller is listening" not in result.err
    assert "whoami" not in result.err


@pytest.mark.usefixtures("one_round")
async def test_an_outcome_stays_unknown_when_the_next_address_has_no_leader(
    serve: Serve, controller: ScriptedController
) -> None:
    lost = ErrorReply(grpc.StatusCode.UNAVAILABLE, "no answer came", reason="OUTCOME_UNKNOWN")
    controller.on(policy_pb2.CreatePolicyRequest, lost)
    standby = ScriptedController()
    standby.on(
        policy_pb2.CreatePolicyRequest, ErrorReply(grpc.StatusCode.UNAVAILABLE, "a standby", reason="NOT_LEADER")
    )
    result = await ctl("--server", f"{await serve(controller)},{await serve(standby)}", *CREATE)
    assert "error: UNAVAILABLE: no answer came" in result.err
    assert "may or may not have been applied" in result.err


async def test_a_rejected_retry_does_not_hide_an_unknown_outcome(serve: Serve, controller: ScriptedController) -> None:
    lost = ErrorReply(grpc.StatusCode.UNAVAILABLE, reason="OUTCOME_UNKNOWN")
    controller.on(policy_pb2.CreatePolicyRequest, lost, ErrorReply(grpc.StatusCode.FAILED_PRECONDITION))
    result = await ctl("--server", await serve(controller), *CREATE, "--request-id", "mine")
    assert result.exit_code == ExitCode.UNAVAILABLE
    assert "may or may not have been applied" in result.err
    assert "--request-id mine" in result.err


async def test_stale_replica_warns_once_and_current_reads_can_be_required(
    serve: Serve, controller: ScriptedController
) -> None:
    controller.on(controller_pb2.ListPeersRequest, controller_pb2.ListPeersResponse())
    controller.initial_metadata = (("souverix-as-of", "2026-03-01T10:00:00.000Z"),)
    result = await ctl("get", "peers", "--server", await serve(controller))
    assert result.exit_code == ExitCode.OK
    cause = "a link is down or has just reconnected"
    assert f"may be stale (as of 2026-03-01T10:00:00.000Z): {cause}\n" in result.err
    await ctl("get", "peers", "--current", "--server", controller.address)
    demands = [call.metadata.get("souverix-read") for call in controller.calls]
    assert demands == [None, "current"]


async def test_intentionally_closed_link_is_not_reported_as_down(serve: Serve, controller: ScriptedController) -> None:
    controller.on(controller_pb2.ListPeersRequest, controller_pb2.ListPeersResponse())
    as_of = ("souverix-as-of", "2026-03-01T10:00:00.000Z")
    controller.initial_metadata = (as_of, ("souverix-as-of-cause", "schedule"))
    result = await ctl("get", "peers", "--server", await serve(controller))
    assert " ago (waiting for the next sync)\n" in result.err
    assert "may be stale" not in result.err


async def test_rejection_is_not_retried(serve: Serve, controller: ScriptedController) -> None:
    controller.on(policy_pb2.CreatePolicyRequest, ErrorReply(grpc.StatusCode.ALREADY_EXISTS, "p1 is taken"))
    other = ScriptedController()
    other.on(policy_pb2.CreatePolicyRequest, CREATED)
    result = await ctl("--server", f"{await serve(controller)},{await serve(other)}", *CREATE)
    assert result.exit_code == ExitCode.CONFLICT
    assert other.calls == []


@pytest.mark.parametrize(
    ("code", "exit_code"),
    [
        (grpc.StatusCode.INVALID_ARGUMENT, 2),
        (grpc.StatusCode.NOT_FOUND, 3),
        (grpc.StatusCode.ALREADY_EXISTS, 4),
        (grpc.StatusCode.ABORTED, 4),
        (grpc.StatusCode.FAILED_PRECONDITION, 4),
        (grpc.StatusCode.PERMISSION_DENIED, 5),
        (grpc.StatusCode.UNAUTHENTICATED, 5),
        (grpc.StatusCode.RESOURCE_EXHAUSTED, 6),
        (grpc.StatusCode.DEADLINE_EXCEEDED, 7),
        (grpc.StatusCode.INTERNAL, 1),
        (grpc.StatusCode.UNIMPLEMENTED, 1),
    ],
)
async def test_each_status_has_its_exit_code_and_a_next_step(
    serve: Serve, controller: ScriptedController, code: grpc.StatusCode, exit_code: int
) -> None:
    controller.on(controller_pb2.ListPeersRequest, ErrorReply(code, "as scripted"))
    result = await ctl("get", "peers", "--server", await serve(controller))
    assert result.exit_code == exit_code
    assert result.out == ""
    assert f"error: {code.name}: as scripted" in result.err
    # These codes have no default hint, because the remedy depends on the server's message.
    codes_without_hint = (grpc.StatusCode.INVALID_ARGUMENT, grpc.StatusCode.FAILED_PRECONDITION)
    assert ("next step: " in result.err) == (code not in codes_without_hint)
    assert "Traceback" not in result.err


async def test_error_shows_reason_metadata_violations_and_server_hint(
    serve: Serve, controller: ScriptedController
) -> None:
    controller.on(
        controller_pb2.ListPeersRequest,
        ErrorReply(
            grpc.StatusCode.FAILED_PRECONDITION,
            "region-a decides",
            reason="NOT_MASTER_OF_RECORD",
            metadata={"master_of_record": "region-a-control", "next_step": "ask region-a-control"},
            violations={"spec.version": "too long"},
            retry_after_s=7,
        ),
    )
    result = await ctl("get", "peers", "--server", await serve(controller))
    for part in (
        "reason: NOT_MASTER_OF_RECORD",
        "master_of_record: region-a-control",
        "spec.version: too long",
        "retry after: 7s",
        "next step: ask region-a-control",
    ):
        assert part in result.err


async def test_rejected_field_is_reported_once_by_its_option_name(serve: Serve, controller: ScriptedController) -> None:
    message = "durable_at 'mars' is not on the path"
    controller.on(
        node_pb2.MoveNodeRequest,
        ErrorReply(
            grpc.StatusCode.INVALID_ARGUMENT,
            message,
            reason="INVALID_WRITE",
            metadata={"field": "durable_at"},
            violations={"durable_at": message},
        ),
    )
    command = ("set", "placement", "n1", "--domain", "a1", "--reason", "x", "--wait-durable", "mars")
    result = await ctl(*command, "--server", await serve(controller))
    assert result.err.count("not on the path") == 1
    assert "next step: correct the value of --wait-durable" in result.err


async def test_principal_is_sent_with_every_request(
    serve: Serve, controller: ScriptedController, monkeypatch: pytest.MonkeyPatch
) -> None:
    controller.on(controller_pb2.ListPeersRequest, controller_pb2.ListPeersResponse())
    address = await serve(controller)
    monkeypatch.setenv("SOUVERIX_PRINCIPAL", "user:env")
    monkeypatch.setenv("SOUVERIX_SERVER", address)
    await ctl("get", "peers")
    await ctl("get", "peers", "--principal", "user:flag")
    await ctl("--principal", "user:first", "get", "peers")
    monkeypatch.delenv("SOUVERIX_PRINCIPAL")
    await ctl("get", "peers")
    principals = [call.metadata["souverix-principal"] for call in controller.calls]
    assert principals[:3] == ["user:env", "user:flag", "user:first"]
    assert principals[3].startswith("user:")


async def test_named_context_overrides_the_environment_but_not_options(
    serve: Serve, controller: ScriptedController, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    controller.on(controller_pb2.ListPeersRequest, controller_pb2.ListPeersResponse())
    file = tmp_path / "contexts.toml"
    lab = f'server = "{await serve(controller)}"\nprincipal = "user:lab"\n'
    file.write_text(f'default = "lab"\n[contexts.lab]\n{lab}')
    monkeypatch.setenv("SOUVERIX_CONTEXTS", str(file))
    assert (await ctl("get", "peers")).exit_code == ExitCode.OK
    monkeypatch.setenv("SOUVERIX_SERVER", UNUSED_ADDRESS)
    monkeypatch.setenv("SOUVERIX_PRINCIPAL", "user:env")
    assert (await ctl("get", "peers")).exit_code == ExitCode.UNAVAILABLE
    assert (await ctl("get", "peers", "--context", "lab")).exit_code == ExitCode.OK
    await ctl("--context", "lab", "get", "peers", "--principal", "user:flag")
    principals = [call.metadata["souverix-principal"] for call in controller.calls]
    assert principals == ["user:lab", "user:lab", "user:flag"]


@pytest.mark.parametrize("principal", ["user:ä", "user:a b", "alice", "user:", "user:" + "x" * 129])
async def test_invalid_principal_is_rejected(principal: str) -> None:
    result = await ctl("get", "peers", "--server", UNUSED_ADDRESS, "--principal", principal)
    assert result.exit_code == ExitCode.USAGE


async def test_missing_user_name_asks_for_an_explicit_principal(monkeypatch: pytest.MonkeyPatch) -> None:
    def unknown() -> str:
        raise OSError("no entry for uid")

    monkeypatch.setattr("getpass.getuser", unknown)
    result = await ctl("get", "peers", "--server", UNUSED_ADDRESS)
    assert result.exit_code == ExitCode.USAGE
    assert "--principal" in result.err


async def test_missing_server_explains_how_to_configure_one() -> None:
    result = await ctl("get", "peers")
    assert result.exit_code == ExitCode.USAGE
    assert "SOUVERIX_SERVER" in result.err


@contextlib.asynccontextmanager
async def run_empty_server(credentials: grpc.ServerCredentials | None) -> AsyncIterator[str]:
    """A server without services, with TLS or in plaintext."""
    server = grpc.aio.server()
    nowhere = "127.0.0.1:0"
    port = (
        server.add_secure_port(nowhere, credentials) if credentials is not None else server.add_insecure_port(nowhere)
    )
    await server.start()
    yield f"127.0.0.1:{port}"
    await server.stop(0)


async def test_missing_client_certificate_is_reported(certificate_tree: CertificateTree, tmp_path: Path) -> None:
    credentials = ReloadedCredentials(certificate_tree.controller("region-a"))
    async with run_empty_server(ListenerTls(credentials).credentials()) as address:
        forgotten = await ctl(*CREATE, "--server", address)
        stranger = CertificateTree(tmp_path).leaf("region-a", Kind.USER, "alice")
        disbelieved = await ctl(*CREATE, "--server", address, "--tls", str(stranger.certificate.parent))
    assert forgotten.exit_code == ExitCode.UNAVAILABLE
    assert "requires TLS; authenticate with --tls" in forgotten.err
    assert "may or may not have been applied" not in forgotten.err
    assert "souverixctl doctor" in disbelieved.err
    assert "may or may not have been applied" not in disbelieved.err


async def test_tls_connection_to_a_plaintext_server_is_diagnosed(certificate_tree: CertificateTree) -> None:
    files = certificate_tree.leaf("region-a", Kind.USER, "alice")
    async with run_empty_server(None) as address:
        result = await ctl(*CREATE, "--server", address, "--tls", str(files.certificate.parent))
    assert result.exit_code == ExitCode.UNAVAILABLE
    assert "does not use TLS: remove --tls" in result.err


async def test_refused_connection_is_reported() -> None:
    result = await ctl(*CREATE, "--server", UNUSED_ADDRESS)
    assert "check that a controller is listening on this address" in result.err
