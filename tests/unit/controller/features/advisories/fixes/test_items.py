"""Tests attention items for fixable vulnerabilities: the suggested command, and when they resolve."""

import shlex
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any
from unittest.mock import AsyncMock, patch
from urllib.parse import parse_qsl, urlsplit

import pytest

from controller.features.advisories.fixes.commands import Fix, FixCommands
from controller.features.advisories.fixes.items import VulnerabilityItems
from controller.features.advisories.fixes.selection import MAX_ITEMS
from controller.features.alerts.announcements import Announcements
from controller.features.attention.feed import AttentionFeed
from controller.features.supply.sboms.index import LiveSboms
from controller.fleet.assignment.record import read_assignment
from controller.fleet.supply.policy_evaluator import SupplyPolicyEvaluator
from federation.events.aspects import INVENTORY
from souverix.console.pages.attention import next_step_link
from souverix.internal.v1 import receivers_pb2
from souverix.payloads.platforms import platform_list
from souverix.trust.documents import sha256_digest
from souverix.v1 import artifact_pb2, attention_pb2, node_pb2, observation_pb2, policy_pb2, rollout_pb2
from tests.support.builders.advisories import osv_affected, osv_record
from tests.unit.controller.features.advisories.fixes.vulnerable_releases import (
    FACTORY,
    create_exemption,
    declare_releases,
    import_advisories,
    lib_advisory,
    report_running_version,
    sbom_of,
    set_severity_limit,
    signed_payload_fields,
    web_target,
)
from tests.unit.controller.features.advisories.queries import wait_for_items
from tests.unit.controller.features.rollouts.rollout_steps import add_nodes
from tests.unit.controller.features.supply.artifact_steps import report_sbom, verify_controller
from tests.unit.controller.features.supply.sboms.sbom_steps import (
    complete_sbom,
    report_components,
    upload_sbom,
    web_state,
)
from tests.unit.controller.harness import Controller
from tools.lab.waiting import until


async def create_policy(root: Controller, name: str, version: str, **fields: Any) -> None:
    domain, policy = name.split("/")
    await root.stub.CreatePolicy(
        policy_pb2.CreatePolicyRequest(domain=domain, policy_id=policy, spec=web_target(version) | fields)
    )


def incomplete(purl: str) -> bytes:
    return complete_sbom(purl).replace(b'"complete"', b'"incomplete"')


def count_resolved_alerts(root: Controller, announced: list[Any]) -> int:
    """Returns the number of items that a webhook would announce as resolved."""
    feed, record = root.host.get(AttentionFeed), receivers_pb2.WebhookRecord(open=announced)
    return len(Announcements(record, 0).due_notifications((), feed.queue, 0, complete=True, may_exist=feed.may_exist))


async def test_suggested_rollout_targets_only_nodes_with_the_component_and_resolves_the_item(root: Controller) -> None:
    await verify_controller(root, FACTORY)
    await declare_releases(root, "1", "2")
    await add_nodes(root, "bare", "n1")
    await report_running_version(root, "n1", "1")
    await import_advisories(root, lib_advisory(1001, "introduced=0 fixed=2"))

    (item,) = await wait_for_items(root, 1, "create policy")
    assert (item.title, item.node_count) == ("global has CVE-2026-1001 in web", 1)
    assert item.cause == "severity high; lib 1 (fixed in 2) on 1 node; web 2 fixes it"
    assert item.next_step == "souverixctl create policy global/fix-web --version web=2 --wave 10%"
    assert dict(parse_qsl(urlsplit(next_step_link(item, "/").url).query)) == {
        "domain": "global",
        "id": "fix-web",
        "back": "/",
        "version": "web=2",
        "wave": "10%",
    }
    await create_policy(root, "global/fix-web", "2", strategy={"waves": [{"percent": 10}]})
    await wait_for_items(root, 1, "rollout status global/fix-web")
    await until(lambda: read_assignment(root.state, "global", "nodes/n1").steps, "the update")
    await report_running_version(root, "n1", "2")
    await wait_for_items(root, 0)
    await root.clock.advance(seconds=90)
    request = rollout_pb2.GetRolloutRequest(name="domains/global/policies/fix-web")
    assert (await root.stub.GetRollout(request)).rollout.complete
    assert count_resolved_alerts(root, [item]) == 1
    assert not read_assignment(root.state, "global", "nodes/bare").steps


