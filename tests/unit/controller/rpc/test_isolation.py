"""Tests that errors, tokens, watches and the graph leak nothing about domains in which the caller has no role."""

from collections.abc import AsyncIterator, Iterator
from pathlib import Path
from typing import Any

import grpc
import pytest
from google.protobuf import descriptor_pool, message_factory
from google.protobuf.descriptor import MethodDescriptor
from google.protobuf.json_format import ParseError

from controller.auth.methods import METHODS
from controller.auth.roles import Role
from controller.features.attention.feed import AttentionFeed
from controller.fleet.state_view import timestamp
from controller.rpc.paging import encode_token, query_digest
from controller.scheduling.steady_clock import wall_clock_ms
from federation.events.aspects import ACTUAL_STATE, DESIRED_STATE
from federation.events.identifiers import Key
from souverix.protojson import parse_message
from souverix.v1 import (
    artifact_pb2,
    attention_pb2,
    audit_pb2,
    command_pb2,
    conflict_pb2,
    domain_pb2,
    graph_pb2,
    node_pb2,
    policy_pb2,
)
from tests.support.builders.components import app
from tests.unit.controller.features.conflicts.conflicting_pair import run_conflicting_pair
from tests.unit.controller.harness import Controller, as_caller
from tests.unit.controller.linked_federation import run_controller_tree
from tests.unit.controller.rpc.neighbours import (
    ADMIN,
    ALICE,
    OURS,
    THEIRS,
    bind_alice,
    create_node,
    serve_sibling_domains,
    start_with_rbac,
    write_record,
)
from tests.unit.controller.single_controllers import expect_rpc_error
from tests.unit.controller.unlinked_federation import run_unlinked_federation
from tools.lab.waiting import until

pytestmark = pytest.mark.federation


@pytest.fixture
async def root(tmp_path: Path) -> AsyncIterator[Controller]:
    async with serve_sibling_domains(tmp_path) as controller:
        yield controller


async def set_health(root: Controller, health: node_pb2.RuntimeHealth) -> None:
    report = node_pb2.ActualState(runtime={"health": health})
    await write_record(root, Key(THEIRS, "nodes/foreign", ACTUAL_STATE), report)


async def foreign_item(root: Controller) -> str:
    """Returns the name of an attention item of the foreign node."""
    await set_health(root, node_pb2.RUNTIME_HEALTH_FAILED)
    queue = root.host.get(AttentionFeed).queue
    item = await until(
        lambda: next((other_item for other_item in queue.items() if other_item.subject == "nodes/foreign"), None),
        "the item",
    )
    assert item is not None
    return f"attention/{item.id}"


async def until_bookmark(call: Any) -> list[Any]:
    steps = [await call.read()]
    while not steps[-1].bookmark:
        steps.append(await call.read())
    return steps


def requests_about(method: MethodDescriptor, name: str) -> Iterator[Any]:
    """Yields requests that name a resource, one for each field of the method that can."""
    plain = name.rpartition("/")[2]
    media = {"type": "EDGE_TYPE_MEDIA", "from_node": "own"}
    filled = {"reason": "a test", "state": "ATTENTION_STATE_ACKNOWLEDGED", "page_size": 1}
    fields = method.input_type.fields_by_name
    for given in (
        {"name": name},
        {"name": name, "domain": OURS},
        {"name": "nodes/own", "domain": plain},
        {"name": f"domains/{OURS}/artifacts/a", "for_domain": plain},
        {"name": f"unapplied/{plain}/c/1/state/1/00"},
        {"name": f"events/{plain}/global-control/1/control/1"},
        {"node": plain},
        {"node": plain, "domain": OURS},
        {"node": {"name": name, "spec": {"display_name": "x"}}},
        {"items": [{"node": {"name": name, "spec": {"display_name": "x"}}}]},
        {"domain": plain},
        {"domain": {"name": name}},
        {"spec": {"parent": plain}},
        {"controller": plain},
        {"domain": "below", "to_controller": plain},
        {"domain": {"name": "domains/below", "spec": {"parent": plain}}},
        {"domain": OURS, "spec": {"node": plain}},
        {"targets": {"nodes": [plain]}},
        {"targets": {"domain": plain}},
        {"domain": OURS, "spec": {**media, "to_node": plain}},
        {"domain": OURS, "spec": {**media, "to_domain": plain}},
    ):
        request = message_factory.GetMessageClass(method.input_type)()
        try:
            parse_message(given, request)
        except ParseError:  # The method has no such fields.
            continue
        for field, value in filled.items():
            if field in fields and (field != "state" or method.name == "MarkAttentionItem"):
                parse_message({field: value}, request)
        yield request


async def visible_error(root: Controller, method: MethodDescriptor, request: Any) -> str:
    """Returns everything that a call's error reveals to Alice, or "allowed"."""
    call = getattr(root.stub, method.name)(request, **ALICE)
    try:
        await (call.read() if method.server_streaming else call)
    except grpc.aio.AioRpcError as error:

        async def again(raised: Exception = error) -> None:
            raise raised

        rpc_error = await expect_rpc_error(again())
        return f"{rpc_error.code} {rpc_error.info.reason} {sorted(rpc_error.info.metadata.items())} {rpc_error.message}"
    call.cancel()
    return "allowed"


