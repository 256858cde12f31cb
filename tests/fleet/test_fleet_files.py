"""The fleet as files: one federation applies what another has exported."""

import shutil
from pathlib import Path
from typing import Any

import pytest

from souverix.cli.commands.node_batches import BatchingWriter
from souverix.cli.exit_codes import ExitCode
from souverix.client.errors import ClientError
from tests.fleet.fleet import Fleet
from tests.fleet.partitions import partitioned
from tests.fleet.sites import Sites


def export_another_federation(fleet: Fleet, directory: Path) -> None:
    """Exports a separate federation that has a resource of every kind."""
    with Fleet(fleet.directory / "source", fleet.clock) as source:
        source.init()
        ctl = source.root.ctl
        ctl("create domain site-1 --parent global --kind edge-zone --display-name site-1 --label a=b")
        ctl("create domain cell-1 --parent site-1")
        ctl("create domain site-2 --parent global")
        ctl("create domain cell-2 --parent site-2")
        ctl(
            "create artifact global/gateway-2 --kind package --component gateway --component-version 2.0",
            f"--digest=sha256:{'0' * 64}",
        )
        ctl("create policy site-1/base --version app=2.0 --config app:log.level=debug")
        ctl("create node gw-1 --domain cell-1 --kind gateway")
        ctl("create node gw-2 --domain cell-1 --kind gateway")
        ctl("set desired-state gw-1 --config app:port=5060")
        ctl("create relationship gw-1 gw-2 --type signaling --id pair")
        ctl("create policy site-1/gateway --version gateway=2.0 --wave 10%")
        ctl("set supply-policy site-1 --severity-limit high --allow-incomplete-scan")
        ctl("set attestation-policy cell-1 --pin kernel --interval 1h")
        ctl("create role-binding site-1/on-call --role operator --member user:bob")
        ctl("export", directory)
        ctl("diff -f", directory)


def contents(directory: Path) -> dict[str, str]:
    return {str(file.relative_to(directory)): file.read_text() for file in directory.glob("*/**/*.yaml")}


@pytest.mark.smoke("Desired state")
def test_a_fleet_is_exported_applied_elsewhere_changed_and_pruned(fleet: Fleet) -> None:
    ctl, files = fleet.root.ctl, fleet.directory / "files"
    export_another_federation(fleet, files)
    assert sorted(contents(files)) == [
        "cell-1/attestation-policy.yaml",
        "cell-1/domain.yaml",
        "cell-1/nodes/gw-1.yaml",
        "cell-1/nodes/gw-2.yaml",
        "cell-1/relationships/pair.yaml",
        "cell-2/domain.yaml",
        "global/artifacts/gateway-2.yaml",
        "global/bindings/first-administrator.yaml",
        "global/domain.yaml",
        "site-1/bindings/on-call.yaml",
        "site-1/domain.yaml",
        "site-1/policies/base.yaml",
        "site-1/policies/gateway.yaml",
        "site-1/supply-policy.yaml",
        "site-2/domain.yaml",
    ]

    # In this federation, one of the sites has its own controller.
    fleet.add_controller("site-1")
    (files / "owner.yaml").write_text("owner: network-team\n")
    assert "+ node gw-1" in ctl("diff -f", files, code=ExitCode.DIFFERENT).out
    ctl("apply -f", files)
    ctl("diff --prune -f", files)
    ctl("export", fleet.directory / "copy")
    copies = contents(fleet.directory / "copy")
    copies["site-1/domain.yaml"], controller_settings = copies["site-1/domain.yaml"].split("  controller:\n")
    assert copies == contents(files)
    assert "level: AUTHORITY_LEVEL_LOCAL" in controller_settings

    # A changed file updates its own fields and leaves manual changes alone.
    ctl("set node gw-1 --zone north")
    ctl("create node by-hand --domain cell-1")
    policy = files / "site-1/policies/base.yaml"
    policy.write_text(policy.read_text().replace("debug", "warning"))
    assert ctl("diff --prune -f", files, code=ExitCode.DIFFERENT).out.splitlines()[:3] == [
        "~ policy site-1/base",
        '    spec.components.app.configuration.log.level: "debug" → "warning"',
        "    plan: updates 3 nodes at once",
    ]
    assert "1 change applied" in ctl("apply --prune -f", files).err
    assert "applied" not in ctl("apply --prune -f", files).err
    assert fleet.root.node("gw-1").spec.zone == "north"

    # Pruning deletes the resources whose files are gone, but not manually created ones.
    for name in (
        "cell-1/relationships/pair",
        "cell-1/nodes/gw-2",
        "site-1/policies/gateway",
        "site-2/domain",
        "cell-2/domain",
    ):
        (files / f"{name}.yaml").unlink()
    ctl("diff -f", files)
    ctl("apply --prune -f", files)
    assert fleet.root.node_ids() == ["by-hand", "gw-1"]
    assert "-2" not in ctl("get domains -o name").out
    ctl("diff --prune -f", files)


