"""A real machine joins by the line that the console shows, and its log is followed."""

from __future__ import annotations

import asyncio
import re
import subprocess
import sys
from collections.abc import AsyncIterator, Iterator
from pathlib import Path
from typing import Any

import pytest

from souverix.client import AsyncClient, BadInput
from souverix.console.pages import logs
from souverix.v1 import audit_pb2, enrollment_pb2, node_pb2
from tests.console.consoles import fields_in, text_of
from tests.console.stage import ADMIN, HARBOUR, HARBOUR_ADMIN, MINE, Stage
from tools.lab.waiting import DEADLINE_S, wait_until

pytestmark = [pytest.mark.system, pytest.mark.timeout(300)]

KIOSK = "kiosk-1"


def enrollment(stage: Stage, node: str) -> enrollment_pb2.Enrollment:
    request = enrollment_pb2.GetEnrollmentRequest(name=f"domains/{HARBOUR}/enrollments/{node}")
    return stage.client(HARBOUR_ADMIN).call(request).enrollment


def tunnels_ended(stage: Stage) -> int:
    request = audit_pb2.ListAuditEntriesRequest(domain=HARBOUR, reason="TUNNEL_ENDED")
    return len(stage.client(HARBOUR_ADMIN).fetch_all(request).entries)


@pytest.fixture(scope="module")
def log(stage: Stage, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Path]:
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
    subprocess.run(
        ["sh", "-c", f'{line} --no-start "$@"', "sh", *here], check=True, timeout=DEADLINE_S
    )
    stage.federation.start_program(KIOSK, [*agent, "run", *here])
    stage.run(
        f"create role-binding {HARBOUR}/kiosk --role log-reader --member user:{ADMIN}", HARBOUR
    )
    wait_until(
        lambda: stage.count(f"id = {KIOSK} mode = LIVE OR mode = DELAYED", HARBOUR), "the new node"
    )
    yield log
    stage.federation.processes.pop(f"agent/{KIOSK}").stop()
    stage.run(f"delete role-binding {HARBOUR}/kiosk", HARBOUR)
    stage.client(HARBOUR_ADMIN).call(node_pb2.DeleteNodeRequest(name=f"nodes/{KIOSK}"))


def test_a_token_is_shown_once_and_is_in_no_address(stage: Stage) -> None:
    http = stage.http(HARBOUR_ADMIN)
    form = fields_in(http.get(f"/do/add-node?domain={HARBOUR}")) | {"node": "once"}
    first, again = (http.post("/do/add-node", data=form) for _ in range(2))
    (secret,) = re.findall(rf"{HARBOUR}\.\w+\.(\w{{64}})", first.text)
    assert (first.history, first.headers["Cache-Control"]) == ([], "no-store")
    assert secret not in str(first.headers) + again.text
    tokens = stage.client(HARBOUR_ADMIN).fetch_all(
        enrollment_pb2.ListJoinTokensRequest(domain=HARBOUR)
    )
    assert sum(each.spec.node == "once" for each in tokens.tokens) == 1


def test_only_the_machines_that_were_shown_are_approved(stage: Stage) -> None:
    http, person = stage.http(HARBOUR_ADMIN), stage.person(HARBOUR_ADMIN)
    nodes = ("till-1", "till-2", "till-3")
    stage.request_enrollment(HARBOUR, *nodes)
    seen = [enrollment(stage, each) for each in nodes]
    page = http.get("/do/approve-enrollment", params={"name": [each.name for each in seen]})
    assert all(each.key_fingerprint in page.text for each in seen)

    # Meanwhile, another machine asks under one of the names.
    assert "Rejected 1 machine" in person.do("reject-enrollment", name=seen[2].name)
    (stage.federation.directory / "till-3").rename(stage.federation.directory / "rejected")
    stage.request_enrollment(HARBOUR, "till-3")
    page = http.post("/do/approve-enrollment", data=fields_in(page))
    assert "Nothing was done" in text_of(page)
    http.post("/do/approve-enrollment", data=fields_in(page))
    assert [bool(enrollment(stage, each).decide_principal) for each in nodes] == [True, True, False]
    person.do("reject-enrollment", name=seen[2].name)


def test_a_log_is_followed_without_a_script_while_the_role_lasts(stage: Stage, log: Path) -> None:
    person, page = stage.person(HARBOUR_ADMIN), f"/nodes/{KIOSK}/logs?log=shop"
    binding, ended = f"role-binding {HARBOUR}/shop", tunnels_ended(stage)
    assert "You need the role" in person.read(page)
    stage.run(f"create {binding} --role log-reader --member user:{HARBOUR_ADMIN}", HARBOUR)
    wait_until(lambda: "<b>opened</b>\\x1b[2J" in person.read(page), "the first line, as text")
    with log.open("a") as file:
        file.write("sold out\n")
    wait_until(lambda: "sold out" in person.read(page), "the new line")
    stage.run(f"delete {binding}", HARBOUR)
    assert "sold out" not in person.read(page)
    wait_until(lambda: tunnels_ended(stage) > ended, "the end of the tunnel")


@pytest.fixture
async def reader(stage: Stage, log: Path) -> AsyncIterator[AsyncClient]:
    async with AsyncClient(stage.client(ADMIN, HARBOUR).context) as client:
        yield client


async def followed(client: AsyncClient, **query: str) -> Any:
    """Returns the log of a page, once the node has answered."""
    async with asyncio.timeout(DEADLINE_S):
        while True:
            values = (await logs.show_log(client, {"node": KIOSK}, {"log": "shop", **query})).values
            if values["text"] or values["log"].end_reason:
                return values["log"]


@pytest.mark.parametrize("cause", ["window", "sign-out"])
async def test_windows_share_a_tunnel_that_ends_with_them_or_with_the_sign_out(
    stage: Stage, reader: AsyncClient, monkeypatch: pytest.MonkeyPatch, cause: str
) -> None:
    monkeypatch.setattr(logs, "IDLE_S", 2 * DEADLINE_S)
    shown = await followed(reader)
    assert shown is await followed(reader)
    ended = tunnels_ended(stage)
    if cause == "window":
        monkeypatch.setattr(logs, "IDLE_S", 0.01)
        await shown.text()
    else:
        await reader.close()
    await asyncio.to_thread(wait_until, lambda: tunnels_ended(stage) > ended, "the tunnel's end")
    assert shown.task.done()


async def test_logs_are_bounded_and_open_again_only_on_request(
    reader: AsyncClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    for name, limit in {"MAX_SHOWN_BYTES": 4, "MAX_READ_BYTES": 8, "MAX_LOGS": 2}.items():
        monkeypatch.setattr(logs, name, limit)
    shown = await followed(reader)
    assert "missing" in (await followed(reader, log="missing")).end_reason
    assert "at most 8 B" in shown.end_reason
    assert len(await shown.text()) == 4
    with pytest.raises(BadInput, match="already follow 2"):
        await followed(reader, log="third")
    assert shown is await followed(reader)
    again = await followed(reader, after=shown.id)
    assert shown is not again is await followed(reader, after=shown.id)


def test_a_token_that_cannot_be_made_here_says_where(stage: Stage) -> None:
    assert f"Only the controller of {MINE} enrolls" in stage.person().ask("add-node", domain=MINE)
    stage.run(f"create domain shed --parent {HARBOUR}", HARBOUR)
    page = stage.person(HARBOUR_ADMIN).ask("add-node", domain="shed")
    stage.run("delete domain shed", HARBOUR)
    assert "shed has no controller of its own" in page