async def test_each_declaration_that_supplies_the_version_is_offered_in_turn(root: Controller) -> None:
    async def override(version: str) -> None:
        node = node_pb2.Node(name="nodes/n2", desired_state=web_target(version))
        await root.stub.UpdateNode(node_pb2.UpdateNodeRequest(node=node))

    await verify_controller(root, FACTORY)
    await declare_releases(root, "1", "2")
    await report_running_version(root, "n1", "1")
    await report_running_version(root, "n2", "1")
    await create_policy(root, "global/web", "1")
    await override("1")
    await import_advisories(root, lib_advisory(1001, "introduced=0 fixed=2"))

    await wait_for_items(root, 1, "souverixctl set policy global/web --version web=2 --wave 10%")
    policy = policy_pb2.Policy(name="domains/global/policies/web", spec=web_target("2"))
    await root.stub.UpdatePolicy(policy_pb2.UpdatePolicyRequest(policy=policy))
    await wait_for_items(root, 1, "souverixctl set desired-state n2 --version web=2")
    await override("2")
    await wait_for_items(root, 1, "souverixctl command apply-desired n2")


@pytest.mark.parametrize(
    ("home", "enforced", "expected"),
    [
        ("global", False, "set policy global/web --version web=2"),
        ("zone", True, "set policy global/web --version web=2"),
        ("zone", False, "create policy zone/fix-web-2 --version web=2 --node-tag shop --priority -1 --wave 10%"),
    ],
)
async def test_a_zone_patches_an_inherited_version_unless_it_is_enforced(
    root: Controller, home: str, enforced: bool, expected: str
) -> None:
    await root.declare("zone")
    await declare_releases(root, "1", "2", "3")
    await root.stub.CreateNode(node_pb2.CreateNodeRequest(domain="zone", node_id="n1", spec={"tags": ["shop"]}))
    await report_running_version(root, "n1", "1", "zone")
    await create_policy(root, "zone/fix-web", "3", tags=["trial"])
    await create_policy(root, "global/web", "1", tags=["shop"], enforced=enforced, strategy={"max_unavailable": 1})

    commands = FixCommands(root.state, SupplyPolicyEvaluator(root.state, 0), home)

    assert shlex.join(commands.suggest_command(Fix("zone", "web", "2"), ["n1"])) == expected


@pytest.mark.parametrize(
    ("trial", "expected"),
    [
        ({"priority": 1}, "set desired-state n1"),
        ({"priority": -1}, "create policy zone/fix-web"),
        ({"enforced": True}, "create policy zone/fix-web"),
    ],
)
async def test_no_zone_patch_replaces_a_later_inherited_version(
    root: Controller, trial: dict[str, Any], expected: str
) -> None:
    await root.declare("zone")
    await declare_releases(root, "1", "2", "3")
    await report_running_version(root, "n1", "1", "zone")
    await create_policy(root, "global/web", "1")
    await create_policy(root, "global/trial", "3", tags=["trial"], **trial)

    commands = FixCommands(root.state, SupplyPolicyEvaluator(root.state, 0), "zone")

    assert shlex.join(commands.suggest_command(Fix("zone", "web", "2"), ["n1"])[:3]) == expected


