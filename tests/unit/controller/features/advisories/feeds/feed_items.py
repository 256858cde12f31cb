"""Waits for attention items about advisory feeds."""

from souverix.v1 import attention_pb2
from tests.unit.controller.harness import Controller
from tools.lab.waiting import until

KINDS = (attention_pb2.ATTENTION_KIND_FEED_STALE, attention_pb2.ATTENTION_KIND_FEED_UPDATE_FAILED)


async def wait_for_feed_items(controller: Controller, *texts: str) -> None:
    async def matching() -> bool:
        reply = await controller.stub.ListAttentionItems(attention_pb2.ListAttentionItemsRequest())
        causes = [item.cause for item in reply.items if item.kind in KINDS]
        return len(causes) == len(texts) and all(text in " ".join(causes) for text in texts)

    await until(matching, f"items with {texts}")
