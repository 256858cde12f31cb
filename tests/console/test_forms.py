"""Forms write what their preview and their command say, once, and with the rights of the person."""

from __future__ import annotations

import html
import re
import shlex
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any

import httpx
import pytest
from google.protobuf.json_format import MessageToDict

from souverix.cli import verbs
from souverix.cli.kinds import KINDS, MODULES, RESOURCES, all_resources
from souverix.cli.resources import Resource
from souverix.client import AsyncClient, Context, Refused
from souverix.console.app import Console, Renderer
from souverix.console.authentication import KeyAuthenticator
from souverix.console.routes import application
from souverix.settings.options import option
from souverix.v1 import policy_pb2
from tests.console.consoles import console_of, fields_in, text_of
from tests.console.stage import HARBOUR, HARBOUR_ADMIN, MINE, MINE_ADMIN, VIEWER, Stage

pytestmark = [pytest.mark.system, pytest.mark.timeout(300)]

NAME = f"domains/{HARBOUR}/policies/trial"
CREATE, EDIT = f"/do/create-policy?domain={HARBOUR}", f"/do/edit-policy?name={NAME}&back=/{NAME}"
#: No node has this tag.
TRIAL = {"id": "trial", "node-tag": "nobody"}


@pytest.fixture
def hana(stage: Stage) -> Iterator[httpx.Client]:
    yield stage.http(HARBOUR_ADMIN)
    with suppress(Refused):
        stage.client(HARBOUR_ADMIN).call(policy_pb2.DeletePolicyRequest(name=NAME))


def send(browser: httpx.Client, page: httpx.Response, typed: Any = ()) -> httpx.Response:
    """Types into the form of a page, and presses its first button."""
    return browser.post(page.url.path, data=fields_in(page) | dict(typed))


def do(browser: httpx.Client, address: str, typed: Any) -> httpx.Response:
    return send(browser, send(browser, browser.get(address), typed))


def spec(stage: Stage) -> Any:
    with suppress(Refused):
        reply = stage.client(HARBOUR_ADMIN).call(policy_pb2.GetPolicyRequest(name=NAME))
        return MessageToDict(reply.policy.spec)
    return None


def command_on(page: httpx.Response) -> list[str]:
    [line] = re.findall("<code>souverixctl (.*?)</code>", page.text)
    return shlex.split(html.unescape(line))


def test_the_shown_command_has_the_effect_of_the_form(stage: Stage, hana: httpx.Client) -> None:
    typed = {
        "config": "log.level = it's $HOME\r\nports=[1, 2]",
        "priority": "-3",
        "enforced": "yes",
    }
    preview = send(hana, hana.get(CREATE), TRIAL | typed | {"display-name": "--server=x"})
    assert spec(stage) is None
    stage.ctl(HARBOUR_ADMIN)(*command_on(preview))
    by_command = spec(stage)
    assert by_command["configuration"] == {"log": {"level": "it's $HOME"}, "ports": [1, 2]}
    assert "was deleted" in send(hana, hana.get(f"/do/delete-policy?name={NAME}")).text
    assert "The policy was created" in send(hana, preview, {"reason": "by a form"}).text
    assert spec(stage) == by_command


def test_a_form_that_is_sent_twice_writes_once(stage: Stage, hana: httpx.Client) -> None:
    preview = send(hana, hana.get(CREATE), TRIAL | {"reason": "a double click"})
    hana.get(preview.url.path, params=fields_in(preview))
    assert spec(stage) is None
    assert [send(hana, preview).url.path for _ in range(2)] == [f"/{NAME}"] * 2
    entries = stage.run(f"get audit --resource {NAME}", HARBOUR)["entries"]
    [entry] = [each for each in map(str, entries) if "a double click" in each]
    assert "console" in entry.lower()
    assert f"user:{HARBOUR_ADMIN}" in entry


def test_what_was_typed_after_the_preview_is_previewed_first(
    stage: Stage, hana: httpx.Client
) -> None:
    preview = send(hana, hana.get(CREATE), TRIAL)
    assert "Nothing was done yet" in send(hana, preview, {"target-version": "9"}).text
    assert spec(stage) is None


@pytest.mark.parametrize(
    ("field", "value"),
    [
        ("id", "Not Valid"), ("id", "radio"), ("id", "--help"), ("id", ""), ("min-battery", "101"),
        ("config", "no value"), ("config", "a={"), ("maintenance-window", "sometimes"),
    ],
)  # fmt: skip
def test_a_wrong_value_stays_with_its_reason(hana: httpx.Client, field: str, value: str) -> None:
    page = send(hana, hana.get(CREATE), TRIAL | {field: value})
    assert re.findall(r'name="([\w-]+)"[^>]* aria-invalid', page.text) == [field], text_of(page)
    assert fields_in(page).items() >= (TRIAL | {field: value}).items()
    assert "previewed" not in fields_in(page)