async def test_forbidden_and_nonexistent_resources_return_the_same_error(root: Controller) -> None:
    command = command_pb2.IssueCommandRequest(targets={"nodes": ["foreign"]}, action={"restart": {}})
    below = domain_pb2.CreateDomainRequest(domain_id="below", spec={"parent": OURS})
    await root.stub.CreateDomain(below, **ALICE)
    spec = {"kind": "ARTIFACT_KIND_FILES", "component": "c", "version": "1", "digest": f"sha256:{0:064}"}
    artifact = artifact_pb2.CreateArtifactRequest(domain=OURS, artifact_id="a", spec=spec)
    await root.stub.CreateArtifact(artifact, **ALICE)
    pairs = {
        "nodes/foreign": "nodes/missing",
        f"domains/{THEIRS}": "domains/missing",
        f"controllers/{THEIRS}-control": "controllers/missing-control",
        await foreign_item(root): "attention/missing",
        (await root.stub.IssueCommand(command, **ADMIN)).command.name: "commands/missing",
    }
    compared, differing = set(), []
    for name, rule in METHODS.items():
        method = descriptor_pool.Default().FindMethodByName(name[1:].replace("/", "."))
        if rule.role is Role.ANYBODY or method.client_streaming:
            continue
        for foreign, missing in pairs.items():
            both = (requests_about(method, foreign), requests_about(method, missing))
            for one, other in zip(*both, strict=True):
                message = await visible_error(root, method, one)
                message = message.replace(foreign.partition("/")[2], missing.partition("/")[2])
                compared.add(method.name)
                if message != await visible_error(root, method, other):
                    differing.append(f"{method.name} {foreign}: {message}")
    assert not differing, "\n".join(differing)
    assert len(compared) > 90


async def test_rejection_is_audited_in_the_domain_that_it_hides(root: Controller) -> None:
    error = await expect_rpc_error(root.stub.GetNode(node_pb2.GetNodeRequest(name="nodes/foreign"), **ALICE))
    assert THEIRS not in f"{error.info} {error.message}"
    request = audit_pb2.ListAuditEntriesRequest(domain=THEIRS, principal="user:alice")
    (entry,) = (await root.stub.ListAuditEntries(request, **ADMIN)).entries
    assert entry.record.resource == "nodes/foreign"


@pytest.mark.parametrize("domain", [THEIRS, OURS])
async def test_page_token_cannot_expose_events_of_another_node(root: Controller, domain: str) -> None:
    other = Key(domain, "nodes/other", DESIRED_STATE)
    await write_record(root, other, node_pb2.DesiredState(components=app("secret")))
    request = node_pb2.ListEventsRequest(node="own", domain=OURS, aspects=[DESIRED_STATE])
    request.page_token = encode_token(query_digest(request), f"{wall_clock_ms()} {other.subject} 0 0 0")
    assert not (await root.stub.ListEvents(request, **ALICE)).events


async def test_events_are_limited_to_the_nodes_time_in_the_callers_domains(root: Controller) -> None:
    key = Key(THEIRS, "nodes/foreign", ACTUAL_STATE)
    updated = {"name": "secret", "updates": [{"state": "UPDATE_STATE_SUCCEEDED"}]}
    await write_record(root, key, node_pb2.ActualState(components=[updated]))
    everything, named = node_pb2.ListEventsRequest(), node_pb2.ListEventsRequest(node="foreign")
    assert {event.node for event in (await root.stub.ListEvents(everything, **ALICE)).events} == {"own"}
    assert (await expect_rpc_error(root.stub.ListEvents(named, **ALICE))).code is grpc.StatusCode.NOT_FOUND

    await root.stub.MoveNode(node_pb2.MoveNodeRequest(name=key.subject, domain=OURS), **ADMIN)
    events = (await root.stub.ListEvents(named, **ADMIN)).events
    assert [event.state for event in events if event.component] == ["SUCCEEDED", "STARTED"]
    shown = str(await root.stub.ListEvents(everything, **ALICE))
    assert "secret" not in shown
    assert THEIRS not in shown


async def test_history_of_a_moved_node_stays_with_its_former_domain(root: Controller) -> None:
    key = Key(THEIRS, "nodes/foreign", DESIRED_STATE)
    await write_record(root, key, node_pb2.DesiredState(components=app("secret")))
    then_ms = wall_clock_ms()
    await until(lambda: wall_clock_ms() > then_ms, "the next millisecond")
    await write_record(root, key, node_pb2.DesiredState(components=app("handed-over")))
    await root.stub.MoveNode(node_pb2.MoveNodeRequest(name=key.subject, domain=OURS), **ADMIN)

    events = node_pb2.ListEventsRequest(node="foreign", kinds=["EVENT_KIND_RECORD"])
    assert "secret" in str(await root.stub.ListEvents(events, **ADMIN))
    shown = await root.stub.ListEvents(events, **ALICE)
    assert {event.domain for event in shown.events} == {OURS}
    assert shown.HasField("incomplete_until_time")
    past = node_pb2.GetNodeRequest(name=key.subject, as_of_time=timestamp(then_ms))
    assert "secret" in str(await root.stub.GetNode(past, **ADMIN))
    error = await expect_rpc_error(root.stub.GetNode(past, **ALICE))
    assert error.code is grpc.StatusCode.PERMISSION_DENIED