@pytest.mark.parametrize("options", ["", "--take-over"])
def test_prune_keeps_a_disconnected_site_and_its_resources_until_it_is_retired(fleet: Fleet, options: str) -> None:
    ctl, files, zone = fleet.root.ctl, fleet.directory / "files", fleet.add_controller("zone")
    ctl("create policy global/base --config app:port=5060")
    ctl("create policy zone/radio --config app:channel=1")
    ctl("create node gw-1 --domain zone")
    ctl("export", files)
    (files / "owner.yaml").write_text("owner: network-team\n")
    ctl("apply --yes -f", files)
    fleet.advance(seconds=5)
    fleet.partition(zone)
    fleet.advance(seconds=60)
    shutil.rmtree(files / "zone")

    plan = ctl(f"diff --prune {options} -f", files, code=ExitCode.FAILED).out
    refusal = ctl(f"apply --prune --yes {options} -f", files, code=1).err
    fleet.heal(zone)
    fleet.advance(seconds=30)

    assert "cannot apply: domain zone has its own controller, zone-control" in plan
    assert "`souverixctl federation retire zone`" in refusal
    for controller in (fleet.root, zone):
        for resource in ("domain zone", "policy zone/radio", "node gw-1"):
            controller.ctl(f"get {resource}")
    assert "zone" not in ctl("get domains --retired").out

    ctl("federation retire zone --reason closed --force --yes")
    assert "no changes" in ctl("apply --prune --yes -f", files).err


def commit(fleet: Fleet, *documents: str) -> Path:
    file = fleet.directory / "fleet.yaml"
    file.write_text("\n---\n".join(["owner: voice", "domain: {name: global}", *documents]))
    return file


def binding(name: str) -> str:
    return f"binding: {{name: global/{name}, spec: {{role: ROLE_OPERATOR, members: ['user:bob']}}}}"


def test_an_enrolled_node_is_pruned_only_after_its_decommissioning(fleet: Fleet) -> None:
    ctl, node = fleet.root.ctl, "node: {name: n1, domain: global}"
    fleet.add_node("n1")
    ctl("apply --prune --yes -f", commit(fleet, node, binding("noc")))

    plan = ctl("diff --prune -f", commit(fleet), user=fleet.add_user("vera", "viewer"), code=ExitCode.FAILED).out
    assert "cannot apply: nodes/n1 is enrolled, so it needs decommissioning" in plan
    assert "0 changes applied" in ctl("apply --prune --yes --take-over -f", commit(fleet), code=ExitCode.FAILED).err
    assert "no changes" in ctl("apply --prune --yes -f", commit(fleet, node, binding("noc"))).err
    assert fleet.root.node_ids("mode = LIVE") == ["n1"]

    ctl("set lifecycle n1 start-decommission --reason closed")
    for step in ("workload-moved", "data-exported"):
        ctl("set lifecycle n1 confirm-decommission-step --step", step)
    fleet.advance(seconds=10)
    assert "2 changes applied" in ctl("apply --prune --yes -f", commit(fleet)).err


def test_a_node_is_not_pruned_while_it_can_enroll_unnoticed(fleet: Fleet) -> None:
    ctl, zone = fleet.root.ctl, fleet.add_controller("zone")
    ctl("apply --yes -f", commit(fleet, "node: {name: n1, domain: zone}"))
    with partitioned(fleet, zone):
        fleet.add_node("n1", zone)
        assert "needs decommissioning" in ctl("apply --prune --yes -f", commit(fleet), code=ExitCode.FAILED).out
    assert zone.node_ids("mode = LIVE") == ["n1"]


def test_the_advice_for_a_node_that_is_not_pruned_can_be_followed(fleet: Fleet) -> None:
    ctl, zone = fleet.root.ctl, fleet.add_controller("zone")
    fleet.add_node("n1")
    ctl("apply --yes -f", commit(fleet, "node: {name: n1, domain: global}"))
    ctl("set desired-state n1 --config app:log=debug")

    def get_advice() -> str:
        error = " ".join(ctl("diff --prune -f", commit(fleet), code=ExitCode.FAILED).err.split())
        return error.split("`")[1].removeprefix("souverixctl ")

    ctl(get_advice())
    assert get_advice() == "describe node n1"

    ctl("delete node n1")
    ctl("apply --yes -f", commit(fleet, "node: {name: n2, domain: zone}"))
    with partitioned(fleet, zone):
        assert get_advice() == "delete node n2"