def test_an_edit_writes_only_what_was_changed(
    stage: Stage, hana: httpx.Client, tmp_path: Path
) -> None:
    (tmp_path / "secret").write_text("hunter2")
    values = (
        """--config a.b=1 --config 'text="1"' --config 'hosts={"x.y": 1}' --target-component db=2"""
    )
    others = (
        f"--secret key={tmp_path}/secret --priority 4 --min-battery 9 --enforced --node-tag nobody"
    )
    stage.run(f"create policy {HARBOUR}/trial {values} {others}", HARBOUR)
    expected, form = spec(stage), hana.get(EDIT)
    assert "Nothing changed" in send(hana, form).text
    config = fields_in(form)["config"]
    assert config.splitlines() == ["a.b=1", 'hosts={"x.y": 1}', "key=(secret)", 'text="1"']
    cleared = dict.fromkeys(("priority", "min-battery", "enforced", "target-component"), "")
    assert "was saved" in do(hana, EDIT, cleared | {"config": config.replace("a.b", "c")}).text
    expected["configuration"]["c"] = expected["configuration"].pop("a")["b"]
    for name in ("priority", "enforced", "components", "constraints"):
        del expected[name]
    assert {name: value for name, value in spec(stage).items() if value} == expected


def test_the_change_of_a_colleague_is_noticed_and_kept(stage: Stage, hana: httpx.Client) -> None:
    do(hana, CREATE, TRIAL | {"config": "a=1\nb=1"})
    preview = send(hana, hana.get(EDIT), {"config": "a=2\nb=1"})
    deletion = hana.get(f"/do/delete-policy?name={NAME}")
    stage.run(f"set policy {HARBOUR}/trial --config b=3 --priority 7", HARBOUR)
    assert "has changed since you saw it" in send(hana, deletion).text
    again = send(hana, preview)
    assert (
        "user:ada has changed this policy while you were editing: Configuration, Priority"
        in again.text
    )
    assert spec(stage)["configuration"] == {"a": 1, "b": 3}
    send(hana, again)
    assert (spec(stage)["configuration"], spec(stage)["priority"]) == ({"a": 2, "b": 3}, 7)


def test_access_is_given_changed_and_taken_away_at_a_site_that_is_cut_off(stage: Stage) -> None:
    mia, listed = stage.http(MINE_ADMIN), f"/domains/{MINE}/role-bindings"
    create = f"/do/create-role-binding?domain={MINE}"
    do(mia, create, {"member": "user:noor", "role": "fleet-admin"})
    assert "noor" not in mia.get(listed).text
    name = do(mia, create, {"member": "user:noor", "role": "viewer"}).url.path[1:]
    do(mia, f"/do/edit-role-binding?name={name}", {"role": "operator"})
    assert "operator user:noor" in text_of(mia.get(listed))
    preview = mia.get(f"/do/delete-role-binding?name={name}")
    assert f"user:noor will lose the role operator in {MINE}" in text_of(preview)
    send(mia, preview)
    assert "noor" not in mia.get(listed).text


def test_a_refused_preview_is_audited_only_for_a_missing_right(stage: Stage) -> None:
    # Not one of the stage's people: other tests demand that they are never refused.
    with console_of(stage.ctl("stranger", HARBOUR)) as stranger:
        for person in (stage.person(HARBOUR_ADMIN), stranger):
            person.ask("create-policy", domain=HARBOUR, id="peek", **{"maintenance-window": "x"})
    entries = stage.run(f"get audit --resource domains/{HARBOUR}/policies/peek", HARBOUR)["entries"]
    assert ["user:stranger" in str(each) for each in entries] == [True]


def test_a_viewer_is_offered_no_change(stage: Stage) -> None:
    page = stage.http(VIEWER).get(f"/domains/{HARBOUR}/policies").text
    assert "<button disabled>Create policy" in page
    assert "/do/" not in page


async def test_a_new_resource_gets_its_list_and_its_form(
    stage: Stage, hana: httpx.Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    all_resources()
    monkeypatch.setitem(MODULES, "preset/presets", "fleet.policies")
    monkeypatch.setitem(KINDS, "preset", ["preset", "presets"])
    for registry in (RESOURCES, verbs.create.commands):
        monkeypatch.setitem(registry, "preset", None)
    Resource(
        message=policy_pb2.Policy,
        noun="preset",
        plural="presets",
        names="domains/*/policies/*",
        example="a/b",
        columns={"PRESET": "id", "FLAVOUR": "spec.display_name"},
        spec_options=(option("--flavour NAME", "How it tastes. See --help.", "display_name"),),
    ).add_create("")
    server, tls = stage.credentials(HARBOUR_ADMIN)
    async with AsyncClient(Context(server=server, tls=tls)) as client:
        renderer = Renderer()
        app = application(KeyAuthenticator(Console(client, renderer), renderer, "key"))
        async with httpx.AsyncClient(
            transport=httpx.ASGITransport(app), base_url="http://127.0.0.1", follow_redirects=True
        ) as browser:
            await browser.get("/?key=key")
            assert "Presets" in (await browser.get(f"/domains/{HARBOUR}/more")).text
            page = await browser.get(f"/do/create-preset?domain={HARBOUR}")
            assert "Flavour How it tastes. Reason" in text_of(page)
            for typed in ({"id": "trial", "flavour": "mint"}, {}):
                page = await browser.post(page.url.path, data=fields_in(page) | typed)
            listed = text_of(await browser.get(f"/domains/{HARBOUR}/presets"))
    assert "Create preset" in listed
    assert "trial mint" in listed
