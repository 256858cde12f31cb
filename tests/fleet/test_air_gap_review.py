"""The operator of an air-gapped site sees what a bundle will change before importing it, and can hold it back."""

import asyncio
import base64
import os
import random
from collections.abc import Mapping
from itertools import product
from pathlib import Path
from typing import Any

import grpc
import pytest
import yaml
from rich.cells import cell_len

from controller.features.peers.review import preview as preview_module
from controller.fleet.supply.applications import get_reported_updater
from controller.sync.bundle import dry_run, importer
from controller.sync.bundle.exporter import BundleExporter
from souverix.cli.exit_codes import ExitCode
from souverix.node.updates.updater import CallResult
from souverix.protojson import parse_message
from souverix.trust.documents import sha256_digest
from souverix.trust.secret_values import PREFIX
from souverix.v1 import controller_pb2, policy_pb2
from tests.fleet.applications import Application
from tests.fleet.fleet import Controller, Fleet
from tests.fleet.replication import (
    create_nodes,
    create_policy,
    policy_versions,
    raises_rpc_error,
    restore_snapshot,
    take_snapshot,
    update_policy,
)
from tests.fleet.sites import Daemon, Sites
from tests.support.builders.archives import tar_of
from tests.support.builders.signers import Signer
from tests.support.small_disk import MIB

STRATEGY = {"maxUnavailable": 10, "soakTime": "10s"}

#: Long enough for a rollout on a few nodes.
ROLLOUT_S = 90


@pytest.fixture
def island(fleet: Fleet) -> Controller:
    """An air-gapped zone that has imported its first bundle, and so knows the root's administrator."""
    island = fleet.add_air_gapped_controller("island")
    fleet.root.send_bundle(island)
    island.admin = fleet.root.admin
    fleet.advance(seconds=1)
    return island


@pytest.fixture
def site_node(sites: Sites, island: Controller) -> Daemon:
    """The island's node i1, which runs 1.0. The connected fleet has finished its update to 2.0."""
    sites.add_node("n1")
    daemon = sites.add_node("i1", island)
    island.send_bundle(sites.fleet.root)
    sites.push("2.0", STRATEGY)
    sites.wait(ROLLOUT_S)
    return daemon


def dry_run_text(at: Controller, *arguments: object) -> str:
    return at.ctl("bundle import --dry-run", *arguments).out


def review(at: Controller, files: list[Path]) -> tuple[controller_pb2.ImportPreview, list[Any]]:
    """Returns the preview of some files, and their results as JSON."""
    document = at.ctl("bundle import --dry-run -o json", *files).json
    return parse_message(document["preview"], controller_pb2.ImportPreview()), document["results"]


def review_and_import(sites: Sites, island: Controller) -> str:
    """Carries a bundle to the island, waits for its rollouts, and returns its review."""
    bundle = sites.fleet.root.export_bundle(island)
    text = dry_run_text(island, *bundle)
    island.ctl("bundle import", *bundle)
    sites.wait(ROLLOUT_S)
    return text


def export_volumes(fleet: Fleet, island: Controller) -> list[Path]:
    """Exports a release and its policy in three volumes."""
    payload = fleet.directory / "gateway.bin"
    payload.write_bytes(random.Random(1).randbytes(9 * MIB))
    fleet.root.ctl(
        "create artifact global/gateway --kind package --component gateway",
        *("--component-version", "7.1", "--payload", payload),
    )
    fleet.root.ctl("create policy global/release --version gateway=7.1 --yes")
    volumes = fleet.root.export_bundle(island, "--volume-size", "4MiB")
    assert len(volumes) == 3
    return volumes


# The preview.


def test_a_dry_run_names_what_will_change(sites: Sites, island: Controller, site_node: Daemon) -> None:
    text = dry_run_text(island, *sites.fleet.root.export_bundle(island))

    assert f"policy global/sip created by user:{island.admin}" in text
    assert "policy.components.sip.target_version: 2.0" in text
    assert "sip restarts on 1 node: i1" in text
    assert "no effect here" in text
    assert "n1" not in text
    sites.wait(ROLLOUT_S)
    assert not site_node.restarts


