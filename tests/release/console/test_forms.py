"""Forms write exactly the change shown in their preview and CLI command, once, with the user's permissions."""

import asyncio
import html
import re
import shlex
import subprocess
import sys
from collections.abc import AsyncIterator, Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any

import httpx
import pytest
from google.protobuf.json_format import MessageToDict

from souverix.cli import verbs
from souverix.cli.kinds import KINDS, MODULES, RESOURCES, all_resources
from souverix.cli.resources import Resource
from souverix.client import ApiError, AsyncClient, BadInput, Context
from souverix.console.app import Console, Renderer
from souverix.console.authentication import KeyAuthenticator
from souverix.console.pages import logs
from souverix.console.routes import create_app
from souverix.settings.options import option
from souverix.v1 import audit_pb2, enrollment_pb2, node_pb2, policy_pb2
from tests.process.console.consoles import form_fields, visible_text
from tests.process.console.stage import (
    ADMIN,
    HARBOUR,
    HARBOUR_ADMIN,
    MINE,
    MINE_ADMIN,
    NODE,
    REGION,
    REGION_ADMIN,
    TOP,
    VIEWER,
    SampleFederation,
)
from tools.lab.waiting import DEADLINE_S, wait_until

pytestmark = pytest.mark.timeout(300)

PAUSED = f"domains/{HARBOUR}/jobs/recalibrate"

NAME = f"domains/{HARBOUR}/policies/trial"
CREATE, CREATE_JOB = (f"/do/create-{kind}?domain={HARBOUR}" for kind in ("policy", "job"))
#: No node has this tag.
TRIAL = {"document": f"policy: {{name: {NAME}, spec: {{tags: [nobody]}}}}"}
TRIAL_JOB = {"id": "trial", "action": "restart", "filter": "tags:nobody"}

KIOSK = "kiosk-1"


@pytest.fixture
def hana(stage: SampleFederation) -> Iterator[httpx.Client]:
    yield stage.http(HARBOUR_ADMIN)
    with suppress(ApiError):
        stage.client(HARBOUR_ADMIN).call(policy_pb2.DeletePolicyRequest(name=NAME))


def send(browser: httpx.Client, page: httpx.Response, typed: Any = ()) -> httpx.Response:
    """Types into the form of a page, and presses its first button."""
    return browser.post(page.url.path, data=form_fields(page) | dict(typed))


def do(browser: httpx.Client, address: str, typed: Any) -> httpx.Response:
    return send(browser, send(browser, browser.get(address), typed))


def spec(stage: SampleFederation) -> Any:
    with suppress(ApiError):
        reply = stage.client(HARBOUR_ADMIN).call(policy_pb2.GetPolicyRequest(name=NAME))
        return MessageToDict(reply.policy.spec)
    return None


def node_spec(stage: SampleFederation, node: str) -> Any:
    return stage.run(f"get node {node}", HARBOUR)["node"]["spec"]


def command_on(page: httpx.Response) -> list[str]:
    [line] = re.findall("<code>souverixctl (.*?)</code>", page.text)
    return shlex.split(html.unescape(line))


# Offers and previews. These need the federation as it was staged, so they come first.


@pytest.mark.parametrize(("user", "zone", "at"), [(HARBOUR_ADMIN, HARBOUR, TOP), (MINE_ADMIN, MINE, MINE)])
def test_zone_sees_its_part_of_a_rollout_and_who_can_control_it(
    stage: SampleFederation, user: str, zone: str, at: str
) -> None:
    person = stage.person(user, at)
    assert "codecs" in person.read(f"/domains/{zone}/rollouts")
    share = person.read(f"/domains/{zone}/rollouts/{REGION}.codecs")
    assert ("state as of" in share) == (zone == MINE)
    assert f"{zone}-n" in share
    assert f"{REGION}-n1" not in share
    assert f"Return {zone} to the revision that it ran before" in share
    assert f"of {REGION} can transfer authority over {zone}" in person.read(f"/domains/{zone}?selected=domains/{zone}")


