"""Exporting, downloading, uploading, reviewing and importing bundles in the console."""

import random
import re
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import httpx
import pytest
from starlette.requests import Request

from controller.features.peers import bundles
from souverix.client import AsyncClient, Context
from souverix.console.app import Console, Renderer
from souverix.console.authentication import KeyAuthenticator
from souverix.console.bundles import handlers, spool
from souverix.console.bundles.transfers import IDLE_TTL_S, MAX_TRANSFERS
from souverix.console.routes import create_app
from souverix.trust.documents import sha256_digest
from tests.fleet.fleet import Controller, Fleet
from tests.fleet.node_config import config_file, delivered_config
from tests.fleet.replication import audit_entries, create_policy, policy_versions, stream_heads
from tests.process.console.consoles import visible_text
from tests.support.small_disk import MIB

_RENDERER = Renderer()


class _SessionPerHeader(KeyAuthenticator):
    """Gives one user several sessions, as a shared console does."""

    def session_key(self, request: Request) -> str:
        return request.headers.get("Session", "")


class Browser:
    """A user of one controller's console."""

    def __init__(self, fleet: Fleet, controller: Controller, user: str) -> None:
        self._run = fleet.clock.run
        context = Context(server=controller.address, tls=str(fleet.credentials_of(user)))
        self.console = Console(AsyncClient(context), _RENDERER)
        app = create_app(_SessionPerHeader(self.console, _RENDERER, "key"))
        self._http = httpx.AsyncClient(
            transport=httpx.ASGITransport(app), base_url="http://127.0.0.1", follow_redirects=True
        )
        self.get("/?key=key")

    def close(self) -> None:
        async def close() -> None:
            self.console.transfers.discard_session("")
            await self._http.aclose()
            await self.console.client.close()

        self._run(close())

    def get(self, path: str, **options: Any) -> httpx.Response:
        return self._run(self._http.get(path, **options))

    def post(self, path: str, form: dict[str, str] | None = None, **options: Any) -> httpx.Response:
        data = {"token": self.console.form_token, **(form or {})}
        return self._run(self._http.post(path, data=data, **options))

    def post_raw(self, path: str, content: bytes, headers: httpx.Headers) -> httpx.Response:
        headers = httpx.Headers({"Content-Type": headers["Content-Type"]})
        return self._run(self._http.post(path, content=content, headers=headers))

    def export(self, to: Controller, form: dict[str, str] | None = None) -> httpx.Response:
        return self.post("/bundles/export", {"to": to.id, **(form or {})})

    def download(self, page: httpx.Response, directory: Path) -> list[Path]:
        """Saves the files that an export's page links to."""
        paths = []
        for link in re.findall(r'href="([^"]+)" download', page.text):
            response = self.get(link)
            paths.append(directory / response.headers["Content-Disposition"].partition("''")[2])
            paths[-1].write_bytes(response.content)
        return paths

    def upload(self, *paths: Path, **form: str) -> httpx.Response:
        files = [("files", (path.name, path.read_bytes())) for path in paths]
        return self.post("/bundles/upload", form, files=files)

    def confirm(self, review: httpx.Response, form: dict[str, str] | None = None) -> httpx.Response:
        return self.post(f"{review.url.path}/import", form)


OpenConsole = Callable[..., Browser]


