"""Tests typical audit queries, and the data that the audit log must not expose."""

import asyncio
import json
from collections.abc import AsyncIterator
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

import grpc.aio
import pytest

from controller.app import FEATURES
from controller.config.sections import AccessSection
from controller.features.alerts.audit_export import encode_audit_entry
from controller.features.alerts.syslog import MAX_MESSAGE_BYTES
from controller.features.audit import api
from controller.fleet.audit import entries
from controller.fleet.audit.changes import changes_between
from controller.fleet.audit.entries import write_audit
from controller.fleet.commands.delivery import DeliveryTarget
from controller.fleet.commands.messages import get_delivery_key
from controller.fleet.state_view import timestamp
from federation.events.aspects import AUDIT, INVENTORY
from federation.events.identifiers import Key
from federation.limits.bindings import MAX_MEMBERS
from federation.state import applied
from souverix.cli.exit_codes import ExitCode
from souverix.cli.output.times import parse_day
from souverix.v1 import access_pb2, artifact_pb2, audit_pb2, command_pb2, node_pb2, policy_pb2, tunnel_pb2
from tests.support.builders.components import app
from tests.unit.cli.scripted import ctl
from tests.unit.controller.features.moves.moving_zone import call_rpc, rpc_error_text
from tests.unit.controller.harness import PRINCIPAL, Controller
from tests.unit.controller.linked_federation import run_controller_tree
from tests.unit.controller.neighbours import request_for
from tests.unit.controller.single_controllers import serve_root
from tools.lab.waiting import until

pytestmark = pytest.mark.federation

NORA = (("souverix-principal", "user:nora"),)


@pytest.fixture
async def root(tmp_path: Path) -> AsyncIterator[Controller]:
    """Two domains, each with a node and a policy "radio". Nora operates the north."""
    access = AccessSection("enforce", ("user:tester",))
    async with serve_root(tmp_path, FEATURES, access=access) as top:
        for domain in ("north", "south"):
            await top.declare(domain)
            await top.create_policy(domain, "radio")
            await call_rpc(top, "CreateNode", domain=domain, node_id=f"{domain[0]}1")
        spec = access_pb2.RoleBindingSpec(role="ROLE_OPERATOR", members=["user:nora"])
        binding = access_pb2.CreateRoleBindingRequest(domain="north", binding_id="b", spec=spec)
        await top.stub.CreateRoleBinding(binding, metadata=PRINCIPAL)
        yield top


async def list_audit_records(controller: Controller, user: str = "", **filters: Any) -> list[audit_pb2.AuditRecord]:
    reply = await call_rpc(controller, "ListAuditEntries", user, **filters)
    records = [entry.record for entry in reply.entries]
    if token := reply.next_page_token:
        records += await list_audit_records(controller, user, **filters | {"page_token": token})
    return records


async def test_one_command_shows_the_author_diff_and_reason_of_a_policy_change(root: Controller) -> None:
    at = ("--server", root.address, "--principal", "user:tester")
    for power in ("10", "20"):
        await ctl("set", "policy", "north/radio", "--config", f"app:tx.power={power}", "--reason", "Störung 100%", *at)
    day = (await call_rpc(root, "ListAuditEntries")).entries[0].time.ToDatetime().date()

    result = await ctl("get", "audit", "--resource", "north/radio", "--on", str(day), *at)

    for part in (
        "user:tester",
        "update",
        "command-line (declared)",
        "Störung 100%",
        "configuration.tx.power: 10 -> 20",
    ):
        assert part in result.out.splitlines()[1]
    mistyped = await ctl("get", "audit", "--resource", "north/radoi", *at)
    assert mistyped.exit_code
    assert "visible to you matches 'north/radoi'" in mistyped.err


async def test_mistyped_user_or_action_is_distinguished_from_an_empty_result(root: Controller) -> None:
    ask = ("get", "audit", "--server", root.address, "--principal", "user:nora", "--on=2020-02-25")
    assert (await ctl(*ask, "--by=tester", "--action=grant")).exit_code == ExitCode.OK
    for by, action, wrong in (("tetser", "grant", "'tetser'"), ("tester", "grnat", "'grnat'")):
        result = await ctl(*ask, "--by", by, "--action", action)
        assert (result.exit_code, wrong in result.err) == (ExitCode.NOT_FOUND, True)


