"""The enrollment list and the approval preview."""

from typing import Any

import pytest

from souverix.client import AsyncClient, Context
from souverix.console.app import Renderer
from souverix.console.pages.enrollments import list_enrollments
from souverix.console.view import PageView
from souverix.v1 import access_pb2, enrollment_pb2


async def test_reason_for_a_rejected_tpm_certificate_is_shown_and_escaped(monkeypatch: pytest.MonkeyPatch) -> None:
    enrollment = enrollment_pb2.Enrollment(
        domain="global",
        stage=enrollment_pb2.ENROLLMENT_STAGE_PENDING,
        request_time={"seconds": 1},
        tpm={"endorsement_key": "fe" * 32, "manufacturer_error": "CN=<script> is not trusted"},
    )

    async def call(_: AsyncClient, request: object, **__: object) -> Any:
        if isinstance(request, access_pb2.CheckAccessRequest):
            return access_pb2.CheckAccessResponse()
        return enrollment_pb2.ListEnrollmentsResponse(enrollments=[enrollment])

    monkeypatch.setattr(AsyncClient, "call", call)
    monkeypatch.setattr(AsyncClient, "fetch_all", call)
    client = AsyncClient(Context(server="127.0.0.1:1"))
    outcome = {"writes": [{"reply": {"enrollment": enrollment}}]}
    for view in (
        await list_enrollments(client, {"domain": "global"}, {}),
        PageView("enrollment-decision", "Approve", {"outcome": outcome}, "global"),
    ):
        assert "CN=&lt;script&gt; is not trusted" in Renderer().render(view)
