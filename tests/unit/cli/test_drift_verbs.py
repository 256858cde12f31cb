"""Drift commands: domain and node output, watches and waivers."""

import json
import time

import grpc
import pytest
from google.protobuf.duration_pb2 import Duration
from google.protobuf.struct_pb2 import Value
from google.protobuf.timestamp_pb2 import Timestamp

from souverix.cli.exit_codes import ExitCode
from souverix.v1 import domain_pb2, drift_pb2, node_pb2, reads_pb2
from souverix.v1.receipt_pb2 import WriteReceipt
from tests.unit.cli.conftest import Serve
from tests.unit.cli.scripted import ErrorReply, ScriptedController, ctl

RECEIPT = WriteReceipt(domain="a1", controller="a1-control", durable_at=["a1"])
HEAT = domain_pb2.ListDomainsResponse(
    domains=[
        domain_pb2.Domain(
            id="region-a",
            summary=domain_pb2.DomainSummary(
                drift=drift_pb2.DriftSums(
                    node_count=7,
                    drifting_node_count=2,
                    unknown_node_count=1,
                    drifting_object_count=3,
                    severity=drift_pb2.DRIFT_SEVERITY_HIGH,
                    score=9,
                    highest_score=7,
                    stale_by=Duration(seconds=900),
                )
            ),
        ),
        domain_pb2.Domain(id="a1", parent="region-a"),
    ],
    read_model=reads_pb2.ReadModelFreshness(pending_node_count=2),
)


def twin(id: str, score: float) -> node_pb2.Node:
    found = drift_pb2.Drift(
        state=drift_pb2.DRIFT_STATE_DRIFTING, score=score, drifting_object_count=1,
        severity=drift_pb2.DRIFT_SEVERITY_MEDIUM,
    )  # fmt: skip
    return node_pb2.Node(name=f"nodes/{id}", id=id, domain="a1", etag="e1", drift=found)


def node_with_drift_details() -> node_pb2.Node:
    found = twin("n1", 4)
    found.drift.version_drifts.add(
        desired="1.4.7", actual="1.4.6", severity=drift_pb2.DRIFT_SEVERITY_MEDIUM,
        impact="missing_security_patch",
    )  # fmt: skip
    config = found.drift.config_drift
    config.objects = 3
    config.details.add(
        component="app", field="rate_limit.max_cps", desired=Value(number_value=2000), actual=Value(number_value=1500)
    )
    config.details.add(component="app", field="stir.mode", desired=Value(string_value="hard"))
    found.drift.policy_drift.CopyFrom(
        drift_pb2.PolicyDrift(
            policy="base", policy_version="v2.1", actual_version="v2.0",
            compliance_score=0.95, violations=1, stale_by=Duration(seconds=3600),
        )
    )  # fmt: skip
    found.drift.policy_drift.values.add(
        value="gateway.peers", limit="at least 2", actual="1", policy="domains/a1/policies/peering",
        severity=drift_pb2.DRIFT_SEVERITY_HIGH,
    )  # fmt: skip
    found.drift.unknown_fields.append("components.app.target_version")
    waiver = drift_pb2.DriftWaiver(
        field="components.app.configuration.log",
        reason="debugging",
        principal="user:alice",
        expire_time=Timestamp(seconds=1_800_000_000),
    )
    found.drift.waived.add(
        waiver=waiver,
        configuration=drift_pb2.ConfigDifference(component="app", field="log", actual=Value(bool_value=True)),
    )
    return found


async def test_domains_are_shown_with_their_drifting_nodes_worst_first(
    serve: Serve, controller: ScriptedController
) -> None:
    controller.on(domain_pb2.ListDomainsRequest, HEAT)
    controller.on(node_pb2.ListNodesRequest, node_pb2.ListNodesResponse(nodes=[twin("mild", 1), twin("grave", 9)]))
    address = await serve(controller)
    result = await ctl("get", "drift", "region-a", "--server", address)
    assert result.exit_code == ExitCode.OK, result.err
    assert "changes to 2 nodes are not included yet" in result.err
    lines = result.out.splitlines()
    assert lines[1].split()[:12] == [
        "region-a", "7", "2", "0", "1", "3", "0", "HIGH", "9", "7", "15m", "-",
    ]  # fmt: skip
    assert result.out.index("grave") < result.out.index("mild")
    request = controller.requests(domain_pb2.ListDomainsRequest)[0]
    assert (request.domain, request.include_subtree) == ("region-a", True)
    (nodes,) = controller.requests(node_pb2.ListNodesRequest)
    assert (nodes.domain, nodes.include_subtree) == ("region-a", True)
    assert nodes.filter == "drift.state != IN_SPEC"