def test_the_first_bundle_can_be_previewed(fleet: Fleet) -> None:
    island = fleet.add_air_gapped_controller("island")
    create_policy(fleet.root, "global/sip")

    assert "policy global/sip created" in dry_run_text(island, *fleet.root.export_bundle(island))


def test_a_withheld_revision_is_announced_and_shown_when_it_takes_effect(
    sites: Sites, island: Controller, site_node: Daemon
) -> None:
    root = sites.fleet.root
    sites.push("2.1", STRATEGY)
    export = root.ctl("bundle export --to island --out", stick := sites.fleet.directory / "stick")
    text = dry_run_text(island, *stick.iterdir())

    assert "1 policy: global/sip" in export.err
    for output in (export.err, text):
        assert "(sip 2.0) of policy global/sip; revision 2-" in output
        assert "is withheld, because it is not stable yet" in output
    assert "rollout.components.sip.target_version: 2.0" in text

    island.ctl("bundle import", *stick.iterdir())
    sites.wait(ROLLOUT_S)
    assert site_node.version == "2.0"
    text = dry_run_text(island, *root.export_bundle(island))
    assert f"policy global/sip changed by user:{island.admin}" in text
    assert "rollout.components.sip.target_version: 2.0 -> 2.1" in text
    assert "sip restarts on 1 node: i1" in text


def test_the_export_summary_ignores_what_happens_while_the_volumes_are_written(
    sites: Sites, island: Controller, site_node: Daemon, monkeypatch: pytest.MonkeyPatch
) -> None:
    run = BundleExporter.run

    async def run_slowly(self: BundleExporter) -> list[Path]:
        volumes = await run(self)
        await asyncio.sleep(ROLLOUT_S)
        return volumes

    monkeypatch.setattr(BundleExporter, "run", run_slowly)
    sites.push("2.1", STRATEGY)

    export = sites.ctl("bundle export --to island --out", sites.fleet.directory / "stick")

    assert "(sip 2.0) of policy global/sip; revision 2-" in export.err


def test_a_withheld_job_is_shown_again_when_it_is_released(sites: Sites, island: Controller) -> None:
    root, daemon = sites.fleet.root, sites.add_node("i1", island)
    sites.add_node("n1")
    root.ctl("create job global/restart --soak-time 10s --yes --action", "restart sip")

    text = review_and_import(sites, island)
    assert "rollout.state: withheld" in text
    assert "restarts on" not in text
    assert not daemon.restarts

    text = review_and_import(sites, island)
    assert f"job global/restart changed by user:{root.admin}" in text
    assert "rollout.state: withheld -> released" in text
    assert "sip restarts on 1 node: i1 (job global/restart)" in text
    assert len(daemon.restarts) == 1


def test_a_new_sync_mode_reveals_the_revision_that_it_releases(
    sites: Sites, island: Controller, site_node: Daemon
) -> None:
    sites.push("2.1", {**STRATEGY, "soakTime": "3600s"})
    review_and_import(sites, island)
    sites.ctl("set authority island --sync continuous")

    text = dry_run_text(island, *sites.fleet.root.export_bundle(island))

    assert "rollout.components.sip.target_version: 2.0 -> 2.1" in text


def test_a_retry_names_the_failed_node(sites: Sites, island: Controller, site_node: Daemon) -> None:
    site_node.crashes_on = "2.0"
    review_and_import(sites, island)
    assert site_node.versions == ["2.0", "1.0"]
    site_node.crashes_on = "bad"
    sites.ctl("rollout retry global/sip")
    sites.wait(ROLLOUT_S)

    assert "sip restarts on 1 node: i1" in review_and_import(sites, island)
    assert site_node.version == "2.0"


