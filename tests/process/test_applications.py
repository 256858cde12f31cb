"""Policies, commands and rollouts add components to real agents that have none, and remove them."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.process.updated_nodes import TOP, AgentSite, Node, new_site
from tests.support.builders.tar_releases import application
from tests.support.processes.forked_programs import CONSTANTS
from tools.lab.federation import LocalFederation
from tools.lab.waiting import eventually, wait_until

pytestmark = pytest.mark.timeout(300)

ADD = ("--updater", "web=files", "--version", "web=1")


@pytest.fixture
def site(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[AgentSite]:
    """The owner of the node `open` allows applications, that of `shut` does not."""
    monkeypatch.setitem(CONSTANTS, "souverix.node.work.components.POLL_S", 0.2)
    allowed = f"[applications]\nupdaters = ['files']\ndirectory = '{tmp_path}/open'\nhealthy_s = 0.1"
    with LocalFederation(tmp_path, [TOP]) as federation:
        federation.start_all()
        with new_site(federation, "site") as site:
            for name, settings in (("open", allowed), ("shut", "")):
                site.nodes.append(node := Node(federation, name))
                node.directory.mkdir()
                (node.directory / "node.toml").write_text(settings)
                site.ctl("create", "node", name, "--domain", "site")
                node.start()
            (tmp_path / "web.tar").write_bytes(application("web", "1"))
            release = ("--kind", "files", "--component", "web", "--component-version", "1")
            site.ctl("create", "artifact", "site/web", *release, "--payload", f"{tmp_path}/web.tar")
            site.await_nodes("mode = LIVE AND health = OK", *site.nodes)
            yield site


def test_component_is_added_and_removed_by_policy_override_and_rollout(site: AgentSite) -> None:
    directory = site.nodes[0].directory
    program, data = directory / "web/current", directory / "web/data/rows"

    def drift(node: str) -> str:
        return site.ctl("describe", "node", node, "-o", "json").out

    site.ctl("set", "domain", "site", "--observe-only")
    site.ctl("create", "policy", "site/web", *ADD)
    assert "componentDrifts" in drift("open")
    assert "updater files is not allowed" in drift("shut")
    site.ctl("set", "domain", "site", "--no-observe-only")
    assert site.ctl.run("command", "apply-desired", "shut", "--wait").code
    wait_until(lambda: "DRIFT_STATE_IN_SPEC" in drift("open"), "no drift")
    assert "policies/web" in site.ctl("describe", "node", "open", "--why", "components.web.updater", "-o", "json").out
    data.touch()

    site.ctl("set", "node", "open", "--tag", "trial")
    site.ctl("set", "domain", "site", "--drift-correction", "correct")
    removal = site.roll_out("remove", "--updater", "web=removed", "--node-tag", "trial", "--priority", "1")
    removal.wait_for_state("COMPLETED", succeeded=1)
    assert (program.exists(), data.exists()) == (False, True)
    site.ctl("delete", "policy", removal.name)
    removal.wait_for_state("COMPLETED", succeeded=1)
    assert (program.exists(), data.exists()) == (True, True)

    site.ctl("set", "desired-state", "open", "--updater", "web=purged")

    @eventually
    def _() -> None:
        assert "DRIFT_STATE_IN_SPEC" in drift("open")
        assert not program.parent.exists()

    site.ctl("delete", "policy", "site/web")
    site.ctl("set", "desired-state", "open", "--updater", "web=")
    addition = site.roll_out("add", *ADD)
    addition.wait_for_state("TAIL", succeeded=1, deferred=1)
    assert "is not allowed in the [applications]" in addition.do("status", "-o", "json")
    data.touch()
    site.roll_out("add", "--updater", "web=removed", "--version", "web=").wait_for_state(
        "COMPLETED", succeeded=1, unchanged=1
    )
    assert (program.exists(), data.exists()) == (False, True)
    assert (directory / "calls").read_text().splitlines() == ["start web 1", "stop web 1"] * 3
