"""Causes node problems, and reads and marks the resulting attention items."""

import time
from collections.abc import Callable
from typing import Any

from controller.fleet.state_view import timestamp
from federation.events.codec import ASPECTS
from federation.events.identifiers import Key
from souverix.v1 import attention_pb2, connectivity_pb2, node_pb2
from tests.support.fakes.memory_controller import ROOT
from tests.unit.controller.harness import Controller
from tools.lab.waiting import until

DISCONNECTED = connectivity_pb2.CONNECTIVITY_MODE_DISCONNECTED
LIVE = connectivity_pb2.CONNECTIVITY_MODE_LIVE


async def create_nodes(root: Controller, *nodes: str, domain: str = ROOT) -> None:
    for node in nodes:
        request = node_pb2.CreateNodeRequest(node_id=node, domain=domain)
        await root.stub.CreateNode(request)


async def write_node_record(root: Controller, node: str, aspect: str, body: Any, domain: str = ROOT) -> None:
    key = Key(domain, f"nodes/{node}", ASPECTS[aspect])
    await root.replica.journal().submit(lambda p: p.write(*key, body, principal="controller:x"))


async def write_link_state(root: Controller, node: str, mode: int, domain: str = ROOT, ago_s: int = 60) -> None:
    body = connectivity_pb2.LinkState(mode=mode, reason="agent_stopped")
    body.since.CopyFrom(timestamp(time.time_ns() // 1_000_000 - ago_s * 1000))
    await write_node_record(root, node, "link_state", body, domain)


async def list_items(root: Controller, **asked: Any) -> list[attention_pb2.AttentionItem]:
    reply = await root.stub.ListAttentionItems(attention_pb2.ListAttentionItemsRequest(**asked))
    return list(reply.items)


async def wait_for_items(
    root: Controller, condition: Callable[[list[attention_pb2.AttentionItem]], bool], **asked: Any
) -> list[attention_pb2.AttentionItem]:
    """Polls until the attention items meet a condition."""
    items: list[attention_pb2.AttentionItem] = []

    async def holds() -> bool:
        items[:] = await list_items(root, **asked)
        return condition(items)

    await until(holds, "the items")
    return items


def acknowledge_request(item: attention_pb2.AttentionItem, **fields: Any) -> Any:
    return mark_request(item.name, **{"reason": "on it", **fields})


def mark_request(name: str = "attention/0123456789abcdef", **fields: Any) -> Any:
    fields.setdefault("state", attention_pb2.ATTENTION_STATE_ACKNOWLEDGED)
    return attention_pb2.MarkAttentionItemRequest(name=name, **fields)
