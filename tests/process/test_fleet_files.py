"""The fleet as files, with real controllers: what one federation exports, another one applies."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest

from souverix.cli.exit_codes import ExitCode
from tests.process.ctl import Ctl
from tools.lab.federation import LocalFederation
from tools.lab.layout import DomainPlan


@pytest.fixture(scope="module")
def controllers(tmp_path_factory: pytest.TempPathFactory) -> Iterator[list[Ctl]]:
    """The roots of two separate federations. In the second one, a site has its own controller."""
    root = DomainPlan("global", kind="global", level="global", log="sqlite")
    site = DomainPlan("site-1", "global", log="sqlite")
    with ExitStack() as running:
        found = []
        for name, plans in (("here", [root]), ("elsewhere", [root, site])):
            federation = running.enter_context(
                LocalFederation(tmp_path_factory.mktemp(name), plans)
            )
            federation.start_all()
            found.append(Ctl(federation.server("global")))
        yield found


def _declare(ctl: Ctl) -> None:
    """Declares a resource of each kind."""
    ctl("create", "domain", "site-1", "--parent", "global", "--kind", "edge-zone",
        "--display-name", "site-1", "--label", "a=b")  # fmt: skip
    ctl("create", "domain", "cell-1", "--parent", "site-1")
    ctl("create", "domain", "site-2", "--parent", "global")
    ctl("create", "domain", "cell-2", "--parent", "site-2")
    ctl(
        "create",
        "artifact",
        "global/gateway-2",
        "--kind",
        "package",
        "--component",
        "gateway",
        "--component-version",
        "2.0",
        "--digest",
        f"sha256:{'0' * 64}",
    )
    ctl("create", "policy", "site-1/base", "--target-version", "2.0", "--config", "log.level=debug")
    for node in ("gw-1", "gw-2"):
        ctl("create", "node", node, "--domain", "cell-1", "--kind", "gateway")
    ctl("set", "desired-state", "gw-1", "--policy", "base", "--config", "port=5060")
    ctl("create", "relationship", "gw-1", "gw-2", "--type", "signaling", "--id", "pair")
    ctl(
        "create",
        "rollout",
        "site-1/gateway",
        "--target-version",
        "2.0",
        "--wave",
        "10%",
        "--needs-approval",
    )
    ctl("create", "role-binding", "site-1/on-call", "--role", "operator", "--member", "user:alice")


def test_a_fleet_is_exported_applied_elsewhere_changed_and_pruned(
    controllers: list[Ctl], tmp_path: Path
) -> None:
    here, elsewhere = controllers
    fleet = tmp_path / "fleet"
    _declare(here)
    here("export", str(fleet))
    files = {str(file.relative_to(fleet)): file for file in fleet.rglob("*.yaml")}
    assert sorted(files) == [
        "cell-1/domain.yaml",
        "cell-1/nodes/gw-1.yaml",
        "cell-1/nodes/gw-2.yaml",
        "cell-1/relationships/pair.yaml",
        "cell-2/domain.yaml",
        "global/artifacts/gateway-2.yaml",
        "global/domain.yaml",
        "site-1/bindings/on-call.yaml",
        "site-1/domain.yaml",
        "site-1/policies/base.yaml",
        "site-1/rollouts/gateway.yaml",
        "site-2/domain.yaml",
    ]
    here("diff", "-f", str(fleet))

    # Elsewhere, everything is created, and belongs to the owner of the files.
    (fleet / "owner.yaml").write_text("owner: network-team\n")
    assert "+ node gw-1" in elsewhere("diff", "-f", str(fleet), code=ExitCode.DIFFERENT).out
    elsewhere("apply", "-f", str(fleet))
    elsewhere("diff", "-f", str(fleet), "--prune")
    copy = tmp_path / "copy"
    elsewhere("export", str(copy))
    assert {name: (copy / name).read_text() for name in files} == {
        name: file.read_text() for name, file in files.items()
    }

    # A changed file changes its fields, and nothing that people wrote beside them.
    elsewhere("set", "node", "gw-1", "--zone", "north")
    elsewhere("create", "node", "by-hand", "--domain", "cell-1")
    policy = files["site-1/policies/base.yaml"]
    policy.write_text(policy.read_text().replace("debug", "warning"))
    shown = elsewhere("diff", "-f", str(fleet), "--prune", code=ExitCode.DIFFERENT)
    assert shown.out.splitlines() == [
        "~ policy site-1/base",
        '    spec.configuration.log.level: "debug" → "warning"',
    ]
    assert "1 change made" in elsewhere("apply", "-f", str(fleet), "--prune").err
    assert "as the files say" in elsewhere("apply", "-f", str(fleet), "--prune").err
    assert "zone: north" in elsewhere("describe", "node", "gw-1").out

    # What is in no file any more is deleted. What people created stays.
    for name in (
        "cell-1/relationships/pair", "cell-1/nodes/gw-2", "site-1/rollouts/gateway",
        "site-2/domain", "cell-2/domain",
    ):  # fmt: skip
        files[f"{name}.yaml"].unlink()
    elsewhere("diff", "-f", str(fleet))
    elsewhere("apply", "-f", str(fleet), "--prune")
    nodes = elsewhere("get", "nodes", "-o", "json").json["nodes"]
    assert [node["id"] for node in nodes] == ["by-hand", "gw-1"]
    assert "-2" not in elsewhere("get", "domains").out
    elsewhere("diff", "-f", str(fleet), "--prune")