async def test_all_domains_are_shown_by_default_and_structured_output_is_one_document(
    serve: Serve, controller: ScriptedController
) -> None:
    controller.on(domain_pb2.ListDomainsRequest, HEAT)
    controller.on(node_pb2.ListNodesRequest, node_pb2.ListNodesResponse(nodes=[twin("n1", 1)]))
    address = await serve(controller)
    result = await ctl("--server", address, "get", "drift", "-o", "json")
    printed = json.loads(result.out)
    assert [domain["id"] for domain in printed["domains"]] == ["region-a", "a1"]
    assert [node["id"] for node in printed["nodes"]] == ["n1"]
    assert controller.requests(domain_pb2.ListDomainsRequest)[0].domain == ""


async def test_violation_of_the_active_policy_is_not_shown_as_a_version_mismatch(
    serve: Serve, controller: ScriptedController
) -> None:
    found = node_with_drift_details()
    found.drift.policy_drift.actual_policy = "base"
    found.drift.policy_drift.actual_version = "v2.1"
    controller.on(node_pb2.GetNodeRequest, node_pb2.GetNodeResponse(node=found))
    result = await ctl("get", "drift", "nodes/n1", "--server", await serve(controller))
    assert result.exit_code == ExitCode.OK, result.err
    assert "policy_version" not in result.out
    assert "1 violation" in result.err


async def test_a_node_is_shown_field_by_field(serve: Serve, controller: ScriptedController) -> None:
    controller.on(domain_pb2.ListDomainsRequest, ErrorReply(grpc.StatusCode.NOT_FOUND))
    controller.on(node_pb2.GetNodeRequest, node_pb2.GetNodeResponse(node=node_with_drift_details()))
    address = await serve(controller)
    result = await ctl("get", "drift", "n1", "--server", address)
    assert result.exit_code == ExitCode.OK, result.err
    rows = {line.split()[0]: line.split()[1:] for line in result.out.splitlines() if line}
    assert rows["components.app.target_version"] != []
    assert rows["components.app.configuration.rate_limit.max_cps"][:2] == ["2000", "1500"]
    assert rows["components.app.configuration.stir.mode"][:2] == ["hard", "-"]
    assert rows["measured.gateway.peers"][:5] == ["at", "least", "2", "1", "HIGH"]
    assert "limit set by policy a1/peering" in result.out
    assert "declared 1h ago" in result.out
    assert "policy compliance: 95%, 1 violation" in result.err
    assert "waived until 2027-01-15T08:00:00Z by user:alice: debugging" in result.out
    assert "missing_security_patch" in result.out
    assert "UNKNOWN" in result.out
    assert "1 more difference" in result.err
    named = await ctl("get", "drift", "nodes/n1", "-o", "json", "--server", address)
    assert json.loads(named.out)["node"]["drift"]["score"] == 4
    assert len(controller.requests(domain_pb2.ListDomainsRequest)) == 1


async def test_explicit_domain_name_is_not_looked_up_as_a_node(serve: Serve, controller: ScriptedController) -> None:
    controller.on(domain_pb2.ListDomainsRequest, ErrorReply(grpc.StatusCode.NOT_FOUND))
    result = await ctl("get", "drift", "domains/gone", "--server", await serve(controller))
    assert result.exit_code == ExitCode.NOT_FOUND
    assert controller.requests(domain_pb2.ListDomainsRequest)[0].domain == "gone"