@pytest.fixture
def open_console(fleet: Fleet, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[OpenConsole]:
    monkeypatch.setenv("TMPDIR", str(tmp_path))
    monkeypatch.setattr(spool, "MIN_FREE_BYTES", 0)
    monkeypatch.setattr(handlers, "WAIT_S", 60)
    with ExitStack() as stack:

        def open_at(controller: Controller, user: str = "") -> Browser:
            browser = Browser(fleet, controller, user or controller.admin)
            stack.callback(browser.close)
            return browser

        yield open_at


@pytest.fixture
def island(fleet: Fleet) -> Controller:
    island = fleet.add_air_gapped_controller("island")
    fleet.root.send_bundle(island)
    fleet.advance(seconds=1)
    return island


def create_release(root: Controller, payload: Path) -> str:
    """Creates a policy for a release of 5 MiB, and returns the payload's digest."""
    payload.write_bytes(random.Random(1).randbytes(5 * MIB))
    root.ctl(
        *("create", "artifact", "global/gateway", "--kind", "package", "--payload", payload),
        *("--component", "gateway", "--component-version", "7.1"),
    )
    root.ctl("create policy global/release --version gateway=7.1 --yes")
    return sha256_digest(payload.read_bytes())


def test_a_bundle_with_several_volumes_makes_a_round_trip(
    fleet: Fleet, island: Controller, open_console: OpenConsole, tmp_path: Path
) -> None:
    root = fleet.root
    at_root, at_island = open_console(root), open_console(island)
    digest = create_release(root, tmp_path / "gateway.bin")
    assert "/domains/island/bundles" in at_root.get("/domains/island").text
    assert f'"{island.id}" selected' in at_root.get("/domains/island/bundles").text

    export = at_root.export(island, {"volume-size": "4MiB", "reason": "quarterly release"})
    assert all(text in visible_text(export) for text in ("Policies 1: release", digest))
    assert "quarterly release" in str(audit_entries(root, "ExportBundle"))
    first, *others = at_root.download(export, tmp_path)

    incomplete = at_island.upload(*others)
    assert "earlier data is missing, such as volume 1 of" in visible_text(incomplete)
    at_island.confirm(incomplete)
    review = at_island.upload(*others, first)
    assert all(text in visible_text(review) for text in ("policy release", "gateway 7.1", root.admin))
    assert policy_versions(island, "global") == {}

    assert "changes were imported" in at_island.confirm(review).text
    assert "release" in policy_versions(island, "global")
    assert "PRESENT" in island.ctl("get payload", digest).out

    create_policy(island, "island/local")
    review = at_root.upload(*at_island.download(at_island.export(root), tmp_path))
    assert "policy local" in visible_text(review)
    at_root.confirm(review)
    assert "local" in policy_versions(root, "island")


def test_a_new_site_imports_its_first_bundle(fleet: Fleet, open_console: OpenConsole) -> None:
    island = fleet.add_air_gapped_controller("island")
    fleet.root.ctl("create policy global/sip --config app:port=1 --soak-time 1s --yes")
    fleet.advance(seconds=5)
    browser = open_console(island)

    assert "/domains/island/bundles" in browser.get("/").text
    assert "Upload and review" in browser.get("/domains/island/bundles").text
    review = browser.upload(*fleet.root.export_bundle(island))

    assert "Paused at this site: sip" in visible_text(browser.confirm(review, {"pause-rollouts": "yes"}))
    node = fleet.add_node("i1", island)
    fleet.advance(seconds=30)
    assert "PAUSED" in island.ctl("rollout status global/sip").out
    island.ctl("rollout resume global/sip")
    fleet.advance(seconds=30)
    assert delivered_config(node) == {"port": 1}


def test_the_export_warns_about_a_missing_payload(
    fleet: Fleet, island: Controller, open_console: OpenConsole, tmp_path: Path
) -> None:
    digest = create_release(fleet.root, tmp_path / "gateway.bin")
    fleet.root.ctl("delete payload", digest, "--force")

    assert f"needs payload {digest}" in open_console(fleet.root).export(island).text


def test_invalid_export_settings_are_explained(fleet: Fleet, island: Controller, open_console: OpenConsole) -> None:
    browser = open_console(fleet.root)

    form = browser.export(island, {"volume-size": "large"})
    assert "Invalid size" in form.text
    assert 'value="large"' in form.text
    assert "at most 366 days" in browser.export(island, {"valid-for": "400d"}).text


def test_invalid_files_are_explained_and_change_nothing(
    fleet: Fleet, island: Controller, open_console: OpenConsole, tmp_path: Path
) -> None:
    create_policy(fleet.root, "global/sip")
    [foreign] = island.export_bundle(fleet.root)
    [expired] = fleet.root.export_bundle(island, "--valid-for", "1s")
    [valid] = fleet.root.export_bundle(island)
    content = valid.read_bytes()
    corrupt, other = tmp_path / "corrupt.svxb", tmp_path / "<b>notes.txt"
    corrupt.write_bytes(content[:-10] + bytes([content[-10] ^ 1]) + content[-9:])
    other.write_text("not a bundle")
    fleet.advance(seconds=2)
    browser = open_console(island)
    island.admin = fleet.root.admin  # May read the root's streams.
    before = stream_heads(island, "global")

    for files, message in (
        ([foreign], "was exported for"),
        ([expired], "bundle expired at"),
        ([other], "no bundle header"),
        ([corrupt], "corrupt.svxb: bundle rejected"),
        ([foreign], foreign.name),
    ):
        review = browser.upload(*files)
        assert message in visible_text(review)
        assert "/import" not in review.text
        assert "<b>" not in review.text
        browser.confirm(review)
        assert stream_heads(island, "global") == before


def test_a_controller_without_space_is_explained(
    fleet: Fleet, island: Controller, open_console: OpenConsole, monkeypatch: pytest.MonkeyPatch
) -> None:
    bundle = fleet.root.export_bundle(island)
    monkeypatch.setattr(bundles, "shutil", Mock(disk_usage=lambda _: Mock(free=0)))
    assert "enough disk space" in open_console(island).upload(*bundle).text


def test_old_damaged_and_foreign_files_on_the_same_drive_are_skipped(
    fleet: Fleet, island: Controller, open_console: OpenConsole
) -> None:
    files = island.export_bundle(fleet.root) + fleet.root.export_bundle(island, "--valid-for", "1s")
    [empty], [truncated] = fleet.root.export_bundle(island), fleet.root.export_bundle(island)
    empty.write_bytes(b"")
    truncated.write_bytes(truncated.read_bytes()[:-100])
    fleet.advance(seconds=2)
    create_policy(fleet.root, "global/sip")
    browser = open_console(island)

    review = browser.upload(*files, empty, truncated, *fleet.root.export_bundle(island))
    for file in (files[1], truncated):
        assert f"{file.name}: a newer bundle replaces it" in visible_text(review)
    assert f"{empty.name}: its content is unknown" in visible_text(review)
    assert 'class="alert verbatim"' not in review.text
    assert f"skipped, addressed to {fleet.root.id}" in review.text
    browser.confirm(review)

    assert "sip" in policy_versions(island, "global")


def test_only_the_reviewed_upload_is_imported_and_only_once(
    fleet: Fleet, island: Controller, open_console: OpenConsole, tmp_path: Path
) -> None:
    browser, reviews = open_console(island), []
    for policy in ("first", "second"):
        create_policy(fleet.root, f"global/{policy}")
        [bundle] = fleet.root.export_bundle(island)
        reviews.append(browser.upload(bundle.replace(tmp_path / "same-name.svxb")))
    import_count = len(audit_entries(island, "ImportBundle"))

    browser.confirm(reviews[0])
    browser.confirm(reviews[0])

    assert policy_versions(island, "global") == {"first": "v1"}
    assert len(audit_entries(island, "ImportBundle")) == import_count + 1


def test_a_bundle_is_imported_with_rollouts_paused(fleet: Fleet, island: Controller, open_console: OpenConsole) -> None:
    node = fleet.add_node("i1", island)
    island.ctl("create domain hall --parent island")
    island.send_bundle(fleet.root)
    fleet.root.ctl("create policy hall/base --config app:level=1 --yes")
    fleet.root.ctl("create policy global/sip --config app:port=1 --soak-time 1s --yes")
    fleet.advance(seconds=30)
    browser = open_console(island)

    review = browser.upload(*fleet.root.export_bundle(island))
    assert "Import with rollouts paused" in review.text
    assert re.search("cannot be paused, .*: base", visible_text(review))
    result = browser.confirm(review, {"pause-rollouts": "yes"})
    fleet.advance(seconds=60)

    assert "Paused at this site: sip" in visible_text(result)
    assert not config_file(node).exists()
    [rollout] = re.findall(r'Paused at this site: <a href="([^"]+)"', result.text)
    assert "Resume" in visible_text(browser.get(rollout))


def test_an_operator_can_import_but_not_pause(fleet: Fleet, island: Controller, open_console: OpenConsole) -> None:
    operator = fleet.add_user("olga", "operator")
    fleet.root.send_bundle(island)
    fleet.root.ctl("create policy global/sip --config app:port=1 --soak-time 1s --yes")
    browser = open_console(island, operator)

    review = browser.upload(*fleet.root.export_bundle(island))
    assert "requires the domain admin role" in review.text
    browser.confirm(review, {"pause-rollouts": "yes"})
    assert policy_versions(island, "global") == {}

    assert "changes were imported" in browser.confirm(review).text


def test_a_transfer_needs_its_session_and_the_form_token(
    fleet: Fleet, island: Controller, open_console: OpenConsole
) -> None:
    create_policy(fleet.root, "global/sip")
    [bundle] = fleet.root.export_bundle(island)
    browser, other_session = open_console(island), {"Session": "other"}
    review, export = browser.upload(bundle).url.path, browser.export(fleet.root).url.path

    for path in (review, f"{review}/progress", f"{export}/files/1"):
        assert browser.get(path).is_success
        assert browser.get(path, headers=other_session).status_code == 404
    for path in (f"{review}/import", f"{review}/discard"):
        assert browser.post(path, headers=other_session).status_code == 404
    for path in (f"{review}/import", f"{review}/discard", "/bundles/export"):
        assert browser.post(path, {"token": "forged", "to": fleet.root.id}).status_code == 403
    assert browser.upload(bundle, token="forged").status_code == 403

    assert len(browser.console.transfers.list_session("")) == 2
    assert policy_versions(island, "global") == {}


def test_a_viewer_can_neither_export_nor_upload(fleet: Fleet, island: Controller, open_console: OpenConsole) -> None:
    browser = open_console(fleet.root, fleet.add_user("vera", "viewer"))

    assert "do not have permission" in browser.get("/domains/global/bundles").text
    assert browser.upload(*island.export_bundle(fleet.root)).status_code == 403
    assert browser.console.transfers.list_session("") == []
    export = browser.export(island)
    assert "The export failed" in export.text
    assert browser.get(f"{export.url.path}/files/1").status_code == 403


def test_transfers_are_limited_in_number_and_lifetime(
    fleet: Fleet, island: Controller, open_console: OpenConsole
) -> None:
    browser = open_console(fleet.root)

    oldest, discarded, *others = (browser.export(island).url.path for _ in range(MAX_TRANSFERS + 1))
    browser.post(f"{discarded}/discard")
    assert [browser.get(path).status_code for path in (oldest, discarded)] == [404, 404]
    assert all(browser.get(path).is_success for path in others)

    fleet.clock.block(seconds=IDLE_TTL_S)
    fleet.advance(seconds=1)
    assert browser.console.transfers.list_session("") == []


@pytest.mark.parametrize(
    ("limit", "value", "message"),
    [
        ("MAX_SPOOL_BYTES", 100, "at most 100 B"),
        ("MAX_FILES", 1, "at most 1 files"),
        ("MIN_FREE_BYTES", 2**62, "enough free space"),
    ],
)
def test_an_upload_beyond_a_limit_is_discarded(
    fleet: Fleet, open_console: OpenConsole, monkeypatch: pytest.MonkeyPatch, limit: str, value: int, message: str
) -> None:
    monkeypatch.setattr(spool, limit, value)
    browser = open_console(fleet.root)

    response = browser.upload(Path(__file__), Path(__file__))

    assert response.status_code == 400
    assert message in response.text
    assert browser.console.transfers.list_session("") == []


def test_an_interrupted_upload_is_discarded(fleet: Fleet, open_console: OpenConsole) -> None:
    browser = open_console(fleet.root)
    form = {"token": browser.console.form_token}
    request = httpx.Request("POST", "http://host", data=form, files={"files": ("a.svxb", b"x" * 99)})

    response = browser.post_raw("/bundles/upload", request.read()[:-50], request.headers)

    assert "upload was interrupted" in response.text
    assert browser.console.transfers.list_session("") == []
