"""Attention queue commands: listing, watching, acknowledging and snoozing items."""

import json
import time

import grpc
import pytest
from google.protobuf.timestamp_pb2 import Timestamp

from souverix.cli.exit_codes import ExitCode
from souverix.v1 import attention_pb2
from souverix.v1.receipt_pb2 import WriteReceipt
from tests.unit.cli.conftest import Serve
from tests.unit.cli.scripted import ErrorReply, ScriptedController, ctl

ID = "0123456789abcdef"
RECEIPT = WriteReceipt(domain="a1", controller="a1-control", durable_at=["a1"])


def item(**fields: object) -> attention_pb2.AttentionItem:
    shown = attention_pb2.AttentionItem(
        name=f"attention/{ID}",
        id=ID,
        kind=attention_pb2.ATTENTION_KIND_NODE_DRIFT,
        domain="a1",
        resource="nodes/n1",
        severity=attention_pb2.ATTENTION_SEVERITY_HIGH,
        score=62.5,
        cause="differs from what is desired in target_version; drift score 5",
        since=Timestamp(seconds=int(time.time()) - 7205),
        next_step="souverixctl get drift n1",
        node_count=1,
        state=attention_pb2.ATTENTION_STATE_OPEN,
        etag="e1",
    )
    shown.MergeFrom(attention_pb2.AttentionItem(**fields))
    return shown


async def test_items_are_listed_with_cause_age_and_next_step(serve: Serve, controller: ScriptedController) -> None:
    reply = attention_pb2.ListAttentionItemsResponse(items=[item()], complete=True)
    controller.on(attention_pb2.ListAttentionItemsRequest, reply)
    address = await serve(controller)
    result = await ctl("get", "attention", "--server", address)
    assert result.exit_code == ExitCode.OK, result.err
    line = result.out.splitlines()[1]
    assert line.split()[:9] == [
        "62.5", "HIGH", "node-drift", "a1", "nodes/n1", "1", "2h", "OPEN", ID,
    ]  # fmt: skip
    assert line.endswith("souverixctl get drift n1")
    assert "drift score 5" in line
    (request,) = controller.requests(attention_pb2.ListAttentionItemsRequest)
    assert (request.domain, request.include_subtree, request.page_size) == ("", True, 20)


async def test_options_are_sent_and_structured_output_contains_the_response(
    serve: Serve, controller: ScriptedController
) -> None:
    controller.on(attention_pb2.ListAttentionItemsRequest, attention_pb2.ListAttentionItemsResponse(items=[item()]))
    address = await serve(controller)
    result = await ctl(
        "get", "attention", "--domain", "region-a", "--subtree", "--kind", "node-drift", "--kind", "conflict-open",
        "--state", "snoozed", "--min-score", "5", "-o", "json", "--server", address,
    )  # fmt: skip
    assert json.loads(result.out)["items"][0]["nextStep"] == "souverixctl get drift n1"
    (request,) = controller.requests(attention_pb2.ListAttentionItemsRequest)
    assert (request.domain, request.include_subtree, request.min_score) == ("region-a", True, 5)
    assert list(request.kinds) == [attention_pb2.ATTENTION_KIND_NODE_DRIFT, attention_pb2.ATTENTION_KIND_CONFLICT_OPEN]
    assert list(request.states) == [attention_pb2.ATTENTION_STATE_SNOOZED]


async def test_acknowledgements_and_staleness_are_shown(serve: Serve, controller: ScriptedController) -> None:
    marked = item(mark_principal="user:alice", unreachable_since_time=Timestamp(seconds=1))
    marked.state = attention_pb2.ATTENTION_STATE_ACKNOWLEDGED
    controller.on(attention_pb2.ListAttentionItemsRequest, attention_pb2.ListAttentionItemsResponse(items=[marked]))
    result = await ctl("get", "attention", "--server", await serve(controller))
    assert "ACKNOWLEDGED by user:alice (last known)" in result.out
    assert "has not finished evaluating the fleet" in result.err