def test_an_installation_and_a_removal_name_their_nodes(
    sites: Sites, island: Controller, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The node i2 does not allow applications, and so does nothing."""
    host, archive = sites.add_node("i1", island).host, sites.fleet.directory / "shop.tar"
    sites.add_node("i2", island)
    shop = Application(version="")

    def run_updater(_: Path, verb: str, environment: Mapping[str, str], *__: object) -> CallResult:
        if "NODE" in environment:
            return Application().run_verb(verb, "")
        return shop.run_verb(verb, environment.get("SOUVERIX_VERSION", ""))

    for module in ("runner", "installation"):
        monkeypatch.setattr(f"souverix.node.updates.{module}.run_updater", run_updater)
    host.stop()
    host.configure({"applications": {"updaters": ["files"], "directory": str(archive.with_name("apps"))}})
    host.start()
    sites.wait(10)
    archive.write_bytes(tar_of({"souverix.toml": 'component = "shop"\nupdater = "files"'}))
    sites.ctl("create artifact global/shop --kind files --component shop --component-version 1 --payload", archive)

    for command, updater, phrase in (
        ("create policy global/shop --version shop=1", "files", "is installed"),
        ("set policy global/shop", "removed", "is removed"),
        ("set policy global/shop", "purged", "is removed with its data"),
    ):
        sites.ctl(f"{command} --updater shop={updater} --yes")
        assert f"nodes: shop {phrase} on 1 node: i1\n" in review_and_import(sites, island)
        assert get_reported_updater(island.node("i1").actual_state, "shop") == updater


def test_a_release_is_listed_with_its_signer_and_size(fleet: Fleet, island: Controller) -> None:
    root, signer, file = fleet.root, Signer("release"), fleet.directory / "input"
    trusted = {"name": "release", "publicKeyPem": signer.public_pem, "uses": ["SIGNER_USE_PAYLOAD"]}
    file.write_text(yaml.safe_dump({"signers": [trusted]}))
    root.ctl("set supply-policy global -f", file)
    file.write_bytes(bytes(2000))
    root.ctl("create payload", file)
    digest = sha256_digest(file.read_bytes())
    spec = {
        "kind": "ARTIFACT_KIND_PACKAGE",
        "component": "sip",
        "version": "2.0",
        "digest": digest,
        "payloadSignature": {"signature": base64.b64encode(signer.raw_signature(digest)).decode()},
    }
    file.write_text(yaml.safe_dump({"artifact": {"name": "global/sip-2", "spec": spec}}))
    root.ctl("apply --yes -f", file)
    fleet.advance(seconds=2)

    text = dry_run_text(island, *root.export_bundle(island, "--with-payload", digest))

    assert "release global/sip-2 created" in text
    assert "sip 2.0, 2.0 kB, VERIFIED, signed by release" in text
    assert "supply_policy.signers[0].name" in text

    # The signer is named again when a later bundle installs the release.
    root.send_bundle(island)
    root.ctl("create policy global/sip --version sip=2.0 --yes")
    text = dry_run_text(island, *root.export_bundle(island))
    assert "sip 2.0, 2.0 kB, VERIFIED, signed by release" in text


def test_secrets_are_hidden(fleet: Fleet, island: Controller) -> None:
    fleet.root.ctl("create policy global/db --secret app:password=- --yes", stdin="hunter2-hunter2")
    bundle = fleet.root.export_bundle(island)

    for text in (dry_run_text(island, *bundle), dry_run_text(island, *bundle, "-o", "json")):
        assert "(hidden)" in text
        assert "hunter2" not in text
        assert PREFIX not in text


def test_text_from_the_bundle_cannot_forge_a_line_on_a_terminal(
    fleet: Fleet, island: Controller, monkeypatch: pytest.MonkeyPatch
) -> None:
    forged, columns = "policy global/forged created", 60
    prefixes = ["\n", "\r", "\x1b[666D", "\x9b666D", "\u2028", "\u202e", "\u754c" * 20]
    prefixes += (" " * count for count in range(columns))
    spec = {"components": {"app": {"configuration": {prefix + forged: 1 for prefix in prefixes}}}}
    fleet.root.api.CreatePolicy(policy_pb2.CreatePolicyRequest(domain="global", policy_id="sip", spec=spec))
    [bundle] = fleet.root.export_bundle(island)
    monkeypatch.setattr("click.testing._NamedTextIOWrapper.isatty", lambda _: True)
    monkeypatch.setattr("shutil.get_terminal_size", lambda **_: os.terminal_size((columns, 24)))
    monkeypatch.setenv("NO_COLOR", "1")
    monkeypatch.setenv("TERM", "xterm")

    output = island.ctl("bundle import --dry-run", bundle.rename(bundle.with_name("\x1b[666D")))

    assert output.out.count("forged") == len(prefixes)
    for row in output.out.split("\n"):
        assert row.isprintable()
        assert cell_len(row) <= columns
        assert "forged" not in row or row.startswith(("  policy.components.", "    | "))
    assert "\x1b[666D" not in output.err


def test_a_conflict_says_which_edit_wins(fleet: Fleet, island: Controller) -> None:
    root = fleet.root
    create_policy(island, "island/sip")
    island.send_bundle(root)
    update_policy(island, "island/sip", "local")
    fleet.advance(seconds=1)
    update_policy(root, "island/sip", "remote")
    bundle = root.export_bundle(island)

    [change] = [change for change in review(island, bundle)[0].changes if change.conflicts]
    island.ctl("bundle import", *bundle)

    [conflict] = change.conflicts
    assert change.name == "domains/island/policies/sip"
    assert conflict.local_author == f"user:{island.admin}"
    assert conflict.local_wins == (policy_versions(island, "island") == {"sip": "local"})


def test_an_edit_that_is_lost_to_a_deletion_is_a_conflict(fleet: Fleet, island: Controller) -> None:
    create_policy(island, "island/sip")
    island.send_bundle(fleet.root)
    update_policy(island, "island/sip", "local")
    fleet.root.ctl("delete policy island/sip --yes")

    text = dry_run_text(island, *fleet.root.export_bundle(island))

    assert "policy island/sip deleted" in text
    assert "conflict: the local edit" in text


def test_changes_beyond_the_limits_are_counted_and_hide_no_other_kind(
    fleet: Fleet, island: Controller, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(preview_module, "MAX_CHANGES_PER_KIND", 2)
    monkeypatch.setattr(dry_run, "MAX_RETAINED_SUBJECTS", 1)
    for number in range(5):
        create_policy(island, f"island/p{number}")
    island.ctl("create role-binding island/ops --role viewer --member user:eve")
    create_nodes(island, "pump", 3)

    preview, _ = review(fleet.root, island.export_bundle(fleet.root))

    listed = [change.name for change in preview.changes]
    unlisted = {count.collection: count.count for count in preview.unlisted}
    assert sum("/policies/" in name for name in listed) == 2
    assert "domains/island/bindings/ops" in listed
    assert sum(name.startswith("nodes/") for name in listed) == 1
    assert (unlisted["policies"], unlisted["nodes"]) == (3, 2)
    assert any("counted, but not examined" in warning for warning in preview.warnings)


def test_a_dry_run_does_not_repair_a_rolled_back_log(fleet: Fleet, island: Controller) -> None:
    snapshot = take_snapshot(island)
    create_policy(island, "island/sip")
    island.send_bundle(fleet.root)
    restore_snapshot(island, snapshot)
    bundle = fleet.root.export_bundle(island, "--full")

    error = island.ctl("bundle import --dry-run", *bundle, code=ExitCode.CONFLICT).err

    assert "cannot be previewed" in error
    assert "LOG_ROLLED_BACK" in island.ctl("bundle import", *bundle, code=None).err


def test_a_late_check_only_is_rejected(fleet: Fleet, island: Controller) -> None:
    create_policy(fleet.root, "global/sip")
    [bundle] = fleet.root.export_bundle(island)
    chunks = [
        controller_pb2.ImportBundleRequest(data=bundle.read_bytes()),
        controller_pb2.ImportBundleRequest(check_only=True),
    ]

    with raises_rpc_error(grpc.StatusCode.INVALID_ARGUMENT, "INVALID_ARGUMENT"):
        list(island.api.ImportBundle(iter(chunks)))

    assert not policy_versions(island, "global")


# Volumes.


def test_several_volumes_are_previewed_together(fleet: Fleet, island: Controller) -> None:
    [expired] = fleet.root.export_bundle(island, "--valid-for", "1s")
    fleet.advance(seconds=2)
    volumes = export_volumes(fleet, island)

    output = island.ctl("bundle import --dry-run", *reversed(volumes), expired)

    assert output.out.count("VALID") == 3
    assert "gateway 7.1, 9.4 MB" in output.out
    assert "skipped, BUNDLE_EXPIRED" in output.err
    assert "GAP" in island.ctl("bundle import", volumes[1], code=ExitCode.FAILED).out


@pytest.mark.parametrize("options", [(), ("--dry-run",)])
def test_a_missing_volume_is_named(fleet: Fleet, island: Controller, options: tuple[str, ...]) -> None:
    first, _, third = export_volumes(fleet, island)

    assert "without volumes 2, 3 of 3; a site holds" in island.ctl("bundle import", first).err
    error = island.ctl("bundle import", third, *options, code=ExitCode.FAILED).err

    assert "such as volume 2 of 3" in error
    assert not policy_versions(island, "global")


def test_events_after_a_missing_volume_are_not_reported_as_known(fleet: Fleet, island: Controller) -> None:
    island.send_bundle(fleet.root)
    noise = random.Random(1)
    for number in range(105):
        configuration = {"noise": base64.b64encode(noise.randbytes(45_000)).decode()}
        spec = {"components": {"app": {"configuration": configuration}}}
        request = policy_pb2.CreatePolicyRequest(domain="global", policy_id=f"p{number}", spec=spec)
        fleet.root.api.CreatePolicy(request)
    _, second, *_ = fleet.root.export_bundle(island, "--volume-size", "4MiB")

    result = island.ctl("bundle import -o json", second, code=ExitCode.FAILED).json

    assert result["outcome"] == "IMPORT_OUTCOME_GAP"
    assert 1 in result["missingVolumes"]
    assert "eventsRepeated" not in result


# Confirmation.


def test_an_interactive_import_lists_the_changes_and_asks(
    fleet: Fleet, island: Controller, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("click.testing._NamedTextIOWrapper.isatty", lambda self: self.name == "<stdin>")
    create_policy(fleet.root, "global/sip")
    bundle = fleet.root.export_bundle(island)

    declined = island.ctl("bundle import", *bundle, stdin="n\n", code=ExitCode.INTERRUPTED)
    assert "policy global/sip created" in declined.out
    assert not policy_versions(island, "global")

    island.ctl("bundle import", *bundle, stdin="y\n")
    assert "sip" in policy_versions(island, "global")

    create_policy(fleet.root, "global/web")
    assert "created" not in island.ctl("bundle import -y", *fleet.root.export_bundle(island)).out
    assert "web" in policy_versions(island, "global")


# Pausing.


def test_paused_rollouts_start_no_node_even_during_a_slow_import(
    sites: Sites, island: Controller, site_node: Daemon, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Revision 2.0 is stable, and so could start, long before the last event of 2.1 has been imported."""
    root, propose = sites.fleet.root, importer.BundleImporter._propose  # noqa: SLF001 wrapped below
    sites.push("2.1", STRATEGY)
    sites.wait(ROLLOUT_S)
    root.ctl("create job global/restart --action", "restart sip", "--yes")
    create_policy(root, "global/unstaged")
    sites.wait(ROLLOUT_S)

    async def propose_slowly(self: importer.BundleImporter, *arguments: Any) -> Any:
        result = await propose(self, *arguments)
        if self._dry_run is None:
            await asyncio.sleep(3)
        return result

    with monkeypatch.context() as patch:
        patch.setattr(importer, "MAX_PROPOSAL_BYTES", 1)
        patch.setattr(importer, "MAX_PROPOSALS_IN_FLIGHT", 1)
        patch.setattr(importer.BundleImporter, "_propose", propose_slowly)
        bundle = root.export_bundle(island)
        preview = dry_run_text(island, "--pause-rollouts", *bundle)
        text = island.ctl("bundle import --pause-rollouts", *bundle).out
    sites.wait(ROLLOUT_S)

    assert "the rollout of policy global/sip would be paused" in preview
    assert "the rollout of policy global/sip is paused" in text
    assert "the rollout of job global/restart is paused" in text
    assert "the rollout of policy global/unstaged is paused" in text
    assert not site_node.restarts
    assert "global/sip" in island.ctl("get audit --action pause").out.replace("/policies", "")

    island.ctl("rollout resume global/sip")
    sites.wait(ROLLOUT_S)
    assert site_node.versions == ["2.1"]


def test_the_rollout_of_the_sites_own_policy_is_paused_too(sites: Sites, island: Controller) -> None:
    root, daemon = sites.fleet.root, sites.add_node("i1", island)
    island.send_bundle(root)
    root.ctl("create policy island/sip --version sip=2.0 --soak-time 10s --yes")

    island.ctl("bundle import --pause-rollouts", *root.export_bundle(island))
    sites.wait(ROLLOUT_S)
    assert not daemon.restarts

    island.ctl("rollout resume island/sip")
    sites.wait_until(lambda: daemon.version == "2.0")


def test_a_repeated_import_says_that_it_pauses_nothing(sites: Sites, island: Controller, site_node: Daemon) -> None:
    bundle = sites.fleet.root.export_bundle(island)
    island.ctl("bundle import", *bundle)

    assert "no rollout is paused" in island.ctl("bundle import --pause-rollouts", *bundle).out


def test_only_an_administrator_can_pause_rollouts(fleet: Fleet, island: Controller) -> None:
    operator = fleet.add_user("olga", "operator")
    fleet.root.send_bundle(island)
    create_policy(fleet.root, "global/sip")
    bundle = fleet.root.export_bundle(island)

    denied = island.ctl("bundle import --pause-rollouts", *bundle, user=operator, code=None)

    assert "requires the domain-admin role" in denied.err
    assert not policy_versions(island, "global")
    island.ctl("bundle import", *bundle, user=operator)


def test_nodes_do_not_act_on_changes_that_the_same_volume_withdraws(
    sites: Sites, island: Controller, monkeypatch: pytest.MonkeyPatch
) -> None:
    root, propose = sites.fleet.root, importer.BundleImporter._propose  # noqa: SLF001 wrapped below
    nodes = [sites.add_node(name, island) for name in ("commanded", "staged", "unstaged")]
    for node in nodes:
        island.ctl(f"set node {node.name} --tag {node.name}")
    island.send_bundle(root)
    issued = root.ctl("command restart commanded --component sip --yes -o json").json
    root.ctl("create policy island/a --node-tag staged --version sip=2.0 --max-unavailable 5 --yes")
    root.ctl("create policy global/b --node-tag unstaged --version sip=2.0 --yes")
    # The exporter combines a stream's consecutive events into one batch, up to a size limit.
    for domain, number in product(("global", "island"), range(6)):
        filler = f"app:filler={'x' * 45_000}"
        root.ctl(f"create policy {domain}/p{number} --node-tag none --yes --config", filler)
    root.ctl("command cancel", issued["command"]["id"])
    for policy in ("island/a", "global/b"):
        root.ctl(f"set policy {policy} --version sip=1.0 --yes")
    bundle = root.export_bundle(island)

    async def propose_slowly(self: importer.BundleImporter, *arguments: Any) -> Any:
        await asyncio.sleep(8)
        return await propose(self, *arguments)

    monkeypatch.setattr(importer, "MAX_PROPOSALS_IN_FLIGHT", 1)
    monkeypatch.setattr(importer.BundleImporter, "_propose", propose_slowly)
    island.ctl("bundle import", *bundle)
    sites.wait(30)

    assert [node.name for node in nodes if node.restarts] == []