async def test_principal_filter_does_not_change_the_caller(root: Controller) -> None:
    ask = ("get", "audit", "--server", root.address, "--principal", "user:nora")
    assert "user:tester" in (await ctl(*ask)).out
    assert "user:tester" in (await ctl(*ask, "--by", "tester")).out
    assert "user:tester" not in (await ctl(*ask, "--by", "nora")).out
    assert "no matching audit entries on Tuesday, 2020-02-25 (UTC)" in (await ctl(*ask, "--on", "2020-02-25")).err


async def test_mistyped_policy_is_distinguished_from_an_empty_result(root: Controller) -> None:
    at = ("--server", root.address, "--principal", "user:tester")
    for view in ("drift", "compliance"):
        assert "no matching nodes" in (await ctl("get", view, "--policy", "radoi", *at)).err
        assert "no matching nodes" not in (await ctl("get", view, *at)).err


def test_weekday_resolves_to_its_last_occurrence_before_today() -> None:
    start, end = (moment.ToDatetime(UTC) for moment in parse_day("Tuesday"))
    assert (start.weekday(), end - start) == (1, timedelta(days=1))
    assert timedelta() <= datetime.now(UTC) - end < timedelta(days=7, minutes=1)


async def test_a_resource_is_found_under_all_its_names(root: Controller) -> None:
    for name in ("domains/north/policies/radio", "policy/north/radio", "north/radio"):
        assert [record.resource for record in await list_audit_records(root, resource=name)] == [
            "domains/north/policies/radio"
        ]
    assert len(await list_audit_records(root, resource="radio")) == 2
    earlier = audit_pb2.AuditRecord(action="node.quarantined", resource="domains/north/nodes/n1")
    await root.write(Key("north", f"audit/{root.name}", AUDIT), earlier)
    await call_rpc(root, "MoveNode", name="nodes/n1", domain="south")
    await call_rpc(root, "IssueCommand", targets={"nodes": ["n1"]}, action={"ping": {}})
    for name in ("n1", "node/n1", "nodes/n1", "north/n1", "domains/south/nodes/n1"):
        verbs = [record.verb for record in await list_audit_records(root, resource=name)]
        assert verbs == ["issue", "move", "move", "quarantine", "create"]