async def test_an_item_is_shown_in_full(serve: Serve, controller: ScriptedController) -> None:
    shown = item(score_parts=attention_pb2.ScoreParts(kind=10, severity=5, age=1.25))
    controller.on(attention_pb2.GetAttentionItemRequest, attention_pb2.GetAttentionItemResponse(item=shown))
    result = await ctl("describe", "attention", ID, "--server", await serve(controller))
    assert result.exit_code == ExitCode.OK, result.err
    assert "1.25" in result.out
    assert controller.requests(attention_pb2.GetAttentionItemRequest)[0].name == f"attention/{ID}"


async def test_watch_shows_items_as_they_start_and_end(serve: Serve, controller: ScriptedController) -> None:
    controller.on(
        attention_pb2.WatchAttentionItemsRequest,
        [
            attention_pb2.WatchAttentionItemsResponse(changed=item()),
            attention_pb2.WatchAttentionItemsResponse(bookmark=True, resume_token="t"),
            attention_pb2.WatchAttentionItemsResponse(deleted=f"attention/{ID}"),
            ErrorReply(grpc.StatusCode.PERMISSION_DENIED, "enough"),
        ],
    )
    result = await ctl("get", "attention", "--watch", "--domain", "a1", "--server", await serve(controller))
    lines = result.out.splitlines()
    assert "souverixctl get drift n1" in lines[1]
    assert [word for word in lines[2].split() if word != "-"] == ["removed", ID]
    assert controller.requests(attention_pb2.WatchAttentionItemsRequest)[0].domain == "a1"


async def test_mark_requests_are_sent(serve: Serve, controller: ScriptedController) -> None:
    snoozed = item(mark=attention_pb2.AttentionMark(snooze_until=Timestamp(seconds=1_800_000_000)))
    controller.on(
        attention_pb2.MarkAttentionItemRequest,
        attention_pb2.MarkAttentionItemResponse(item=item(), receipt=RECEIPT),
        attention_pb2.MarkAttentionItemResponse(item=snoozed, receipt=RECEIPT),
        attention_pb2.MarkAttentionItemResponse(item=item(), receipt=RECEIPT),
    )
    address = await serve(controller)
    result = await ctl(
        "set", "attention", ID, "--state", "acknowledged", "--reason", "on it", "--etag", "e1", "--server", address
    )
    assert result.out.startswith("node-drift of nodes/n1 acknowledged")
    result = await ctl(
        "set", "attention", ID, "--state", "snoozed", "--duration", "2h", "--reason", "later", "--server", address
    )
    assert "snoozed until 2027-01-15T08:00:00Z" in result.out
    result = await ctl("set", "attention", f"attention/{ID}", "--state", "open", "--server", address)
    assert "reopened" in result.out
    acknowledge, snooze, reopen = controller.requests(attention_pb2.MarkAttentionItemRequest)
    assert (acknowledge.name, acknowledge.reason) == (f"attention/{ID}", "on it")
    assert acknowledge.state == attention_pb2.ATTENTION_STATE_ACKNOWLEDGED
    assert (acknowledge.etag, bool(acknowledge.request_id)) == ("e1", True)
    assert (snooze.state, snooze.snooze.seconds) == (attention_pb2.ATTENTION_STATE_SNOOZED, 7200)
    assert (reopen.state, reopen.name) == (attention_pb2.ATTENTION_STATE_OPEN, f"attention/{ID}")


@pytest.mark.parametrize(
    "arguments",
    [
        ("set", "attention", ID, "--state", "acknowledged"),
        ("set", "attention", ID, "--state", "snoozed", "--duration", "0s", "--reason", "r"),
        ("set", "attention", ID, "--state", "snoozed", "--duration", "soon", "--reason", "r"),
        ("set", "attention", ID, "--state", "snoozed", "--reason", "r"),
        ("set", "attention", ID, "--state", "open", "--duration", "1h"),
        ("get", "attention", "--kind", "weather"),
        ("get", "attention", ID, "--state", "open"),
    ],
)
async def test_invalid_arguments_are_rejected_before_sending(arguments: tuple[str, ...]) -> None:
    result = await ctl(*arguments, "--server", "127.0.0.1:1")
    assert result.exit_code == ExitCode.USAGE
