from pathlib import Path

import grpc
import pytest
from google.rpc import code_pb2

from controller.features.nodes.batches import MAX_ITEMS
from controller.replica.writes import ForwardedWriteResult, LocalWriteResult, WriteCall, WriteContext, item_request_id
from federation.events.aspects import DESIRED_STATE, EXISTENCE
from federation.events.identifiers import Key
from souverix.internal.v1 import records_pb2
from souverix.settings.config_files import FILES_KEY
from souverix.templates.rendering import RendererFailed, TemplateError
from souverix.v1 import authority_pb2, node_pb2
from tests.support.builders.components import app
from tests.unit.controller.harness import Controller
from tests.unit.controller.single_controllers import expect_rpc_error, serve_zone


def creations(count: int, **fields: object) -> list[node_pb2.CreateNodeRequest]:
    return [node_pb2.CreateNodeRequest(node_id=f"n{i}", **fields) for i in range(count)]


def declarations(count: int, version: str) -> list[node_pb2.UpdateNodeRequest]:
    desired = node_pb2.DesiredState(components=app(version))
    return [
        node_pb2.UpdateNodeRequest(node=node_pb2.Node(name=f"nodes/n{i}", desired_state=desired)) for i in range(count)
    ]


async def test_batch_is_one_commit_with_one_audit_event_that_counts_its_items(root: Controller) -> None:
    before = root.replica.state.next_offset

    reply = await root.stub.BatchCreateNodes(node_pb2.BatchCreateNodesRequest(items=creations(200)))

    assert [r.status.code for r in reply.results] == [0] * 200
    assert {r.receipt.commit_offset for r in reply.results} == {before}
    assert root.replica.state.next_offset == before + 1
    audit = root.replica.state.audits[-1].write.body()
    assert audit.action == "souverix.v1.NodeService/BatchCreateNodes"
    assert "200 items" in audit.resource
    node = (await root.stub.GetNode(node_pb2.GetNodeRequest(name="nodes/n199"))).node
    assert node.etag == reply.results[199].etag


async def test_items_succeed_and_fail_independently(root: Controller) -> None:
    await root.stub.BatchCreateNodes(node_pb2.BatchCreateNodesRequest(items=creations(3)))
    items = declarations(3, "v1")
    items[1].node.etag = "stale"
    unknown = node_pb2.Node(name="nodes/unknown", desired_state=items[0].node.desired_state)
    items.append(node_pb2.UpdateNodeRequest(node=unknown))
    items.append(node_pb2.UpdateNodeRequest(node=unknown))
    items[4].node.name = "wrong"

    reply = await root.stub.BatchUpdateNodes(node_pb2.BatchUpdateNodesRequest(items=items))

    assert [r.status.code for r in reply.results] == [
        code_pb2.OK,
        code_pb2.ABORTED,
        code_pb2.OK,
        code_pb2.NOT_FOUND,
        code_pb2.INVALID_ARGUMENT,
    ]
    assert reply.results[1].status.reason == "ETAG_MISMATCH"
    assert reply.results[4].status.metadata["field"] == "name"
    state = root.replica.state
    assert state.winner(Key("global", "nodes/n1", DESIRED_STATE)) is None
    winner = state.winner(Key("global", "nodes/n2", DESIRED_STATE))
    assert winner is not None
    assert winner.body().components["app"].target_version == "v1"


@pytest.mark.parametrize(
    ("templates", "codes", "compiled"),
    [
        (["good", "bad", "good", "bad"], ["OK", "INVALID_ARGUMENT"] * 2, ["good", "bad"]),
        (["bad", "bad"], ["INVALID_ARGUMENT"] * 2, ["bad"]),
        (["good", "crash", "other"], ["OK", "UNAVAILABLE", "UNAVAILABLE"], ["good", "crash"]),
    ],
)
async def test_templates_are_checked_per_item_and_compiled_once(
    root: Controller, monkeypatch: pytest.MonkeyPatch, templates: list[str], codes: list[str], compiled: list[str]
) -> None:
    seen_templates = []

    def check(files: dict[str, str]) -> None:
        seen_templates.append(files["app.conf"])
        if error_type := {"bad": TemplateError, "crash": RendererFailed}.get(files["app.conf"]):
            raise error_type("scripted")

    monkeypatch.setattr("controller.rpc.template_checks.check", check)
    items = creations(len(templates))
    for item, template in zip(items, templates, strict=True):
        item.desired_state.components["app"].configuration.update({FILES_KEY: {"app.conf": template}})

    reply = await root.stub.BatchCreateNodes(node_pb2.BatchCreateNodesRequest(items=items))

    assert [result.name for result in reply.results] == [f"nodes/{item.node_id}" for item in items]
    assert [code_pb2.Code.Name(result.status.code) for result in reply.results] == codes
    assert seen_templates == compiled