async def test_a_period_is_read_from_the_log_in_pages(root: Controller, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(api, "MAX_SCANNED_ENTRIES", 1)
    monkeypatch.setattr(applied, "MAX_AUDIT_BYTES_IN_MEMORY", 1)
    for name in "abcd":
        await root.clock.advance(seconds=1)
        record = audit_pb2.AuditRecord(resource=f"bundles/{name}")
        await root.write(Key("north", f"audit/{root.name}", AUDIT), record)
    assert not root.state.audits
    end = (await call_rpc(root, "ListAuditEntries")).entries[0].time
    period = {"start_time": timestamp(end.ToMilliseconds() - 2500), "end_time": end}
    assert [record.resource for record in await list_audit_records(root, **period)] == ["bundles/c", "bundles/b"]
    assert len(await list_audit_records(root, resource="bundle/c")) == 1
    assert "must be after" in await rpc_error_text(root, "ListAuditEntries", start_time=end, end_time=end)


async def test_watch_supports_the_list_filters(root: Controller) -> None:
    request = audit_pb2.WatchAuditEntriesRequest(resource="s1", action="delete")
    watch = root.stub.WatchAuditEntries(request, metadata=PRINCIPAL)
    assert (await watch.read()).bookmark
    for node in ("n1", "s1"):
        await call_rpc(root, "DeleteNode", name=f"nodes/{node}")
    assert (await watch.read()).changed.record.resource == "nodes/s1"
    watch.cancel()


async def test_each_node_of_the_largest_batch_is_found(root: Controller) -> None:
    items = [{"node_id": f"b{n}", "spec": {"region": "eu"}} for n in range(500)]
    await call_rpc(root, "BatchCreateNodes", items=items)
    [first], [last] = await list_audit_records(root, resource="b0"), await list_audit_records(root, resource="b499")
    assert {change.resource for change in first.changes} == {"nodes/b0"}
    assert (last.changes_truncated, last.changes[0].new_value) == (True, "(cut)")
    entry = (await call_rpc(root, "ListAuditEntries")).entries[0]
    entry.record.justification = "\N{ROCKET}" * 1024
    assert len(encode_audit_entry(entry)) < MAX_MESSAGE_BYTES


async def test_zone_operator_cannot_see_entries_of_another_zone(root: Controller) -> None:
    await call_rpc(root, "IssueCommand", targets={"nodes": ["n1", "s1"]}, action={"ping": {}})
    [issued] = await list_audit_records(root, "user:nora", action="issue")
    assert [change.new_value for change in issued.changes if change.field == "command.nodes"] == ["n1"]
    assert "NOT_FOUND" in await rpc_error_text(root, "ListAuditEntries", "user:nora", resource="s1")


async def test_entry_excludes_data_reported_by_nodes(root: Controller) -> None:
    def decide(proposal: Any) -> None:
        proposal.write("north", "nodes/n1", INVENTORY, INVENTORY.message(hostname="kept"), principal="node:n1")
        write_audit(proposal, audit_pb2.AuditRecord(resource="nodes/n1"), domain="north")

    await root.submit(decide)
    assert not (await list_audit_records(root))[0].changes


def test_secrets_are_redacted_and_long_values_are_truncated_around_the_change() -> None:
    def spec(n: int) -> policy_pb2.PolicySpec:
        secret = f"souverix-secret:north/0a/1b:c-_{n}"
        document = {"a.b": secret, "list": [{"p": secret}], "text": f"{'x' * 999}{n}{'y' * 999}", "same": 1}
        return policy_pb2.PolicySpec(components=app(configuration=document))

    secret, listed, (_, old, new) = changes_between("p", spec(1), spec(2))
    assert secret == ('p.components.app.configuration."a.b"', '"(hidden)"', '"(hidden)"')
    assert listed[2] == '[{"p": "(hidden)"}]'
    assert old == f"(960 characters omitted)...{'x' * 40}1{'y' * 159}...(841 characters omitted)"
    assert "x2y" in new


async def test_reads_of_logs_and_blobs_are_audited_once_for_each_reader(root: Controller) -> None:
    command = (await call_rpc(root, "IssueCommand", targets={"nodes": ["n1"]}, action={"collect_logs": {}})).command
    await call_rpc(root, "ListDeliveries", name=command.name)
    assert not await list_audit_records(root, action="read-logs")
    done = command_pb2.Delivery(command_id=command.id, node="n1", state="DELIVERY_STATE_SUCCEEDED", output={"log": "x"})
    await root.write(get_delivery_key(DeliveryTarget("north", command.id, "n1")), done)
    for _ in range(2):
        await call_rpc(root, "ListDeliveries", name=command.name)
        await call_rpc(root, "ListCommands", "user:nora", node="n1")
    watch = command_pb2.WatchDeliveriesRequest(name=command.name)
    assert [
        watchdelivery
        async for watchdelivery in root.stub.WatchDeliveries(watch, metadata=(*PRINCIPAL, ("souverix-reason", "again")))
    ]
    reads = await list_audit_records(root, action="read-logs", resource="n1")
    assert [read.principal for read in reads] == ["user:tester", "user:nora", "user:tester"]

    sbom = json.dumps({"bomFormat": "CycloneDX", "specVersion": "1.5", "components": []}).encode()
    blob = (await root.stub.UploadSbom(iter([artifact_pb2.UploadSbomRequest(data=sbom)]), metadata=PRINCIPAL)).sbom
    download = node_pb2.DownloadBlobRequest(digest=blob.digest)
    assert [reply async for reply in root.stub.DownloadBlob(download, metadata=PRINCIPAL)]
    assert [record.verb for record in await list_audit_records(root, resource=blob.digest)] == ["download", "upload"]


async def test_reason_and_origin_survive_forwarding_and_a_partition(tmp_path: Path) -> None:
    async with run_controller_tree(tmp_path) as tree:
        root, zone = tree.add("global"), tree.add("zone", "global", master="global-control")
        await tree.start()

        async def create(node: str, client: str) -> None:
            stated = (("souverix-reason", "new%20mast"), ("souverix-client", client))
            await zone.stub.CreateNode(node_pb2.CreateNodeRequest(node_id=node), metadata=stated)

        await until(lambda: zone.links.link_up(root.name), "the link")
        await create("n1", "console")
        [record] = await list_audit_records(root, resource="n1")
        assert (record.justification, list(record.via)) == ("new mast", [zone.name])
        assert record.origin == audit_pb2.AUDIT_ORIGIN_DECLARED_CONSOLE

        await root.stop()
        await until(lambda: not zone.links.link_up(root.name), "the cut")
        await create("n2", "rollout")  # A client cannot claim an origin that is reserved for controllers.
        [record] = await list_audit_records(zone, resource="n2")
        assert (record.justification, record.reason) == ("new mast", "UNCONFIRMED")
        assert record.origin == audit_pb2.AUDIT_ORIGIN_API


async def send(root: Controller, method: str, who: Any = PRINCIPAL, **fields: Any) -> Any:
    return await getattr(root.stub, method)(request_for(method, fields), metadata=who)


async def test_entry_for_the_largest_grant_lists_every_member(root: Controller) -> None:
    members = [f"user:{n:0100}@example.org" for n in range(MAX_MEMBERS)]
    spec = {"role": "ROLE_OPERATOR", "members": members}
    await send(root, "CreateRoleBinding", domain="north", binding_id="all", spec=spec)
    [grant] = await list_audit_records(root, resource="north/all")
    assert [change.new_value for change in grant.changes if "members" in change.field] == members


async def test_diff_of_a_long_list_shows_additions_and_removals(root: Controller) -> None:
    same = [f"tag-number-{n}" for n in range(30)]
    for tags in (["a", *same, "y"], ["b", *same, "z"]):
        node = {"name": "nodes/n1", "spec": {"tags": tags}}
        await send(root, "UpdateNode", node=node, update_mask="spec")
    changes = (await list_audit_records(root))[0].changes
    assert [(change.old_value, change.new_value) for change in changes] == [("", "b, z"), ("a, y", "")]


async def test_padding_one_field_cannot_hide_other_changes(root: Controller) -> None:
    spec = {
        "components": {"app": {"configuration": {f"k{n}": n for n in range(500)}}, "db": {"target_version": "9"}},
        "priority": 7,
    }
    await send(root, "CreatePolicy", domain="north", policy_id="padded", spec=spec)
    [record] = await list_audit_records(root, resource="padded")
    shown = {change.field: change.new_value for change in record.changes}
    assert (shown["policy.priority"], shown["policy.components.app.configuration"]) == ("7", "(cut)")
    assert shown["policy.components.db.target_version"] == "9"
    assert record.ByteSize() < 2 * entries.MAX_RESOURCE_CHARS


async def test_multi_domain_command_is_audited_in_each_domain(
    root: Controller, monkeypatch: pytest.MonkeyPatch
) -> None:
    names = [f"d{n}" for n in range(20)]
    for name in names:
        await root.declare(name)
    await asyncio.gather(*(send(root, "CreateNode", domain=domain, node_id=domain) for domain in names))
    command = {"targets": {"nodes": [*names, "n1"]}, "action": {"restart": {}}, "override_constraints": "fire"}
    await send(root, "IssueCommand", **command)
    records = await list_audit_records(root, "user:nora", resource="n1")
    assert [record.verb for record in records] == ["issue", "override", "create"]

    monkeypatch.setattr(entries, "MAX_ENTRIES_BYTES", 1000)
    issued = (await send(root, "IssueCommand", **command)).command
    assert [record.verb for record in await list_audit_records(root, resource=issued.name)] == ["issue", "override"]


async def test_rejected_batch_item_is_audited(root: Controller) -> None:
    items = [{"domain": "north", "node_id": node} for node in ("n1", "n2", "N 3")]
    await send(root, "BatchCreateNodes", NORA, items=items)
    rejection = await list_audit_records(root, principal="nora", outcome="AUDIT_OUTCOME_REJECTED")
    assert {record.resource for record in rejection} == {"nodes/n1", "nodes/N 3"}


async def test_denied_creation_records_the_intended_resource(root: Controller) -> None:
    with pytest.raises(grpc.aio.AioRpcError, match=r"requires the \S+ role"):
        await send(root, "CreatePolicy", NORA, domain="north", policy_id="mine", spec={})
    assert [record.reason for record in await list_audit_records(root, resource="north/mine")] == ["ACCESS_DENIED"]


async def test_denied_access_to_a_node_in_another_zone_is_recorded_under_that_node(root: Controller) -> None:
    spec = {"role": "ROLE_LOG_READER", "members": ["user:nora"]}
    await send(root, "CreateRoleBinding", domain="north", binding_id="logs", spec=spec)
    messages = set()
    for node in ("s1", "nobody"):
        with pytest.raises(grpc.aio.AioRpcError, match=r"requires the \S+ role") as denied:
            await root.stub.ReadLogs([tunnel_pb2.ReadLogsRequest(node=node)], metadata=NORA).read()
        messages.add(denied.value.details())
    assert len(messages) == 1
    [record] = await list_audit_records(root, resource="s1", action="logs", domain="south")
    assert (record.principal, record.reason) == ("user:nora", "ACCESS_DENIED")
