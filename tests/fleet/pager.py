"""A webhook receiver that tracks a controller's open alerts, as an on-call system does."""

import json

import httpx
import pytest

from tests.fleet.fleet import LOOPBACK, Controller
from tests.support.fakes.receivers import SECRET_LINE

#: Time for a slow probe to run, and for a webhook's delay to pass.
ALERT_TIME_S = 70

#: An alert's kind, such as "NODE_UNHEALTHY", and its resource.
Alert = tuple[str, str]


class Pager:
    """Receives the alerts of `controller`, which it restarts."""

    def __init__(self, controller: Controller, patch: pytest.MonkeyPatch) -> None:
        self.open: set[Alert] = set()
        self.ended: list[Alert] = []
        transport = httpx.MockTransport(self._receive)
        patch.setattr("controller.features.alerts.webhooks.httpx_options", lambda *_: {"transport": transport})
        (secret_file := controller.directory / "webhook-secret").write_text(SECRET_LINE)
        webhook = {"name": "pager", "url": f"http://{LOOPBACK}/hook", "secret_file": str(secret_file)}
        controller.configure({"webhooks": [webhook]})
        controller.restart()

    def _receive(self, request: httpx.Request) -> httpx.Response:
        message = json.loads(request.content)
        alert = message["data"]["kind"].removeprefix("ATTENTION_KIND_"), message["data"]["resource"]
        if message["type"] == "attention.ended":
            self.open.discard(alert)
            self.ended.append(alert)
        else:
            self.open.add(alert)
        return httpx.Response(204)
