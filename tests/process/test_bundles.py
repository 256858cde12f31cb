"""A release crosses an air gap in a bundle, a real updater installs it, and the result returns in another bundle."""

from __future__ import annotations

from pathlib import Path

from tests.process.ctl import Ctl
from tests.process.updated_nodes import TOP, pack
from tests.support.small_disk import MIB
from tools.lab.federation import LocalFederation
from tools.lab.layout import DomainPlan
from tools.lab.waiting import eventually


def test_a_node_behind_an_air_gap_is_updated_by_bundle(tmp_path: Path) -> None:
    plans = [TOP, DomainPlan("island", "global", log="sqlite", air_gapped=True)]
    component, settings, program = tmp_path / "gateway", tmp_path / "node.toml", "x" * 5 * MIB
    component.mkdir()
    settings.write_text(
        f"[components.gateway]\nupdater = 'files'\nenvironment = {{ DIRECTORY = '{component}' }}\n"
        "healthy_s = 0.1\ninspect_interval_s = 0.5\n"
    )

    def carry(source: Ctl, target: Ctl, recipient: str) -> None:
        source("bundle", "export", "--to", recipient, "--out", str(tmp_path / recipient))
        target("bundle", "import", *map(str, (tmp_path / recipient).iterdir()))

    def assert_updated(ctl: Ctl) -> None:
        assert "gateway-1" in ctl("get", "nodes", "--filter", "version = 7.1").out

    with LocalFederation(tmp_path / "federation", plans) as federation:
        federation.start_all()
        root, island = Ctl.at(federation, "global"), Ctl.at(federation, "island")
        root(
            *("create", "artifact", "global/gateway", "--kind", "package"),
            *("--component", "gateway", "--component-version", "7.1"),
            *("--payload", pack(tmp_path / "gateway.tar", {"program": program})),
        )
        root("create", "policy", "global/release", "--version", "gateway=7.1", "--yes")
        root("set", "domain", "global", "--drift-correction", "correct", "--yes")

        carry(root, island, "island-control")
        federation.start_agent("island", "gateway-1", "--config", str(settings))

        @eventually
        def _() -> None:
            assert_updated(island)
            assert "bandwidth kbps: " in island("describe", "node", "gateway-1", "-o", "wide").out

        assert (component / "current/program").read_text() == program
        carry(island, root, "global-control")
        eventually(lambda: assert_updated(root))
