"""A real agent writes the files previewed by souverixctl, and the controller detects any drift."""

import json
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.process.updated_nodes import TOP, AgentSite, Node, Rollout, new_site
from tests.support.builders.archives import tar_of
from tests.support.processes.forked_programs import CONSTANTS
from tools.lab.federation import LocalFederation
from tools.lab.waiting import wait_until

pytestmark = pytest.mark.timeout(300)

MANIFEST = """
component = "web"
updater = "files"
environment = {RESTART = "true"}
policy_files = ["*.site"]
files."web.conf".template = "web.j2"
"""


@pytest.fixture
def site(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[AgentSite]:
    monkeypatch.setitem(CONSTANTS, "souverix.node.work.components.POLL_S", 0.2)
    monkeypatch.setitem(CONSTANTS, "controller.features.policies.restarts.MAX_COMPARING_S", 60)
    with LocalFederation(tmp_path, [TOP]) as federation:
        federation.start_all()
        with new_site(federation, "site") as site:
            site.nodes.append(node := Node(federation, "one"))
            node.directory.mkdir()
            (node.directory / "node.toml").write_text(
                f"[applications]\nupdaters = ['files']\ndirectory = '{node.directory}'\nhealthy_s = 0.1"
            )
            site.ctl("create", "node", "one", "--domain", "site")
            node.start()
            site.await_nodes("mode = LIVE AND health = OK", node)
            yield site


def test_node_writes_the_previewed_files_and_follows_label_changes(site: AgentSite, tmp_path: Path) -> None:
    ctl, archive, declared = site.ctl, tmp_path / "web.tar", tmp_path / "web.json"
    written = site.nodes[0].directory / "web/config/web.conf"

    def create(template: str) -> str:
        archive.write_bytes(tar_of({"souverix.toml": MANIFEST, "web.j2": template}))
        release = ("--kind", "files", "--component", "web", "--component-version", "1")
        return ctl.run("create", "artifact", "site/web", *release, "--payload", str(archive)).err

    def preview(configuration: object, code: int, version: str = "1") -> str:
        web = {"updater": "files", "targetVersion": version, "configuration": configuration}
        declared.write_text(json.dumps({"policy": {"name": "site/web", "spec": {"components": {"web": web}}}}))
        printed = ctl.run("get", "files", "one", "-f", str(declared))
        assert printed.code == code, printed.err
        return printed.out + printed.err

    assert "web.conf, line 1" in create("{% if %}")
    create("{{ labels.site }}:{{ values.port }}\n")
    ctl("label", "node", "one", "site=lyon")
    assert "values.port is missing" in preview({}, 2)
    assert "not allowed to set file" in preview({"souverix/files": {"other": ""}}, 2)
    assert "+lyon:<secret " in preview({"port": "souverix-secret:a:b"}, 9)
    assert "@@ -0,0 +1 @@\n+lyon:80\n" in preview({"port": 80}, 9)
    ctl("apply", "-f", str(declared), "--yes")
    ctl("command", "apply-desired", "one", "--wait")
    assert ctl("get", "files", "one").out == f"==> web/web.conf <==\n{written.read_text()}"
    assert "-lyon:80\n+lyon:81\n" in preview({"port": 81}, 9)
    assert "cannot preview the templates" in preview({"port": 80}, 0, version="9")
    site.await_nodes("drift.state = IN_SPEC", *site.nodes)

    ctl("label", "node", "one", "site=oslo")
    site.await_nodes("drift.state = DRIFTING", *site.nodes)
    assert "label site" in ctl("describe", "node", "one").out
    ctl("set", "domain", "site", "--drift-correction", "correct")
    wait_until(lambda: written.read_text() == "oslo:80\n", "the corrected file")
    site.await_nodes("drift.state = IN_SPEC", *site.nodes)

    ctl("set", "policy", "site/web", "--config", "web:port=82", "--soak-time", "200ms")
    Rollout(ctl, "site/web").wait_for_state("COMPLETED", succeeded=1)
    assert written.read_text() == "oslo:82\n"
    preview({"port": 82, "unused": 1}, 0)
    assert "web restarts on 1 node: one" in ctl.run("diff", "--take-over", "-f", str(declared)).out
    assert "-oslo:82\n+oslo:83\n" in preview({"port": 83}, 9)
    assert "web restarts on 1 node: one" in ctl.run("diff", "--take-over", "-f", str(declared)).out

    for command, files, cause in (
        ("create policy site/bad", {"a": "{% if %}"}, "a, line 1"),
        ("set desired-state one", {"../a": ""}, "relative path"),
        ("set policy site/web", ["a"], "must be an object"),
    ):
        declared.write_text(json.dumps({"souverix/files": files}))
        assert cause in ctl.run(*command.split(), "--config-file", str(declared)).err