def test_rollout_with_too_many_failures_offers_only_relevant_actions(stage: SampleFederation) -> None:
    person = stage.person(HARBOUR_ADMIN)
    page = person.read(f"/{PAUSED}")
    assert re.search("Pause reason .*1 node", page)
    buttons = ("Retry rollout", "Resume rollout", "Pause rollout", "Undo rollout")
    assert [button in page for button in buttons] == [True, True, False, False]
    assert "it is paused" in person.ask("pause-rollout", name=PAUSED, job="yes")


def test_policy_form_shows_values_and_their_overrides(stage: SampleFederation) -> None:
    content = "{components: {app: {configuration: {heater: eco, limit: 1}}}}"
    document = f"policy: {{name: {HARBOUR}/unwritten, spec: {content}}}"
    shown = stage.person(HARBOUR_ADMIN).ask("create-policy", domain=HARBOUR, document=document)
    assert re.search(r'heater "[^"]+" "eco" buoy-1', shown)
    assert f"limit The node's own value takes precedence {NODE}" in shown


# Writes.


def test_displayed_command_is_equivalent_to_the_form(stage: SampleFederation, hana: httpx.Client) -> None:
    typed = {"label": "note = it's $HOME\r\nrack=2", "display-name": "--server=x"}
    form = f"/do/create-node?domain={HARBOUR}"
    preview = send(hana, hana.get(form), typed | {"id": "by-command"})
    stage.ctl(HARBOUR_ADMIN)(*command_on(preview))
    assert node_spec(stage, "by-command")["labels"] == {"note": "it's $HOME", "rack": "2"}
    assert "The node was created" in do(hana, form, typed | {"id": "by-form"}).text
    assert node_spec(stage, "by-form") == node_spec(stage, "by-command")


def test_a_form_that_is_sent_twice_writes_once(stage: SampleFederation, hana: httpx.Client) -> None:
    preview = send(hana, hana.get(CREATE), TRIAL | {"reason": "a double click"})
    hana.get(preview.url.path, params=form_fields(preview))
    assert spec(stage) is None
    assert [send(hana, preview).url.path for _ in range(2)] == [f"/{NAME}"] * 2
    entries = stage.run(f"get audit --resource {NAME}", HARBOUR)["entries"]
    [entry] = [entry for entry in map(str, entries) if "a double click" in entry]
    assert "console" in entry.lower()
    assert f"user:{HARBOUR_ADMIN}" in entry


def test_edits_after_a_preview_require_a_new_preview(stage: SampleFederation, hana: httpx.Client) -> None:
    preview = send(hana, hana.get(CREATE_JOB), TRIAL_JOB)
    assert "No changes were made" in send(hana, preview, {"wave": "10%"}).text
    assert "trial" not in str(stage.run("get jobs", HARBOUR))


@pytest.mark.parametrize(
    ("field", "value"),
    [
        ("id", "Not Valid"), ("id", "recalibrate"), ("id", "--help"), ("id", ""),
        ("max-unavailable", "0"), ("wave", "101%"), ("soak-time", "sometimes"),
    ],
)  # fmt: skip
def test_invalid_value_is_preserved_and_shown_with_its_error(hana: httpx.Client, field: str, value: str) -> None:
    page = send(hana, hana.get(CREATE_JOB), TRIAL_JOB | {field: value})
    assert re.findall(r'name="([\w-]+)"[^>]* aria-invalid', page.text) == [field], visible_text(page)
    assert form_fields(page).items() >= (TRIAL_JOB | {field: value}).items()
    assert "previewed" not in form_fields(page)


def test_edit_writes_only_changed_fields(stage: SampleFederation, hana: httpx.Client) -> None:
    stage.run("create node edited --label a=1 --region west --tag nobody", HARBOUR)
    expected, form = node_spec(stage, "edited"), "/do/edit-node?name=nodes/edited"
    assert "No changes to save" in send(hana, hana.get(form)).text
    assert "was saved" in do(hana, form, {"region": "", "label": "c=1"}).text
    del expected["region"]
    assert node_spec(stage, "edited") == expected | {"labels": {"c": "1"}}


