"""Imports advisories into a controller, and queries its vulnerabilities and attention items."""

from typing import Any

from souverix.v1 import artifact_pb2, attention_pb2
from souverix.v1 import vulnerability_pb2 as pb
from tests.support.builders.feeds import build_zip, import_feed
from tests.unit.controller.harness import Controller
from tools.lab.waiting import until

CVE = "CVE-2099-44228"


async def import_advisories(controller: Controller, *records: bytes, **call: Any) -> None:
    await import_feed(controller.stub, build_zip(records), **call)


async def wait_for_complete_reply(method: Any, request: Any, **call: Any) -> Any:
    """Returns the first reply for which everything is read and matched."""

    async def reply() -> Any:
        coverage = (response := await method(request, **call)).coverage
        is_unread = any(e.exposure == artifact_pb2.EXPOSURE_UNKNOWN_NOT_READ for e in coverage.gaps)
        return None if is_unread or coverage.matching else response

    return await until(reply, "a settled reply")


async def list_vulnerabilities(controller: Controller, **fields: Any) -> Any:
    await controller.idle()
    return await wait_for_complete_reply(controller.stub.ListVulnerabilities, pb.ListVulnerabilitiesRequest(**fields))


async def get_exposures(controller: Controller, id_: str = CVE, **fields: Any) -> dict[str, str]:
    await controller.idle()
    request = pb.FindVulnerableNodesRequest(vulnerability=id_, **fields)
    nodes = (await wait_for_complete_reply(controller.stub.FindVulnerableNodes, request)).nodes
    return {n.node: artifact_pb2.Exposure.Name(n.exposure).removeprefix("EXPOSURE_") for n in nodes}


def gaps_in(reply: Any) -> dict[str, int]:
    return {gap.reason: gap.nodes for gap in reply.coverage.gaps}


async def wait_for_items(root: Controller, count: int, saying: str = "") -> list[Any]:
    """Waits for a number of attention items, one of which has the text in its title, cause or next step."""
    request = attention_pb2.ListAttentionItemsRequest(kinds=["ATTENTION_KIND_VULNERABILITY"])

    async def matching() -> Any:
        reply = await root.stub.ListAttentionItems(request)
        texts = " ".join(f"{e.title} {e.cause} {e.next_step}" for e in reply.items)
        return reply if reply.complete and len(reply.items) == count and saying in texts else None

    reply = await until(matching, f"{count} items that say {saying!r}")
    return sorted(reply.items, key=lambda item: item.title)
