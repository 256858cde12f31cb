"""A form submits only the values that it displays, even after a crafted link or browser back navigation."""

import json
from typing import Any

import pytest

from souverix.client import AsyncClient, BadInput, ClientError, Context
from souverix.console.form_handler import FormHandler
from souverix.v1 import enrollment_pb2, node_pb2


class Controller(AsyncClient):
    """A fake controller that has a node with a two-line label, and creates tokens."""

    def __init__(self) -> None:
        super().__init__(Context(server="127.0.0.1:1"))
        self.written_count = 0

    async def call(self, request: Any) -> Any:
        if isinstance(request, node_pb2.GetNodeRequest):
            spec = node_pb2.NodeSpec(labels={"note": "x\nrole=core"})
            return node_pb2.GetNodeResponse(node=node_pb2.Node(name=request.name, spec=spec))
        if isinstance(request, enrollment_pb2.CreateJoinTokenRequest):
            self.written_count += not request.validate_only
            return enrollment_pb2.CreateJoinTokenResponse()
        raise ClientError("offline")

    async def fetch_all(self, request: Any, limit: int = 0) -> Any:
        raise ClientError("offline")


async def open_form(action: str, **form: str) -> Any:
    answer: Any = await FormHandler(Controller()).handle(action, {"back": "/", **form}, is_submitted=False)
    return answer.view.values


@pytest.mark.parametrize(
    ("action", "form"),
    [
        ("quarantine", {"name": "nodes/a\nattention/b"}),
        ("quarantine", {"name": "nodes/", "domain": "d"}),
        ("restart", {"filter": "kind = RELAY"}),
        ("restore-value", {"name": "conflicts/a\nconflicts/b", "winner": "c"}),
        ("create-job", {"name": "nodes/a", "domain": "d"}),
        ("create-policy", {"name": "nodes/a", "domain": "d"}),
    ],
)
async def test_a_link_cannot_hide_a_target(action: str, form: dict[str, str]) -> None:
    with pytest.raises(BadInput, match="which resources to change"):
        await open_form(action, **form)


async def test_target_node_is_displayed_for_any_name_prefix() -> None:
    assert (await open_form("ping", name="attention/b"))["sheet"]["names"] == ["b"]


async def test_link_cannot_set_a_hidden_value() -> None:
    page = await open_form("create-job", domain="d", condition="no", wave="\n" * 20 + "a=1")
    assert page["form"]["wave"] == "a=1"
    assert "condition" not in [field.field.name for field in page["sheet"]["inputs"] if field.is_collapsed]


async def test_oversized_number_is_preserved_in_the_form() -> None:
    page = await open_form("add-node", domain="d", uses="9" * 30)
    assert "out of range" in json.dumps(page["sheet"]["errors"])


async def test_multiline_label_does_not_become_two_labels() -> None:
    form = (await open_form("edit-node", name="nodes/a"))["form"]
    page = await open_form("edit-node", **form | {"region": "west"})
    assert page["sheet"]["lines"] == ["souverixctl set node a --region west"]
    page = await open_form("edit-node", **form | {"label": f"{form['label']}\nsite=quay"})
    assert "would alter" in page["sheet"]["alert"]
    assert "--label" not in page["sheet"]["lines"][0]


async def test_resubmission_with_different_values_is_not_a_duplicate() -> None:
    form_handler = FormHandler(controller := Controller())
    for node in ("a", "a", "b"):
        form = {"domain": "d", "node": node, "form_id": "1", "back": "/"}
        form["previewed"] = (await open_form("add-node", **form))["sheet"]["previewed"]
        await form_handler.handle("add-node", form, is_submitted=True)
    assert controller.written_count == 2