async def test_retried_batch_writes_nothing_and_returns_the_same_response(root: Controller) -> None:
    await root.stub.BatchCreateNodes(node_pb2.BatchCreateNodesRequest(items=creations(3)))
    items = declarations(3, "v1")
    first = await root.stub.BatchUpdateNodes(node_pb2.BatchUpdateNodesRequest(items=items[:2], request_id="b-1"))
    before = root.replica.state.next_offset

    again = await root.stub.BatchUpdateNodes(
        node_pb2.BatchUpdateNodesRequest(items=list(reversed(items)), request_id="b-1")
    )

    assert [r.receipt.repeated_request for r in again.results] == [False, True, True]
    assert again.results[2].receipt.commit_offset == first.results[0].receipt.commit_offset
    assert again.results[2].etag == first.results[0].etag
    assert root.replica.state.next_offset == before + 1


async def test_client_request_id_cannot_collide_with_a_batch_item_id(root: Controller) -> None:
    await root.stub.BatchCreateNodes(node_pb2.BatchCreateNodesRequest(items=creations(1)))
    batch = node_pb2.BatchUpdateNodesRequest(items=declarations(1, "v1"), request_id="b-1")
    await root.stub.BatchUpdateNodes(batch)

    (single,) = declarations(1, "v2")
    single.request_id = "b-1/n0"
    assert not (await root.stub.UpdateNode(single)).receipt.repeated_request
    single.request_id = item_request_id("b-1", "n0")
    error = await expect_rpc_error(root.stub.UpdateNode(single))
    assert error.code is grpc.StatusCode.INVALID_ARGUMENT


async def test_callers_see_their_original_batch_request_id(root: Controller) -> None:
    await root.stub.BatchCreateNodes(node_pb2.BatchCreateNodesRequest(items=creations(1)))
    batch = node_pb2.BatchUpdateNodesRequest(items=declarations(1, "v1"), request_id="b-1")
    await root.stub.BatchUpdateNodes(batch)

    history = node_pb2.ListEventsRequest(node="n0", aspects=["desired_state"])
    (event,) = (await root.stub.ListEvents(history)).events
    assert event.record.request_id == "b-1"

    other = node_pb2.BatchUpdateNodesRequest(items=declarations(1, "v2"), request_id="b-1")
    (rejection,) = (await root.stub.BatchUpdateNodes(other)).results
    assert rejection.status.metadata["request_id"] == "b-1"
    assert "request_id 'b-1' was already used" in rejection.status.message


async def test_retried_batch_generates_the_same_ids(root: Controller) -> None:
    request = node_pb2.BatchCreateNodesRequest(
        items=[node_pb2.CreateNodeRequest(), node_pb2.CreateNodeRequest()], request_id="b-2"
    )

    first = await root.stub.BatchCreateNodes(request)
    again = await root.stub.BatchCreateNodes(request)

    assert [r.name for r in first.results] == [r.name for r in again.results]
    assert len({r.name for r in first.results}) == 2
    assert all(r.receipt.repeated_request for r in again.results)


async def test_empty_oversized_or_duplicate_node_batch_is_rejected(root: Controller) -> None:
    for items in ([], creations(MAX_ITEMS + 1), [*creations(2), *creations(1)]):
        error = await expect_rpc_error(root.stub.BatchCreateNodes(node_pb2.BatchCreateNodesRequest(items=items)))
        assert error.code is grpc.StatusCode.INVALID_ARGUMENT
        assert error.info.metadata["field"].startswith("items")
    assert not list(root.replica.state.iter_subjects("global", "nodes"))


async def test_validate_only_checks_each_item_and_writes_nothing(root: Controller) -> None:
    await root.stub.BatchCreateNodes(node_pb2.BatchCreateNodesRequest(items=creations(1)))
    before = root.replica.state.next_offset

    reply = await root.stub.BatchCreateNodes(node_pb2.BatchCreateNodesRequest(items=creations(2), validate_only=True))

    assert [r.status.code for r in reply.results] == [code_pb2.ALREADY_EXISTS, code_pb2.OK]
    assert not reply.results[1].HasField("receipt")
    assert root.replica.state.next_offset == before