def test_concurrent_change_is_detected_and_preserved(stage: SampleFederation, hana: httpx.Client) -> None:
    stage.run("create node shared --label a=1 --label b=1", HARBOUR)
    preview = send(hana, hana.get("/do/edit-node?name=nodes/shared"), {"label": "a=2\nb=1"})
    stage.run("label node shared b=3", HARBOUR)
    again = send(hana, preview)
    assert "changed this node while you were editing: Labels" in again.text
    assert node_spec(stage, "shared")["labels"] == {"a": "1", "b": "3"}
    send(hana, again)
    assert node_spec(stage, "shared")["labels"] == {"a": "2", "b": "3"}


def test_deletion_detects_a_concurrent_change(stage: SampleFederation, hana: httpx.Client) -> None:
    assert "The policy was created" in do(hana, CREATE, TRIAL).text
    deletion = hana.get(f"/do/delete-policy?name={NAME}")
    stage.run(f"set policy {HARBOUR}/trial --priority 7", HARBOUR)
    assert "has changed since you loaded this page" in send(hana, deletion).text
    assert "was deleted" in send(hana, hana.get(deletion.url)).text


def test_access_is_granted_changed_and_revoked_at_a_disconnected_site(stage: SampleFederation) -> None:
    mia, listed = stage.http(MINE_ADMIN), f"/domains/{MINE}/role-bindings"
    create = f"/do/create-role-binding?domain={MINE}"
    do(mia, create, {"member": "user:noor", "role": "fleet-admin"})
    assert "noor" not in mia.get(listed).text
    name = do(mia, create, {"member": "user:noor", "role": "viewer"}).url.path[1:]
    do(mia, f"/do/edit-role-binding?name={name}", {"role": "operator"})
    assert "operator user:noor" in visible_text(mia.get(listed))
    preview = mia.get(f"/do/delete-role-binding?name={name}")
    assert f"user:noor will lose the role operator in {MINE}" in visible_text(preview)
    send(mia, preview)
    assert "noor" not in mia.get(listed).text


def test_rejected_preview_is_audited_only_for_a_missing_permission(stage: SampleFederation) -> None:
    for person in (stage.person(HARBOUR_ADMIN), stage.person("stranger", HARBOUR)):
        person.ask("create-policy", domain=HARBOUR, id="peek", version="app=1", wave="101%")
    entries = stage.run(f"get audit --resource domains/{HARBOUR}/policies/peek", HARBOUR)["entries"]
    assert all("user:stranger" in str(entry) for entry in entries)
    assert sum("CreatePolicy" in str(entry) for entry in entries) == 1


def test_viewer_is_offered_no_write_actions(stage: SampleFederation) -> None:
    page = stage.http(VIEWER).get(f"/domains/{HARBOUR}/policies").text
    assert "<button disabled>Create policy" in page
    assert "/do/" not in page


