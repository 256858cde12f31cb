"""Generic gRPC clients discover and call a controller's services through reflection."""

import json
import subprocess
from collections.abc import Iterator
from pathlib import Path

import grpc
import pytest

from tests.process.ctl import Ctl
from tests.process.updated_nodes import TOP
from tools.lab.clients import error_reason
from tools.lab.federation import LocalFederation
from tools.lab.layout import DomainPlan
from tools.lab.waiting import DEADLINE_S

SERVICES = (
    "souverix.v1.NodeService",
    "souverix.v1.PolicyService",
    "souverix.v1.RolloutService",
    "souverix.v1.CommandService",
    "souverix.v1.ControllerService",
    "souverix.v1.GraphService",
    "souverix.v1.AuditService",
    "souverix.internal.v1.SyncService",
    "souverix.agent.v1.NodeLinkService",
    "grpc.health.v1.Health",
)


@pytest.fixture(scope="module")
def federation(tmp_path_factory: pytest.TempPathFactory) -> Iterator[LocalFederation]:
    plans = [TOP, DomainPlan("zone", "global", log="sqlite")]
    with LocalFederation(tmp_path_factory.mktemp("federation"), plans) as federation:
        federation.start_controller("global")
        federation.install("zone")
        ctl = Ctl.at(federation, "global")
        ctl("create", "node", "edge-1")
        ctl("create", "policy", "global/sip", "--config", "app:port=5060", "--yes")
        ctl("command", "ping", "edge-1")
        yield federation


def tls_options(federation: LocalFederation) -> list[str]:
    """The operator's credentials, in a form that both tools accept."""
    tls = federation.context("global").tls
    return [f"--cacert={tls}/roots.pem", f"--cert={tls}/identity.pem", f"--key={tls}/identity.pem"]


def run(*command: str | Path) -> str:
    return subprocess.check_output(command, text=True, timeout=DEADLINE_S)


def test_grpcurl_lists_and_describes_every_service(federation: LocalFederation, grpcurl_binary: Path) -> None:
    grpcurl = (str(grpcurl_binary), *tls_options(federation), federation.address("global"))

    assert set(SERVICES) <= set(run(*grpcurl, "list").split())
    for service in SERVICES:
        assert service in run(*grpcurl, "describe", service)
    assert "// Target nodes of a command" in run(*grpcurl, "describe", "souverix.v1.Targets")
    assert "field_behavior) = OUTPUT_ONLY" in run(*grpcurl, "describe", "souverix.v1.Node")


@pytest.mark.parametrize(
    ("symbol", "kind"),
    [
        ("souverix.v1.NodeService", "a service"),
        ("souverix.v1.NodeService.GetNode", "a method"),
        ("souverix.v1.NodeService.WatchNodes", "a method"),
        ("grpc.health.v1.Health.Check", "a method"),
        ("souverix.v1.Node", "a message"),
        ("souverix.v1.Node.name", "a field"),
        ("souverix.v1.NodeSpec.LabelsEntry", "the entry type for a map field"),
        ("souverix.v1.Action.action", "a one-of"),
        ("souverix.v1.RuntimeHealth", "an enum"),
        ("souverix.v1.RuntimeHealth.RUNTIME_HEALTH_OK", "an enum value"),
        ("google.api.field_behavior", "an extension"),
    ],
)
def test_grpcurl_describes_each_kind_of_symbol(
    federation: LocalFederation, grpcurl_binary: Path, symbol: str, kind: str
) -> None:
    target = (*tls_options(federation), federation.address("global"))

    assert run(grpcurl_binary, *target, "describe", symbol).startswith(f"{symbol} is {kind}:")


@pytest.mark.parametrize(
    ("method", "body", "response_field"),
    [
        ("souverix.v1.DomainService/ListDomains", {}, "domains"),
        ("souverix.v1.NodeService/ListNodes", {"includeSubtree": True}, "nodes"),
        ("souverix.v1.PolicyService/ListPolicies", {"includeSubtree": True}, "policies"),
        ("souverix.v1.CommandService/ListCommands", {}, "commands"),
        ("souverix.v1.ControllerService/GetStatus", {}, "controller"),
        ("souverix.v1.ControllerService/ListPeers", {}, "peers"),
        ("souverix.v1.AuditService/ListAuditEntries", {}, "entries"),
        ("souverix.v1.AuditService/VerifyAudit", {"allLanes": True}, "summary"),
        ("grpc.health.v1.Health/Check", {}, "status"),
        ("grpc.health.v1.Health/Check", {"service": "souverix.v1.NodeService"}, "status"),
    ],
)
def test_grpcurl_calls_every_service(
    federation: LocalFederation, grpcurl_binary: Path, method: str, body: object, response_field: str
) -> None:
    options = (*tls_options(federation), "-d", json.dumps(body))

    assert f'"{response_field}"' in run(grpcurl_binary, *options, federation.address("global"), method)


def test_buf_curl_lists_and_calls_services(federation: LocalFederation, buf_binary: Path) -> None:
    curl = (str(buf_binary), "curl", "--protocol=grpc", *tls_options(federation))
    url = f"https://{federation.address('global')}"

    assert set(SERVICES) <= set(run(*curl, "--list-services", url).split())
    status = run(*curl, "--data={}", f"{url}/souverix.v1.ControllerService/GetStatus")
    assert json.loads(status)["controller"] == "global-control"


def test_a_malformed_request_is_rejected_with_a_clean_status(federation: LocalFederation) -> None:
    with federation.channel("global") as channel:
        get_policy: grpc.UnaryUnaryMultiCallable[bytes, bytes] = channel.unary_unary(
            "/souverix.v1.PolicyService/GetPolicy"
        )
        with pytest.raises(grpc.RpcError) as rejection:
            get_policy(b"\xff" * 4, timeout=DEADLINE_S)

    assert rejection.value.code() is grpc.StatusCode.INVALID_ARGUMENT
    assert error_reason(rejection.value) == "MALFORMED"