async def test_lowest_newer_verified_and_unaffected_release_is_suggested(root: Controller) -> None:
    await verify_controller(root, FACTORY)
    await declare_releases(root, "1", "2", "3")
    await report_running_version(root, "n1", "2")
    await import_advisories(
        root, lib_advisory(1001, "introduced=2 fixed=4"), lib_advisory(1002, "introduced=6 fixed=7")
    )
    await wait_for_items(
        root, 1, "no later release of web is known to fix the vulnerability souverixctl get affected-nodes"
    )
    await declare_releases(root, "4", sbom=None)
    await wait_for_items(root, 1, "cannot determine whether web 4 is affected: no SBOM souverixctl get")
    await declare_releases(root, "5", payload_signature=None)
    await wait_for_items(root, 1, "web 5 would fix the vulnerability, but is not verified souverixctl get")
    await declare_releases(root, "6")
    await wait_for_items(root, 1, "web 6 fixes it, but is affected by CVE-2026-1002 souverixctl create")
    await set_severity_limit(root, "LOW", allow_incomplete_scan=True)
    await wait_for_items(root, 1, "the severity limit of domain global is low souverixctl get")
    await declare_releases(root, "10", "9")
    await wait_for_items(root, 1, "--version web=9 ")
    image = complete_sbom("pkg:pypi/lib@8", "pkg:npm/left@1.0.0")
    await declare_releases(root, "8", sbom=await upload_sbom(root, image))
    await wait_for_items(root, 1, "web 8 fixes it based on incomplete data (no feed for npm) souverixctl create")


async def test_domain_has_items_only_for_its_own_fixable_vulnerabilities(root: Controller) -> None:
    await verify_controller(root, FACTORY)
    await root.declare("zone")
    await declare_releases(root, "1", "2")
    await report_sbom(root, "host", sbom_of("1"))
    for node, domain in {"n1": "global", "z1": "zone", "z2": "zone"}.items():
        await report_running_version(root, node, "1", domain)
    await import_advisories(
        root,
        lib_advisory(1001, "introduced=0 fixed=2", ""),
        lib_advisory(1002, "introduced=0"),
        lib_advisory(1003, "introduced=0 fixed=2", "negligible"),
    )

    found = await wait_for_items(root, 3, "on 2 nodes")
    assert {item.title: item.node_count for item in found} == {
        "global has CVE-2026-1001 in web": 1,
        "global has CVE-2026-1001 on hosts": 1,
        "zone has CVE-2026-1001 in web": 2,
    }
    assert {item.severity for item in found} == {attention_pb2.ATTENTION_SEVERITY_MEDIUM}
    assert "create policy zone/fix-web " in found[2].next_step
    await create_exemption(root, 1001, "zone")
    assert {item.domain for item in await wait_for_items(root, 2)} == {"global"}
    await root.stub.DeleteNode(node_pb2.DeleteNodeRequest(name="nodes/n1"))
    await wait_for_items(root, 1, "on hosts")


async def test_more_severe_vulnerability_displaces_an_item_without_resolving_it(root: Controller) -> None:
    await report_sbom(root, "host", sbom_of("1"))
    await import_advisories(
        root, *(lib_advisory(2000 + n, "introduced=0 fixed=2", "LOW") for n in range(MAX_ITEMS + 5))
    )
    before = await wait_for_items(root, MAX_ITEMS + 1, "not listed individually: 5 (")
    await import_advisories(root, lib_advisory(1001, "introduced=0 fixed=2", "CRITICAL"))
    after = await wait_for_items(root, MAX_ITEMS + 1, "not listed individually: 6 (")
    assert after[0].severity == attention_pb2.ATTENTION_SEVERITY_CRITICAL
    assert count_resolved_alerts(root, before) == 0


async def test_item_stays_open_while_the_software_on_its_nodes_is_unknown(root: Controller) -> None:
    await declare_releases(root, "1")
    await declare_releases(
        root,
        "2",
        sbom={
            "digest": sha256_digest(sbom_of("2")),
            "media_type": "application/vnd.cyclonedx+json",
            "size_bytes": len(sbom_of("2")),
        },
    )
    await report_running_version(root, "other", "1", digest="")
    await report_running_version(root, "n1", "1")
    await import_advisories(root, lib_advisory(1001, "introduced=0 fixed=2"))
    await wait_for_items(
        root, 1, "whether web 2 is affected: the SBOM has not been received or indexed yet (for an air-gapped site"
    )
    await report_running_version(root, "n1", "2")
    await wait_for_items(root, 1, "the currently installed version")
    await upload_sbom(root, sbom_of("2"))
    await wait_for_items(root, 0)