@pytest.mark.parametrize("field", [{"validate_only": True}, {"request_id": "r-1"}, {"durable_at": "global"}])
async def test_item_with_a_batch_level_field_is_rejected(root: Controller, field: dict[str, object]) -> None:
    items = [*creations(1, **field), node_pb2.CreateNodeRequest(node_id="other")]

    reply = await root.stub.BatchCreateNodes(node_pb2.BatchCreateNodesRequest(items=items))

    assert [r.status.code for r in reply.results] == [code_pb2.INVALID_ARGUMENT, code_pb2.OK]
    assert next(iter(field)) in reply.results[0].status.message
    error = await expect_rpc_error(root.stub.GetNode(node_pb2.GetNodeRequest(name="nodes/n0")))
    assert error.code is grpc.StatusCode.NOT_FOUND


async def test_large_items_are_split_into_submissions_that_fit_the_log(root: Controller) -> None:
    spec = node_pb2.NodeSpec(labels={f"l{i}": "x" * 500 for i in range(40)})

    reply = await root.stub.BatchCreateNodes(node_pb2.BatchCreateNodesRequest(items=creations(100, spec=spec)))

    assert [r.status.code for r in reply.results] == [0] * 100


async def test_items_for_another_master_are_forwarded_or_rejected_with_its_name(tmp_path: Path) -> None:
    autonomy = authority_pb2.Autonomy(can_operate_isolated=True)
    async with serve_zone(tmp_path, autonomy) as (zone, _):
        mine = node_pb2.CreateNodeRequest(node_id="n0")
        other = node_pb2.CreateNodeRequest(node_id="n1", domain="global")
        request = node_pb2.BatchCreateNodesRequest(items=[other, mine], request_id="b-1")

        cut_off = await zone.stub.BatchCreateNodes(request)
        zone.scripted.up.add("global-control")
        zone.scripted.answer = node_pb2.BatchCreateNodesResponse(
            results=[node_pb2.NodeWriteResult(status=node_pb2.ItemStatus(), name="nodes/n1", etag="e")]
        ).SerializeToString()
        linked = await zone.stub.BatchCreateNodes(request)

        assert [r.status.code for r in cut_off.results] == [code_pb2.PERMISSION_DENIED, code_pb2.OK]
        assert cut_off.results[0].status.metadata["master_of_record"] == "global-control"
        assert [r.status.code for r in linked.results] == [0, 0]
        assert linked.results[0].etag == "e"
        assert linked.results[1].receipt.repeated_request
        sent = node_pb2.BatchCreateNodesRequest.FromString(zone.scripted.asked[0][2])
        assert [item.node_id for item in sent.items] == ["n1"]


async def test_autonomy_is_checked_per_item(tmp_path: Path) -> None:
    autonomy = authority_pb2.Autonomy(can_operate_isolated=True, can_deploy_versions=True)
    async with serve_zone(tmp_path, autonomy, master="global-control") as (zone, _):
        await zone.stub.BatchCreateNodes(node_pb2.BatchCreateNodesRequest(items=creations(2)))
        items = declarations(2, "v1")
        items[1].node.desired_state.constraints.min_battery_pct = 30

        reply = await zone.stub.BatchUpdateNodes(node_pb2.BatchUpdateNodesRequest(items=items))

        assert [r.status.code for r in reply.results] == [code_pb2.OK, code_pb2.FAILED_PRECONDITION]
        assert reply.results[0].receipt.unconfirmed
        assert reply.results[1].status.metadata["permission"] == "can_modify_policies"


async def test_reexecuted_batch_reports_only_its_last_attempt(
    root: Controller, monkeypatch: pytest.MonkeyPatch
) -> None:
    await root.stub.BatchCreateNodes(node_pb2.BatchCreateNodesRequest(items=creations(1)))
    execute = root.replica.writer.execute

    async def execute_twice(call: WriteCall) -> LocalWriteResult | ForwardedWriteResult:
        def decide(context: WriteContext) -> None:
            mark = context.proposal.mark()
            gone = records_pb2.Existence(exists=False)
            context.write(call.domain, "nodes/n0", EXISTENCE, gone)
            call.decide(context)
            context.proposal.revert(mark)
            call.decide(context)

        return await execute(call._replace(decide=decide))

    monkeypatch.setattr(root.replica.writer, "execute", execute_twice)
    request = node_pb2.BatchUpdateNodesRequest(items=declarations(1, "v1"))
    reply = await root.stub.BatchUpdateNodes(request)

    assert reply.results[0].status.code == code_pb2.OK
    node = (await root.stub.GetNode(node_pb2.GetNodeRequest(name="nodes/n0"))).node
    assert node.desired_state.components["app"].target_version == "v1"
    assert node.etag == reply.results[0].etag