async def test_a_new_resource_gets_its_list_and_its_form(
    stage: SampleFederation, hana: httpx.Client, monkeypatch: pytest.MonkeyPatch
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
        app = create_app(KeyAuthenticator(Console(client, renderer), renderer, "key"))
        async with httpx.AsyncClient(
            transport=httpx.ASGITransport(app), base_url="http://127.0.0.1", follow_redirects=True
        ) as browser:
            await browser.get("/?key=key")
            assert "Presets" in (await browser.get(f"/domains/{HARBOUR}/more")).text
            page = await browser.get(f"/do/create-preset?domain={HARBOUR}")
            assert "Flavour How it tastes. Reason" in visible_text(page)
            for typed in ({"id": "trial", "flavour": "mint"}, {}):
                page = await browser.post(page.url.path, data=form_fields(page) | typed)
            listed = visible_text(await browser.get(f"/domains/{HARBOUR}/presets"))
    assert "Create preset" in listed
    assert "trial mint" in listed


def test_authority_transfer_of_a_disconnected_zone_waits_and_can_be_cancelled(stage: SampleFederation) -> None:
    person, form = stage.person(REGION_ADMIN), {"domain": MINE, "to": f"{REGION}-control"}
    asked = person.ask("transfer-authority", **form)
    assert f"New master-of-record {REGION}-control" in asked
    assert "will remain pending until it reconnects" in asked
    try:
        assert f"pending until {MINE}-control releases" in person.do("transfer-authority", **form)
    finally:
        cancelled = person.do("cancel-transfer", domain=MINE, to=f"{MINE}-control")
    assert f"cancelled: {MINE}-control remains the master-of-record" in cancelled


# A real machine joins with the command that the console shows, and the console follows its log.


def enrollment(stage: SampleFederation, node: str) -> enrollment_pb2.Enrollment:
    request = enrollment_pb2.GetEnrollmentRequest(name=f"domains/{HARBOUR}/enrollments/{node}")
    return stage.client(HARBOUR_ADMIN).call(request).enrollment


def tunnels_ended(stage: SampleFederation) -> int:
    request = audit_pb2.ListAuditEntriesRequest(domain=HARBOUR, reason="TUNNEL_CLOSED")
    return len(stage.client(HARBOUR_ADMIN).fetch_all(request).entries)


@pytest.fixture(scope="module")
def log(stage: SampleFederation, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Path]:
    """The log "shop" of a node that was added in the console."""
    directory = tmp_path_factory.mktemp(KIOSK)
    log, config = directory / "shop.log", directory / "node.toml"
    log.write_text("<b>opened</b>\x1b[2J\n")
    config.write_text(f'[tunnels]\nlogs = {{ shop = "{log}" }}\n')
    shown = stage.person(HARBOUR_ADMIN).do("add-node", domain=HARBOUR, node=KIOSK)
    (line,) = re.findall(r"echo .* --token-file -", shown)
    agent = [sys.executable, "-m", "souverix.node.main"]
    here = ["--config", str(config), "--state-dir", str(directory / "state")]
    line = line.replace("sudo souverix-node", " ".join(agent))
    subprocess.run(["sh", "-c", f'{line} --no-start "$@"', "sh", *here], check=True, timeout=DEADLINE_S)
    stage.federation.start_program(KIOSK, [*agent, "run", *here])
    stage.run(f"create role-binding {HARBOUR}/kiosk --role log-reader --member user:{ADMIN}", HARBOUR)
    wait_until(lambda: stage.count(f"id = {KIOSK} mode = LIVE OR mode = DELAYED", HARBOUR), "the new node")
    yield log
    stage.federation.processes.pop(f"agent/{KIOSK}").stop()
    stage.run(f"delete role-binding {HARBOUR}/kiosk", HARBOUR)
    stage.client(HARBOUR_ADMIN).call(node_pb2.DeleteNodeRequest(name=f"nodes/{KIOSK}"))


def test_token_is_shown_once_and_never_appears_in_a_url(stage: SampleFederation) -> None:
    http = stage.http(HARBOUR_ADMIN)
    form = form_fields(http.get(f"/do/add-node?domain={HARBOUR}")) | {"node": "once"}
    first, again = (http.post("/do/add-node", data=form) for _ in range(2))
    (secret,) = re.findall(rf"{HARBOUR}\.\w+\.(\w{{64}})", first.text)
    assert (first.history, first.headers["Cache-Control"]) == ([], "no-store")
    assert secret not in str(first.headers) + again.text
    tokens = stage.client(HARBOUR_ADMIN).fetch_all(enrollment_pb2.ListJoinTokensRequest(domain=HARBOUR))
    assert sum(token.spec.node == "once" for token in tokens.tokens) == 1


def test_only_the_machines_that_were_shown_are_approved(stage: SampleFederation) -> None:
    http, person = stage.http(HARBOUR_ADMIN), stage.person(HARBOUR_ADMIN)
    nodes = ("till-1", "till-2", "till-3")
    stage.request_enrollment(HARBOUR, *nodes)
    seen = [enrollment(stage, node) for node in nodes]
    page = http.get("/do/approve-enrollment", params={"name": [entry.name for entry in seen]})
    assert all(entry.key_fingerprint in page.text for entry in seen)

    # Meanwhile, another machine requests enrollment under one of the names.
    assert "Rejected 1 machine" in person.do("reject-enrollment", name=seen[2].name)
    (stage.federation.directory / "till-3").rename(stage.federation.directory / "rejected")
    stage.request_enrollment(HARBOUR, "till-3")
    page = http.post("/do/approve-enrollment", data=form_fields(page))
    assert "No changes were made" in visible_text(page)
    http.post("/do/approve-enrollment", data=form_fields(page))
    assert [bool(enrollment(stage, node).decide_principal) for node in nodes] == [True, True, False]
    person.do("reject-enrollment", name=seen[2].name)


def test_log_streams_without_javascript_until_the_role_is_revoked(stage: SampleFederation, log: Path) -> None:
    person, page = stage.person(HARBOUR_ADMIN), f"/nodes/{KIOSK}/logs?log=shop"
    binding, ended = f"role-binding {HARBOUR}/shop", tunnels_ended(stage)
    assert "You need the log reader role" in person.read(page)
    stage.run(f"create {binding} --role log-reader --member user:{HARBOUR_ADMIN}", HARBOUR)
    wait_until(lambda: "<b>opened</b>\\x1b[2J" in person.read(page), "the first line, as text")
    with log.open("a") as file:
        file.write("sold out\n")
    wait_until(lambda: "sold out" in person.read(page), "the new line")
    stage.run(f"delete {binding}", HARBOUR)
    assert "sold out" not in person.read(page)
    wait_until(lambda: tunnels_ended(stage) > ended, "the end of the tunnel")


@pytest.fixture
async def reader(stage: SampleFederation, log: Path) -> AsyncIterator[AsyncClient]:
    async with AsyncClient(stage.client(ADMIN, HARBOUR).context) as client:
        yield client


async def wait_for_page_log(client: AsyncClient, **query: str) -> Any:
    """Returns the log of a page, once the node has answered."""
    async with asyncio.timeout(DEADLINE_S):
        while True:
            values = (await logs.show_log(client, {"node": KIOSK}, {"log": "shop", **query})).values
            if values["text"] or values["log"].end_reason:
                return values["log"]


@pytest.mark.parametrize("cause", ["window", "sign-out"])
async def test_windows_share_a_tunnel_that_closes_with_them_or_on_sign_out(
    stage: SampleFederation, reader: AsyncClient, monkeypatch: pytest.MonkeyPatch, cause: str
) -> None:
    monkeypatch.setattr(logs, "IDLE_S", 2 * DEADLINE_S)
    shown = await wait_for_page_log(reader)
    assert shown is await wait_for_page_log(reader)
    ended = tunnels_ended(stage)
    if cause == "window":
        monkeypatch.setattr(logs, "IDLE_S", 0.01)
        await shown.text()
    else:
        await reader.close()
    await asyncio.to_thread(wait_until, lambda: tunnels_ended(stage) > ended, "the tunnel's end")
    assert shown.task.done()


async def test_log_streams_are_limited_and_reopen_only_on_request(
    reader: AsyncClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    for name, limit in {"MAX_SHOWN_BYTES": 4, "MAX_READ_BYTES": 8, "MAX_LOGS": 2}.items():
        monkeypatch.setattr(logs, name, limit)
    shown = await wait_for_page_log(reader)
    assert "missing" in (await wait_for_page_log(reader, log="missing")).end_reason
    assert "read limit of 8 B" in shown.end_reason
    assert len(await shown.text()) == 4
    with pytest.raises(BadInput, match=r"too many open logs \(limit 2\)"):
        await wait_for_page_log(reader, log="third")
    assert shown is await wait_for_page_log(reader)
    again = await wait_for_page_log(reader, after=shown.id)
    assert shown is not again is await wait_for_page_log(reader, after=shown.id)


def test_token_form_points_to_the_controller_that_can_create_the_token(stage: SampleFederation) -> None:
    assert f"Only the controller for domain {MINE} can enroll" in stage.person().ask("add-node", domain=MINE)
    stage.run(f"create domain shed --parent {HARBOUR}", HARBOUR)
    page = stage.person(HARBOUR_ADMIN).ask("add-node", domain="shed")
    stage.run("delete domain shed", HARBOUR)
    assert "shed has no controller of its own" in page