async def test_restart_does_not_resolve_items(root: Controller, monkeypatch: pytest.MonkeyPatch) -> None:
    await report_sbom(root, "host", sbom_of("1"))
    await import_advisories(root, lib_advisory(1001, "introduced=0 fixed=2"))
    announced = await wait_for_items(root, 1)
    await root.stop()

    async def missing(*_: Any) -> bool:
        return False

    with monkeypatch.context() as context:
        context.setattr(LiveSboms, "_process", missing)
        await root.start()
        assert count_resolved_alerts(root, announced) == 0
        await wait_for_items(root, 1, "cannot determine")
        assert count_resolved_alerts(root, announced) == 0
    await root.clock.advance(seconds=10)
    assert [item.id for item in await wait_for_items(root, 1, "1 node souverixctl")] == [announced[0].id]
    await report_sbom(root, "host", sbom_of("2"), 2)
    await wait_for_items(root, 0)
    assert count_resolved_alerts(root, announced) == 1


@pytest.mark.parametrize(
    "sbom", [None, sbom_of("nightly"), incomplete("pkg:pypi/other@1")], ids=["no SBOM", "no order", "omitted"]
)
async def test_item_is_resolved_by_an_exemption_but_not_by_a_release_with_unknown_packages(
    root: Controller, sbom: bytes | None
) -> None:
    await declare_releases(root, "1", "3")
    await declare_releases(root, "2", sbom=await upload_sbom(root, sbom) if sbom else None)
    await report_running_version(root, "n1", "1")
    await report_running_version(root, "n2", "1")
    await import_advisories(
        root, lib_advisory(1001, "introduced=0 fixed=2"), lib_advisory(1002, "introduced=0 fixed=3")
    )
    announced = await wait_for_items(root, 2, "on 2 nodes")
    await report_running_version(root, "n1", "2")
    await wait_for_items(root, 2, "on 1 node")
    await report_running_version(root, "n2", "3")
    await wait_for_items(root, 2, "on 1 node; cannot determine whether the currently installed")
    assert count_resolved_alerts(root, announced) == 0
    await create_exemption(root, 1001)
    await wait_for_items(root, 1, "CVE-2026-1002")
    await report_running_version(root, "n1", "3")
    await wait_for_items(root, 0)
    assert count_resolved_alerts(root, announced) == 2


async def test_item_with_unknown_exposure_survives_a_restart_until_it_is_fixed(root: Controller) -> None:
    await declare_releases(root, "1", "3")
    await declare_releases(root, "2", sbom=None)
    await report_running_version(root, "n1", "1")
    await import_advisories(root, lib_advisory(1001, "introduced=0 fixed=2"))
    await wait_for_items(root, 1)
    await report_running_version(root, "n1", "2")
    (before,) = await wait_for_items(root, 1, "the currently installed version")
    await root.clock.advance(seconds=1)

    await root.stop()
    await root.start()

    (after,) = await wait_for_items(root, 1)
    assert (after.id, after.cause) == (before.id, before.cause)
    await report_running_version(root, "n1", "3")
    await wait_for_items(root, 0)


@asynccontextmanager
async def missed_by_items(root: Controller) -> AsyncIterator[None]:
    """Stops the controller after the block, whose writes the items see only after the next start."""
    await root.clock.advance(seconds=1)
    with patch.object(VulnerabilityItems, "_refresh", AsyncMock()):
        yield
        await root.stop()


