"""Releases cross an air gap in bundles, and a real updater installs them."""

import shutil
from pathlib import Path

from tests.process.ctl import Ctl, run_controller
from tests.process.updated_nodes import TOP, pack
from tests.support.small_disk import MIB
from tools.lab.federation import LocalFederation
from tools.lab.layout import DomainPlan
from tools.lab.waiting import eventually, wait_until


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


def test_a_restored_site_restarts_nothing_and_one_full_bundle_ends_the_hold(tmp_path: Path) -> None:
    plans = [TOP, DomainPlan("island", "global", log="sqlite", air_gapped=True)]
    component, settings, starts = tmp_path / "gateway", tmp_path / "node.toml", tmp_path / "starts"
    component.mkdir()
    settings.write_text(
        "[components.gateway]\nupdater = 'files'\nhealthy_s = 0.1\ninspect_interval_s = 0.5\n"
        f"environment = {{ DIRECTORY = '{component}', RESTART = 'cat current/version >> {starts}' }}\n"
    )

    with LocalFederation(tmp_path / "federation", plans) as federation:
        federation.start_all()
        root, island = Ctl.at(federation, "global"), Ctl.at(federation, "island")

        def carry(name: str, *options: str) -> None:
            root("bundle", "export", "--to", "island-control", "--out", str(tmp_path / name), *options)
            island("bundle", "import", *map(str, (tmp_path / name).iterdir()))

        def release(version: str, verb: str = "set") -> None:
            root(
                *("create", "artifact", f"global/gateway-{version}", "--kind", "package"),
                *("--component", "gateway", "--component-version", version),
                *("--payload", pack(tmp_path / "gateway.tar", {"version": f"{version}\n"})),
            )
            root(verb, "policy", "global/release", "--version", f"gateway={version}", "--yes")
            carry(version)

        def wait_for_node(node_filter: str) -> None:
            wait_until(lambda: "gateway-1" in island("get", "nodes", "--filter", node_filter).out, node_filter)

        release("1", "create")
        federation.start_agent("island", "gateway-1", "--config", str(settings))
        wait_for_node("version = 1 AND health = OK")
        island("backup", "create", "--out", str(backup := tmp_path / "island.backup"))
        for version in ("2", "3"):
            release(version)
            wait_for_node(f"version = {version} AND health = OK")

        federation.processes["island/r1"].kill()
        shutil.rmtree(federation.host_dir("island"))
        key = federation.directory / "offline" / "backup-key.txt"
        run_controller("restore", backup, "--config", federation.config_path("island", 1), "--key-file", key)
        federation.start_controller("island")
        federation.wait_for_leader("island")
        wait_until(lambda: "gateway is held" in island("describe", "node", "gateway-1").out, "the hold")

        carry("full", "--full")
        wait_for_node("drift.state = IN_SPEC")
        release("4")
        wait_for_node("version = 4 AND health = OK")
        assert starts.read_text().split() == ["1", "2", "3", "4"]