async def test_watch_shows_drift_appearing_and_clearing(serve: Serve, controller: ScriptedController) -> None:
    controller.on(domain_pb2.ListDomainsRequest, HEAT)
    healed = reads_pb2.REMOVAL_CAUSE_NO_LONGER_MATCHES
    controller.on(
        node_pb2.WatchNodesRequest,
        [
            node_pb2.WatchNodesResponse(changed=twin("n2", 3)),
            node_pb2.WatchNodesResponse(bookmark=True, resume_token="t"),
            node_pb2.WatchNodesResponse(deleted="nodes/n2", cause=healed),
            ErrorReply(grpc.StatusCode.PERMISSION_DENIED, "enough"),
        ],
    )
    result = await ctl("get", "drift", "region-a", "--no-subtree", "--watch", "--server", await serve(controller))
    assert "existing" in result.out
    assert result.out.splitlines()[1].split()[3:5] == ["DRIFTING", "3"]
    assert "no longer matches" in result.err
    (request,) = controller.requests(node_pb2.WatchNodesRequest)
    assert (request.domain, request.include_subtree) == ("region-a", False)


async def test_one_node_can_be_watched(serve: Serve, controller: ScriptedController) -> None:
    controller.on(node_pb2.GetNodeRequest, node_pb2.GetNodeResponse(node=twin("n1", 1)))
    step = node_pb2.WatchNodesResponse(changed=twin("n1", 5))
    controller.on(node_pb2.WatchNodesRequest, [step, ErrorReply(grpc.StatusCode.PERMISSION_DENIED)])
    result = await ctl("get", "drift", "nodes/n1", "--watch", "--server", await serve(controller))
    assert result.out.splitlines()[1].split()[3:5] == ["DRIFTING", "5"]
    assert controller.requests(node_pb2.WatchNodesRequest)[0].filter == "id = n1"


async def test_waiver_is_sent_with_its_expiry(serve: Serve, controller: ScriptedController) -> None:
    controller.on(node_pb2.WaiveDriftRequest, node_pb2.WaiveDriftResponse(node=twin("n1", 0), receipt=RECEIPT))
    address = await serve(controller)
    result = await ctl(
        "create", "waiver", "n1", "configuration.log", "--reason", "debugging", "--duration", "12h", "--any-value",
        "--etag", "e1", "--server", address,
    )  # fmt: skip
    assert result.exit_code == ExitCode.OK, result.err
    assert result.out.startswith("configuration.log on n1 waived until 20")
    (sent,) = controller.requests(node_pb2.WaiveDriftRequest)
    assert (sent.name, sent.field, sent.reason) == ("nodes/n1", "configuration.log", "debugging")
    assert (sent.any_value, sent.etag) == (True, "e1")
    assert sent.request_id
    assert abs(sent.expire_time.seconds - time.time() - 12 * 3600) < 60


@pytest.mark.parametrize("given", [("--for", "0s"), ("--for", "soon"), ()])
async def test_waiver_without_a_valid_expiry_is_not_sent(given: tuple[str, ...]) -> None:
    result = await ctl(
        "create", "waiver", "n1", "components.app.target_version", "--reason", "r", *given, "--server", "127.0.0.1:1"
    )
    assert result.exit_code == ExitCode.USAGE


async def test_a_waiver_is_revoked(serve: Serve, controller: ScriptedController) -> None:
    controller.on(
        node_pb2.RevokeDriftWaiverRequest, node_pb2.RevokeDriftWaiverResponse(node=twin("n1", 2), receipt=RECEIPT)
    )
    address = await serve(controller)
    result = await ctl("delete", "waiver", "n1", "components.app.target_version", "--server", address)
    assert result.out.startswith("waiver for components.app.target_version on n1 revoked")
    (sent,) = controller.requests(node_pb2.RevokeDriftWaiverRequest)
    assert (sent.name, sent.field) == ("nodes/n1", "components.app.target_version")


async def test_nodes_are_listed_with_their_score_and_filtered_by_it(
    serve: Serve, controller: ScriptedController
) -> None:
    unknown = node_pb2.Node(id="n2", drift=drift_pb2.Drift(state=drift_pb2.DRIFT_STATE_UNKNOWN))
    controller.on(node_pb2.ListNodesRequest, node_pb2.ListNodesResponse(nodes=[twin("n1", 2.5), unknown]))
    address = await serve(controller)
    result = await ctl("get", "nodes", "--filter", "score >= 1.5", "--server", address)
    assert "DRIFTING (2.5)" in result.out
    assert "UNKNOWN" in result.out
    (sent,) = controller.requests(node_pb2.ListNodesRequest)
    assert sent.filter == "score >= 1.5"