def test_the_prune_of_an_enrolled_node_is_not_forwarded(fleet: Fleet, monkeypatch: pytest.MonkeyPatch) -> None:
    """Release 0.1.0 has no dry run in its CLI, and no check in its controller."""
    fleet.add_node("n1", fleet.add_controller("zone"))
    fleet.advance(seconds=5)
    fleet.root.ctl("apply --yes -f", commit(fleet, "node: {name: n1, domain: zone}"))
    monkeypatch.setattr("souverix.cli.commands.fleet_files.dry_run", lambda _, plan: plan)
    monkeypatch.setattr("controller.replica.writes.Writer._forward", None)

    assert "is enrolled" in fleet.root.ctl("apply --prune --yes -f", commit(fleet), code=ExitCode.FAILED).err


def test_the_plan_warns_about_deletions_that_a_revert_cannot_undo(fleet: Fleet) -> None:
    site = ("domain: {name: site, spec: {parent: global}}", "node: {name: n1, domain: site}")
    fleet.root.ctl("apply --yes -f", commit(fleet, *site, binding("noc")))

    changes = fleet.root.ctl("diff --prune -o json -f", commit(fleet), code=ExitCode.DIFFERENT).json["changes"]

    assert [change["resource"] for change in changes if "warning" in change] == ["node n1", "domain site"]
    assert fleet.root.ctl("apply --prune --yes -f", commit(fleet)).out.count("a revert cannot undo") == 2


def test_nothing_is_pruned_after_a_write_has_failed(fleet: Fleet, monkeypatch: pytest.MonkeyPatch) -> None:
    ctl, bob, send = fleet.root.ctl, fleet.add_user("bob"), BatchingWriter.write
    ctl("apply --prune --yes -f", commit(fleet, binding("noc")))

    def fail_creations(writer: BatchingWriter, request: Any) -> Any:
        if hasattr(request, "binding_id"):
            raise ClientError("the event log is full")
        return send(writer, request)

    monkeypatch.setattr(BatchingWriter, "write", fail_creations)
    renamed = ctl("apply --prune --yes -f", commit(fleet, binding("operators")), code=ExitCode.FAILED)

    assert "global/noc: not pruned" in renamed.err
    ctl("get nodes", user=bob)


def test_an_artifact_that_is_in_use_does_not_stop_other_prunes(fleet: Fleet) -> None:
    release = f"kind: ARTIFACT_KIND_PACKAGE, component: sip, version: '2.0', digest: 'sha256:{'0' * 64}'"
    ctl = fleet.root.ctl
    ctl("apply --yes -f", commit(fleet, f"artifact: {{name: global/sip, spec: {{{release}}}}}", binding("noc")))
    ctl("create policy global/manual --version sip=2.0 --yes")

    plan = ctl("diff --prune -f", commit(fleet), code=ExitCode.FAILED).out

    assert "is in use" in plan
    assert "not pruned" not in plan
    assert "1 change applied" in ctl("apply --prune --yes -f", commit(fleet), code=ExitCode.FAILED).err


def test_a_domain_is_not_pruned_while_the_files_declare_resources_in_it(fleet: Fleet) -> None:
    ctl, policy = fleet.root.ctl, "policy: {name: site/base, spec: {components: {sip: {targetVersion: '1.0'}}}}"
    ctl("apply --yes -f", commit(fleet, "domain: {name: site, spec: {parent: global}}", policy))
    file = commit(fleet, policy)

    refusal = ctl("apply --prune --yes -f", file, code=ExitCode.FAILED).err

    assert f"{file}, document 3 still declares policy site/base" in refusal
    assert "no changes" in ctl("diff -f", file).err


def test_an_artifact_that_waits_for_a_deferred_prune_is_no_failure(sites: Sites) -> None:
    fleet, ctl = sites.fleet, sites.fleet.root.ctl
    release = f"kind: ARTIFACT_KIND_PACKAGE, component: sip, version: '1.0', digest: 'sha256:{'0' * 64}'"
    old = "policy: {name: global/old, spec: {components: {sip: {targetVersion: '1.0'}}}}"
    new = "policy: {name: global/new, spec: {components: {sip: {targetVersion: '2.0'}}, strategy: {soakTime: 600s}}}"
    sites.add_node("n1")
    ctl("apply --yes -f", commit(fleet, f"artifact: {{name: global/sip, spec: {{{release}}}}}", old))
    sites.wait(10)

    ctl("diff --prune -f", commit(fleet, new), code=ExitCode.DIFFERENT)
    warnings = ctl("apply --prune --yes -f", commit(fleet, new)).err

    assert "artifact global/sip: waiting to prune until global/old is complete" in warnings