async def test_resumed_node_watch_leaks_no_hidden_node_or_domain(root: Controller) -> None:
    first = root.stub.WatchNodes(node_pb2.WatchNodesRequest(), **ALICE)
    token = (await until_bookmark(first))[-1].resume_token
    first.cancel()
    watch = root.stub.WatchNodes(node_pb2.WatchNodesRequest(resume_token=token), **ALICE)
    await until_bookmark(watch)
    await create_node(root, THEIRS, "another")
    await root.stub.MoveNode(node_pb2.MoveNodeRequest(name="nodes/own", domain=THEIRS), **ADMIN)
    while not (step := await watch.read()).deleted:
        pass
    watch.cancel()
    assert (step.deleted, step.moved_to_domain) == ("nodes/own", "")


async def test_resumed_attention_watch_leaks_no_hidden_item(root: Controller) -> None:
    await foreign_item(root)
    request = attention_pb2.WatchAttentionItemsRequest()
    first = root.stub.WatchAttentionItems(request, **ALICE)
    request = type(request)(resume_token=(await until_bookmark(first))[-1].resume_token)
    first.cancel()
    await set_health(root, node_pb2.RUNTIME_HEALTH_UNSPECIFIED)
    watch = root.stub.WatchAttentionItems(request, **ALICE)
    assert not any(step.deleted for step in await until_bookmark(watch))
    watch.cancel()


async def test_resumed_conflict_watch_leaks_no_hidden_conflict(tmp_path: Path) -> None:
    async with run_unlinked_federation(tmp_path) as federation:
        pair = await run_conflicting_pair(federation)
        request = conflict_pb2.WatchConflictsRequest(domain="global")
        first = pair.root.api.watch_conflicts(request, as_caller())
        request.resume_token = (await anext(first)).resume_token
        await first.aclose()
        await pair.create_conflict()
        watch = pair.root.api.watch_conflicts(request, as_caller())
        assert (await anext(watch)).bookmark
        await watch.aclose()


async def test_command_list_leaks_no_delivery_to_a_hidden_node(root: Controller) -> None:
    both = command_pb2.IssueCommandRequest(targets={"nodes": ["own", "foreign"]}, action={"restart": {}})
    await root.stub.IssueCommand(both, **ADMIN)
    for node, count in (("own", 1), ("foreign", 0)):
        request = command_pb2.ListCommandsRequest(domain=OURS, node=node)
        assert len((await root.stub.ListCommands(request, **ALICE)).commands) == count


async def test_zone_controller_hides_upstream_nodes_from_its_users(tmp_path: Path) -> None:
    async with run_controller_tree(tmp_path) as tree:
        root, zone = tree.add("global"), tree.add(OURS, "global")
        await start_with_rbac(tree)
        await until(zone.session_up, "the session")
        await bind_alice(zone)
        await create_node(zone, OURS, "own")
        await create_node(root, "global", "foreign")
        await until(lambda: "nodes/own" in root.replica.state.domains_of_subject, "the node above")
        spec = {"type": "EDGE_TYPE_MEDIA", "from_node": "own", "to_node": "foreign"}
        await root.stub.CreateRelationship(graph_pb2.CreateRelationshipRequest(spec=spec), **ADMIN)
        last = policy_pb2.CreatePolicyRequest(domain="global", policy_id="p", spec={"version": "v"})
        await root.stub.CreatePolicy(last, **ADMIN)
        await until(lambda: zone.has_policy("global", "p"), "the records of global")
        await until(lambda: len(zone.replica.nodes.graph.edges()), "the edge")

        graph = graph_pb2.GetGraphRequest(depth=4)
        assert "nodes/foreign" in str(await zone.stub.GetGraph(graph, **ADMIN))
        shown = str(await zone.stub.GetGraph(graph, **ALICE))
        assert "nodes/own" in shown
        assert "foreign" not in shown
        grouped = graph_pb2.GetGroupedGraphRequest(domain=OURS, include_subtree=True)
        await until(lambda: any(root.replica.state.iter_subjects(OURS, "bindings")), "the role above")
        for asked in (zone, root):
            assert "MEDIA" in str(await asked.stub.GetGroupedGraph(grouped, **ADMIN))
            shown = str(await asked.stub.GetGroupedGraph(grouped, **ALICE))
            assert f"groups/{OURS}//" in shown
            assert "MEDIA" not in shown
            assert "groups/global" not in shown
        impact = graph_pb2.GetImpactRequest(vertex="nodes/foreign")
        error = await expect_rpc_error(zone.stub.GetImpact(impact, **ALICE))
        assert error.code is grpc.StatusCode.NOT_FOUND
        count = node_pb2.CountNodesRequest(group_by="domain")
        assert [group.value for group in (await zone.stub.CountNodes(count, **ALICE)).groups] == [OURS]