async def test_item_stays_open_if_exposure_becomes_unknown_while_the_replica_is_stopped(root: Controller) -> None:
    await declare_releases(root, "1", "3")
    await declare_releases(root, "2", sbom=None)
    for node, version in {"fixed": "1", "n1": "1", "never-affected": "2"}.items():
        await report_running_version(root, node, version)
    await import_advisories(root, lib_advisory(1001, "introduced=0 fixed=2"))
    announced = await wait_for_items(root, 1, "on 2 nodes")
    async with missed_by_items(root):
        await report_running_version(root, "n1", "2")
        await report_running_version(root, "fixed", "3")

    await root.start()

    await wait_for_items(root, 1, "on 1 node; cannot determine")
    assert count_resolved_alerts(root, announced) == 0
    await report_running_version(root, "n1", "3")
    await wait_for_items(root, 0)
    assert count_resolved_alerts(root, announced) == 1

    async with missed_by_items(root):
        await report_running_version(root, "n1", "2")
    await root.start()
    await wait_for_items(root, 0)


async def test_unknown_items_beyond_the_limit_are_not_resolved(root: Controller) -> None:
    await declare_releases(root, "2", sbom=None)
    await declare_releases(root, "1", "3")
    await report_running_version(root, "n1", "1")
    await report_running_version(root, "n2", "3")
    earlier = [lib_advisory(2000 + n, "introduced=0 fixed=2") for n in range(MAX_ITEMS)]
    await import_advisories(root, *earlier)
    await wait_for_items(root, MAX_ITEMS)
    await report_running_version(root, "n1", "2")
    await wait_for_items(root, MAX_ITEMS, "cannot determine")
    await import_advisories(root, *earlier, lib_advisory(1001, "introduced=3 fixed=4"))
    announced = await wait_for_items(root, MAX_ITEMS + 1)

    await report_running_version(root, "n2", "2")

    await wait_for_items(root, MAX_ITEMS)
    assert count_resolved_alerts(root, announced) == 0
    await create_exemption(root, 1001)
    await wait_for_items(root, MAX_ITEMS, "CVE-2026-2000")


async def test_item_with_unknown_exposure_outlasts_the_loss_of_its_feed(root: Controller) -> None:
    await declare_releases(root, "1")
    await declare_releases(root, "2", sbom=None)
    await report_sbom(root, "host", complete_sbom("pkg:npm/left@1.0.0"))
    await report_running_version(root, "n1", "1")
    await import_advisories(root, advisory := lib_advisory(1001, "introduced=0 fixed=2"))
    await wait_for_items(root, 1)
    async with missed_by_items(root):
        await report_running_version(root, "n1", "2")
    for path in root.config.controller.data_dir.glob("advisories.sqlite*"):
        path.unlink()
    await root.start()
    await import_advisories(root, osv_record("NPM-1", osv_affected("npm", "left", "introduced=0 fixed=2.0.0")))
    await wait_for_items(root, 2, "NPM-1")

    await import_advisories(root, advisory)

    await wait_for_items(root, 2, "cannot determine")


@pytest.mark.parametrize("was_stopped", [False, True], ids=["new", "stopped"])
async def test_replica_that_never_saw_the_affected_node_keeps_the_item(root: Controller, was_stopped: bool) -> None:
    store = root.config.controller.data_dir / "vulnerability-items.sqlite"
    await declare_releases(root, "1", "3")
    await declare_releases(root, "2", sbom=None)
    for node, version in {"fixed": "1", "n1": "3", "never-affected": "2"}.items():
        await report_running_version(root, node, version)
    await import_advisories(root, lib_advisory(1001, "introduced=0 fixed=2"))
    await wait_for_items(root, 1, "on 1 node")
    await root.clock.advance(seconds=2)
    outdated_store = store.read_bytes()
    await report_running_version(root, "n1", "1")
    await wait_for_items(root, 1, "on 2 nodes")
    await report_running_version(root, "n1", "2")
    await report_running_version(root, "fixed", "3")
    announced = await wait_for_items(root, 1, "on 1 node; cannot determine")
    await root.clock.advance(seconds=2)
    await root.stop()
    store.unlink()
    if was_stopped:
        store.write_bytes(outdated_store)

    await root.start()

    await root.clock.advance(seconds=10)
    await wait_for_items(root, 1, "on 1 node; cannot determine")
    assert count_resolved_alerts(root, announced) == 0
    await report_running_version(root, "n1", "3")
    await wait_for_items(root, 0)


