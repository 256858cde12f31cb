"""The vulnerability page."""

from unittest.mock import AsyncMock

import pytest

from souverix.client import AsyncClient, Context
from souverix.console.app import Renderer
from souverix.console.pages.software import show_vulnerability
from souverix.v1.vulnerability_pb2 import FindVulnerableNodesResponse


async def test_unknown_exposure_is_explained(monkeypatch: pytest.MonkeyPatch) -> None:
    cve, reason = "CVE-2024-1086", "no current advisories for Debian 10"
    reply = FindVulnerableNodesResponse(counts={"nodes": 1, "unknown_no_feed": 1})
    reply.vulnerabilities.add(id=cve)
    reply.coverage.gaps.add(reason=reason, nodes=1)
    monkeypatch.setattr(AsyncClient, "call", AsyncMock(return_value=reply))
    client = AsyncClient(Context(server="127.0.0.1:1"))

    view = await show_vulnerability(client, {"domain": "global", "id": cve}, {})

    assert reason in Renderer().render(view)
