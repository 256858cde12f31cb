"""A release crosses an air gap in a real browser, and the site's return bundle comes back the same way."""

import random
import re
from pathlib import Path

from axe_playwright_python.base import AXE_SCRIPT
from playwright.sync_api import Browser, Page, expect

from tests.process.console.consoles import run_console
from tests.process.console.windows import BARRIERS, open_console_page
from tests.process.ctl import Ctl
from tests.process.updated_nodes import TOP
from tests.support.small_disk import MIB
from tools.lab.federation import LocalFederation
from tools.lab.layout import DomainPlan


def check_accessibility(page: Page) -> None:
    page.evaluate(AXE_SCRIPT)
    assert not page.evaluate(BARRIERS), page.url


def open_bundles(page: Page) -> None:
    page.get_by_role("navigation", name="Menu").get_by_role("link", name="Bundles").click()
    expect(page.get_by_role("heading", name="Import a bundle")).to_be_visible()


def export(page: Page, directory: Path) -> list[Path]:
    """Exports a bundle for the controller's only peer, and downloads its volumes."""
    open_bundles(page)
    page.get_by_text("Advanced settings").click()
    page.get_by_label("Volume size").fill("8MiB")
    check_accessibility(page)
    page.get_by_role("button", name="Export").click()
    expect(page.get_by_role("heading", name="Download")).to_be_visible()
    check_accessibility(page)
    paths = []
    for link in page.get_by_role("link", name=".svxb").all():
        with page.expect_download() as download:
            link.click()
        paths.append(directory / download.value.suggested_filename)
        download.value.save_as(paths[-1])
    return paths


def upload(page: Page, paths: list[Path]) -> None:
    page.get_by_label("Bundle files").set_input_files(paths)
    page.get_by_role("button", name="Upload and review").click()


def confirm(page: Page, button: str = "Import") -> None:
    page.get_by_role("button", name=button, exact=True).click()
    expect(page.get_by_role("status")).to_contain_text("changes were imported")
    check_accessibility(page)


def test_a_release_is_exported_reviewed_and_imported(browser: Browser, tmp_path: Path) -> None:
    plans = [TOP, DomainPlan("island", "global", log="sqlite", sync_mode="manual", air_gapped=True)]
    payload, corrupt = tmp_path / "gateway.bin", tmp_path / "corrupt.svxb"
    payload.write_bytes(random.Random(1).randbytes(20 * MIB))
    with LocalFederation(tmp_path / "federation", plans) as federation:
        federation.start_all()
        root, island = Ctl.at(federation, "global"), Ctl.at(federation, "island")
        root(
            *("create", "artifact", "global/gateway", "--kind", "package"),
            *("--component", "gateway", "--component-version", "7.1", "--payload", str(payload)),
        )
        root("create", "policy", "global/release", "--version=gateway=7.1", "--soak-time=1s", "--yes")
        with (
            run_console(root) as root_address,
            run_console(island) as island_address,
            open_console_page(browser, root_address) as at_root,
            open_console_page(browser, island_address) as at_island,
        ):
            first, *others = export(at_root, tmp_path)
            assert others

            corrupt.write_bytes(first.read_bytes()[:-1])
            check_accessibility(at_island)
            at_island.get_by_role("link", name="Import a bundle").click()
            upload(at_island, [corrupt, *others])
            expect(at_island.get_by_text(f"{corrupt.name}: skipped")).to_contain_text("truncated")
            expect(at_island.locator("main .alert")).to_contain_text("missing, such as volume 1 of")
            check_accessibility(at_island)

            at_island.get_by_role("button", name="Close").click()
            unrelated, lost = tmp_path / "empty.svxb", tmp_path / "global-control-to-island-control-0.svxb"
            unrelated.touch()
            lost.touch()
            upload(at_island, [corrupt, lost, unrelated, first, *others])
            review = at_island.locator("main")
            expect(review).to_contain_text(f"{lost.name}: its content is unknown")
            expect(at_island.get_by_text("a newer bundle replaces it")).to_contain_text([corrupt.name])
            expect(review).not_to_contain_text(re.compile(f"{unrelated.name}: a newer|BUNDLE_|_BUNDLE"))

            at_island.get_by_role("button", name="Discard").click()
            upload(at_island, [first, *others])
            expect(at_island.get_by_role("row", name="gateway 7.1").first).to_be_visible()
            check_accessibility(at_island)
            confirm(at_island, "Import with rollouts paused")
            expect(at_island.get_by_text("Paused at this site: release")).to_be_visible()
            assert "release" in island("get", "policies", "--domain", "global").out

            island("create", "policy", "island/local", "--config", "gateway:port=1", "--yes")
            open_bundles(at_root)
            upload(at_root, export(at_island, tmp_path))
            expect(at_root.get_by_role("row", name="policy local").first).to_be_visible()
            confirm(at_root)
            assert "local" in root("get", "policies", "--domain", "island").out