async def test_a_corrupt_item_store_is_replaced(root: Controller) -> None:
    await declare_releases(root, "1")
    await declare_releases(root, "2", sbom=None)
    await report_running_version(root, "n1", "1")
    await import_advisories(root, lib_advisory(1001, "introduced=0 fixed=2"))
    await wait_for_items(root, 1)
    await root.stop()
    (root.config.controller.data_dir / "vulnerability-items.sqlite").write_bytes(b"corrupt" * 1000)

    await root.start()
    await wait_for_items(root, 1)
    async with missed_by_items(root):
        await report_running_version(root, "n1", "2")
    await root.start()

    await wait_for_items(root, 1, "on 1 node; cannot determine")


async def test_switch_to_a_distribution_without_a_feed_does_not_resolve_an_item(root: Controller) -> None:
    await report_sbom(root, "host", complete_sbom("pkg:deb/debian/lib@1?distro=debian-12&upstream=lib"))
    await import_advisories(root, osv_record("CVE-2026-1001", osv_affected("Debian:12", "lib", "introduced=0 fixed=2")))
    await wait_for_items(root, 1)
    await report_sbom(root, "host", complete_sbom("pkg:rpm/fedora/lib@1?distro=fedora-40"), 2)
    await wait_for_items(root, 1, "the currently installed version")
    await report_sbom(
        root, "host", complete_sbom("pkg:deb/debian/lib@2?distro=debian-12&upstream=lib", "pkg:npm/a@1.0.0"), 3
    )
    await wait_for_items(root, 0)


async def test_suppression_for_one_architecture_leaves_the_others_affected(root: Controller) -> None:
    for name in ("amd64", "arm64", "s390x"):
        await report_sbom(root, name, complete_sbom(f"pkg:deb/debian/lib@1?distro=debian-12&upstream=lib&arch={name}"))
    await import_advisories(root, osv_record("CVE-2026-1001", osv_affected("Debian:12", "lib", "introduced=0 fixed=2")))
    await wait_for_items(root, 1, "; lib 1 (fixed in 2) on 3 nodes")
    await create_exemption(root, 1001, purl="pkg:deb/debian/lib?arch=arm64")
    await wait_for_items(root, 1, "; lib 1 (fixed in 2) on 2 nodes")


async def test_losing_the_feeds_does_not_resolve_items(root: Controller) -> None:
    await report_sbom(root, "host", complete_sbom("pkg:pypi/lib@1", "pkg:npm/left@1.0.0"))
    await import_advisories(root, lib_advisory(1001, "introduced=0 fixed=2"))
    announced = await wait_for_items(root, 1)
    await root.clock.advance(seconds=1)
    await root.stop()
    for path in root.config.controller.data_dir.glob("advisories.sqlite*"):
        path.unlink()
    await root.start()
    await wait_for_items(root, 1, "cannot determine")
    assert count_resolved_alerts(root, announced) == 0
    await import_advisories(root, osv_record("NPM-1", osv_affected("npm", "left", "introduced=0 fixed=2.0.0")))
    await wait_for_items(root, 2, "NPM-1")
    assert count_resolved_alerts(root, announced) == 0


async def test_summary_item_outlasts_the_loss_of_the_feeds(root: Controller) -> None:
    await report_sbom(root, "host", sbom_of("1"))
    advisories = [lib_advisory(2000 + n, "introduced=0 fixed=2", "CRITICAL") for n in range(MAX_ITEMS + 2)]
    await import_advisories(root, *advisories)
    await wait_for_items(root, MAX_ITEMS + 1)
    await root.clock.advance(seconds=1)
    await root.stop()
    for path in root.config.controller.data_dir.glob("advisories.sqlite*"):
        path.unlink()

    await root.start()

    await root.clock.advance(seconds=10)
    await wait_for_items(root, MAX_ITEMS + 1, "not listed individually: 2 (highest severity: critical)")
    await report_sbom(root, "host", sbom_of("2"), 2)
    await import_advisories(root, *advisories)
    await wait_for_items(root, 0)


async def test_suggested_release_must_support_the_node_platforms(root: Controller) -> None:
    async def release_for(version: str, architecture: str) -> None:
        digest = sha256_digest(version.encode())
        content = {"platform": {"architecture": architecture}, "digest": digest}
        await declare_releases(
            root,
            version,
            platforms=[content],
            **signed_payload_fields(platform_list([(architecture, digest)]).encode()),
        )

    await verify_controller(root, FACTORY)
    await declare_releases(root, "1")
    await report_running_version(root, "n1", "1")
    inventory = observation_pb2.Inventory(architecture="aarch64")
    await root.submit(lambda p: p.write("global", "nodes/n1", INVENTORY, inventory, principal="node:n1"))
    await import_advisories(root, lib_advisory(1001, "introduced=0 fixed=2"))
    await release_for("2", "amd64")
    await wait_for_items(root, 1, "web 2 would fix the vulnerability, but is not available for arm64 souverixctl get")
    await release_for("3", "arm64")
    await wait_for_items(root, 1, "--version web=3 ")


async def test_item_is_resolved_by_a_listed_fix_or_a_complete_sbom_without_the_package(root: Controller) -> None:
    later = {"n1": incomplete("pkg:pypi/lib@2"), "n2": complete_sbom("pkg:pypi/other@1")}
    for node in later:
        await report_sbom(root, node, sbom_of("1"))
    await import_advisories(root, lib_advisory(1001, "introduced=0 fixed=2"))
    await wait_for_items(root, 1, "on 2 nodes")
    for node, sbom in later.items():
        await report_sbom(root, node, sbom, 2)
    await wait_for_items(root, 0)


async def test_vulnerability_in_two_components_raises_two_independent_items(root: Controller) -> None:
    await verify_controller(root, FACTORY)
    await declare_releases(root, "1", "2")
    spec = artifact_pb2.ArtifactSpec(
        kind="ARTIFACT_KIND_FILES",
        component="db",
        version="1",
        sbom=await upload_sbom(root, sbom_of("1")),
        **signed_payload_fields(b"db"),
    )
    await root.stub.CreateArtifact(artifact_pb2.CreateArtifactRequest(domain="global", artifact_id="db-1", spec=spec))
    db = web_state("1", name="db", digest=spec.digest)
    await report_running_version(root, "n1", "1")
    await report_components(root, "n1", web_state("1"), db)
    await import_advisories(root, lib_advisory(1001, "introduced=0 fixed=2"))
    of_db, of_web = await wait_for_items(root, 2, "--version web=2")
    assert "no later release of db" in of_db.cause
    await report_components(root, "n1", web_state("2"), db)
    await wait_for_items(root, 1, "CVE-2026-1001 in db")
    assert (count_resolved_alerts(root, [of_db]), count_resolved_alerts(root, [of_web])) == (0, 1)


async def test_two_vulnerabilities_in_a_component_share_a_rollout_and_resolve_separately(root: Controller) -> None:
    await verify_controller(root, FACTORY)
    await declare_releases(root, "1", "2", "3")
    await report_running_version(root, "n1", "1")
    await import_advisories(
        root, lib_advisory(1001, "introduced=0 fixed=2"), lib_advisory(1002, "introduced=0 fixed=3")
    )
    first, second = await wait_for_items(root, 2, "(fixed in 2) on 1 node; web 3 fixes it")
    assert first.next_step == second.next_step
    await report_running_version(root, "n1", "2")
    await wait_for_items(root, 1, "CVE-2026-1002")
    assert (count_resolved_alerts(root, [first]), count_resolved_alerts(root, [second])) == (1, 0)
