"""Tests vulnerability reporting in plans, and the severity limit on newly declared releases."""

import sqlite3
from contextlib import closing
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from controller.features.advisories.feeds.live import LiveFeeds
from controller.features.advisories.fixes import releases
from controller.features.advisories.matching import live
from controller.fleet.assignment.assigned import Assignments
from controller.fleet.supply.trust import effective_policy, load_supply_trust
from controller.sync.content import sboms
from souverix.client.rollouts import describe_update, vulnerability_lines
from souverix.v1 import artifact_pb2, node_pb2, policy_pb2, rollout_pb2, vex_pb2, vulnerability_pb2
from tests.support.builders.advisories import osv_affected, osv_record
from tests.unit.controller.features.advisories.fixes.vulnerable_releases import (
    create_exemption,
    declare_releases,
    import_advisories,
    lib_advisory,
    report_running_version,
    sbom_of,
    set_severity_limit,
    web_target,
)
from tests.unit.controller.features.rollouts.rollout_steps import add_nodes, write_link_state
from tests.unit.controller.features.supply.sboms.sbom_steps import complete_sbom, upload_sbom
from tests.unit.controller.harness import Controller
from tests.unit.controller.linked_federation import run_controller_tree
from tests.unit.controller.rpc.neighbours import ALICE, OURS, bind_alice
from tests.unit.controller.single_controllers import expect_rpc_error
from tools.lab.waiting import until

pytestmark = pytest.mark.federation

REFUSED = "web 1 is affected by CVE-2026-1001 (high), but the severity limit of domain global is medium"


NAME = "domains/global/policies/web"


def staged_policy(version: str) -> policy_pb2.PolicySpec:
    return policy_pb2.PolicySpec(strategy={"soak_time": {"seconds": 1}}, **web_target(version))


async def start(controller: Controller, version: str, domain: str = "global") -> None:
    await controller.stub.CreatePolicy(
        policy_pb2.CreatePolicyRequest(domain=domain, policy_id="web", spec=staged_policy(version))
    )


async def plan(root: Controller, version: str) -> Any:
    return await root.stub.PreviewPolicy(policy_pb2.PreviewPolicyRequest(name=NAME, spec=staged_policy(version)))


async def changes(root: Controller, version: str) -> dict[str, list[str]]:
    found = (await plan(root, version)).vulnerability_changes
    return {f"{update.nodes}: {describe_update(update)}": vulnerability_lines(update) for update in found}


def damage_feeds(root: Controller) -> None:
    with closing(sqlite3.connect(root.host.get(LiveFeeds).store.path)) as db, db:
        db.execute("UPDATE advisory SET content = zeroblob(length(content))")


async def test_plan_lists_fixed_introduced_remaining_and_unknown_vulnerabilities(root: Controller) -> None:
    await declare_releases(root, "1", "3")
    await declare_releases(root, "4", sbom=None)
    await report_running_version(root, "n1", "1")
    await report_running_version(root, "n2", "1")
    assert await changes(root, "3") == {"2: all updates": ["unknown: this controller has no advisory feeds"]}
    await import_advisories(
        root,
        lib_advisory(1001, "introduced=0 fixed=2"),
        lib_advisory(1002, "introduced=3", "CRITICAL"),
        lib_advisory(1003, "introduced=0", ""),
    )
    assert await changes(root, "4") == {
        "2: web from 1 to 4": [
            "unknown: whether version 4 is affected by CVE-2026-1001, CVE-2026-1003",
            "unknown: version 4: no SBOM",
        ]
    }
    await report_running_version(root, "n2", "1", digest="")
    assert sorted(map(vulnerability_lines, (await plan(root, "3")).vulnerability_changes)) == [
        ["fixes CVE-2026-1001 (high)", "introduces CVE-2026-1002 (critical)", "does not fix CVE-2026-1003 (unknown)"],
        [
            "introduces CVE-2026-1002 (critical), CVE-2026-1003 (unknown)",
            "unknown: version 1: the nodes' measurements match no registered release",
        ],
    ]


async def test_severity_limit_applies_to_every_way_of_declaring_a_release(root: Controller) -> None:
    def policy(id_: str) -> Any:
        spec = policy_pb2.PolicySpec(tags=["none"], **web_target("1"))
        return root.stub.CreatePolicy(policy_pb2.CreatePolicyRequest(domain="global", policy_id=id_, spec=spec))

    def node(id_: str, version: str) -> Any:
        return node_pb2.CreateNodeRequest(domain="global", node_id=id_, desired_state=web_target(version))

    await declare_releases(root, "1")
    await report_running_version(root, "n1", "0")
    await policy("earlier")
    await set_severity_limit(root, "MEDIUM", allow_unknown_severity=True)
    await import_advisories(
        root,
        lib_advisory(1001, "introduced=0 fixed=3"),
        lib_advisory(1002, "introduced=0", "MEDIUM"),
        lib_advisory(1003, "introduced=0", ""),
    )
    ways: list[Any] = [
        partial(start, root, "1"),
        partial(policy, "later"),
        partial(root.stub.CreateNode, node("n2", "1")),
    ]
    for way in ways:
        error = await expect_rpc_error(way())
        assert (error.info.reason, error.message) == ("SEVERITY_LIMIT_EXCEEDED", REFUSED)
    assert (await expect_rpc_error(declare_releases(root, "2"))).info.reason == "SEVERITY_LIMIT_EXCEEDED"
    assert REFUSED in (await plan(root, "1")).blockers
    await declare_releases(root, "3")
    batch = node_pb2.BatchCreateNodesRequest(items=[node("n3", "3"), node("n4", "1")])
    assert [e.status.message for e in (await root.stub.BatchCreateNodes(batch)).results] == ["", REFUSED]


async def test_feed_update_neither_changes_active_releases_nor_blocks_undo(root: Controller) -> None:
    await declare_releases(root, "1", "2")
    await add_nodes(root, "n1", is_live=False)
    await report_running_version(root, "n1", "1")
    await start(root, "1")
    await root.clock.advance(seconds=5)
    await root.stub.UpdatePolicy(policy_pb2.UpdatePolicyRequest(policy={"name": NAME, "spec": staged_policy("2")}))
    trusted = load_supply_trust(root.state, "global").digest
    await set_severity_limit(root, "MEDIUM")
    await import_advisories(root, lib_advisory(1001, "introduced=0"))
    assert load_supply_trust(root.state, "global").digest == trusted
    assert "severity limit" not in str((await plan(root, "2")).blockers)
    tolerant = staged_policy("2")
    tolerant.strategy.max_failures = 3
    await root.stub.UpdatePolicy(policy_pb2.UpdatePolicyRequest(policy={"name": NAME, "spec": tolerant}))

    def assigned_version() -> str:
        node = Assignments(root.state, "global").read_node("nodes/n1")
        return node.rendered.components["web"].target_version

    await root.submit(partial(write_link_state, node="n1"))
    await until(lambda: assigned_version() == "2", "the update")
    await root.clock.advance(seconds=1)
    await report_running_version(root, "n1", "2")
    await root.clock.advance(seconds=10)
    assert (await root.stub.GetRollout(rollout_pb2.GetRolloutRequest(name=NAME))).rollout.complete

    assert await changes(root, "1") == {"1: web from 2 to 1": ["does not fix CVE-2026-1001 (high)"]}
    await root.stub.ControlRollout(rollout_pb2.ControlRolloutRequest(name=NAME, action=rollout_pb2.ROLLOUT_ACTION_UNDO))
    await until(lambda: assigned_version() == "1", "the undo")


async def test_zone_can_neither_lift_a_limit_nor_stop_an_upstream_rollout(root: Controller) -> None:
    await root.declare("zone")
    await declare_releases(root, "1")
    await report_running_version(root, "z1", "0", "zone")
    await import_advisories(root, lib_advisory(1001, "introduced=0"))
    await set_severity_limit(root, "LOW", "zone")
    assert "domain zone is low; this does not block" in (await plan(root, "1")).warnings[-1]
    await start(root, "1")

    await set_severity_limit(root, "MEDIUM")
    await set_severity_limit(root, "CRITICAL", "zone")
    await create_exemption(root, 1001, "zone")
    assert (await expect_rpc_error(start(root, "1", "zone"))).message == REFUSED
    await create_exemption(root, 1001)
    await start(root, "1", "zone")


async def test_switching_to_a_distribution_without_a_feed_is_not_a_fix(root: Controller) -> None:
    for version, (name, number) in {"1": ("debian", "12"), "2": ("ubuntu", "22.04")}.items():
        sbom = complete_sbom(f"pkg:deb/{name}/bash@5?upstream=bash&distro={name}-{number}")
        await declare_releases(root, version, sbom=await upload_sbom(root, sbom))
    await report_running_version(root, "n1", "1")
    await import_advisories(root, osv_record("CVE-2026-1001", osv_affected("Debian:12", "bash", "introduced=0")))
    assert await changes(root, "2") == {
        "1: web from 1 to 2": [
            "unknown: whether version 2 is affected by CVE-2026-1001",
            "unknown: version 2: no feed for Ubuntu",
        ]
    }


async def test_corrupt_store_still_finds_nodes_and_reports_no_fix(root: Controller) -> None:
    await root.declare("zone")
    await declare_releases(root, "1", "2")
    await report_running_version(root, "n1", "1")
    await import_advisories(root, lib_advisory(1001, "introduced=0 fixed=2"))

    async def found(domain: str = "global") -> list[str]:
        request = vulnerability_pb2.FindVulnerableNodesRequest(vulnerability="cve-2026-1001", domain=domain)
        return [node.node for node in (await root.stub.FindVulnerableNodes(request)).nodes]

    await until(found, "the affected node")
    assert await changes(root, "2") == {"1: web from 1 to 2": ["fixes CVE-2026-1001 (high)"]}
    damage_feeds(root)
    assert await changes(root, "2") == {
        "1: web from 1 to 2": ["unknown: whether version 2 is affected by CVE-2026-1001"]
    }
    assert (await found(), await found("zone")) == (["n1"], [])


async def test_severity_limit_applies_in_a_zone_that_never_ran_the_release(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(releases, "FETCH_TIMEOUT_S", 60.0)
    monkeypatch.setattr(sboms, "FETCH_WAIT_S", 60.0)
    async with run_controller_tree(tmp_path) as tree:
        root, zone = tree.add("global"), tree.add("zone", "global")
        await tree.start()
        await declare_releases(root, "1")
        await import_advisories(root, lib_advisory(1001, "introduced=0"))
        await set_severity_limit(root, "MEDIUM")
        await until(lambda: effective_policy(zone.state, "zone").severity_limit, "the limit")
        await until(zone.host.links.feeds.in_use.is_set, "the news of a feed")
        await until(zone.session_up, "the session")
        assert REFUSED in (await expect_rpc_error(start(zone, "1", "zone"))).message


async def test_editing_an_artifact_cannot_bypass_the_severity_limit(root: Controller) -> None:
    def edit(number: int, **spec: Any) -> Any:
        request = artifact_pb2.UpdateArtifactRequest(
            artifact={"name": f"domains/global/artifacts/web-{number}", "spec": spec},
            update_mask={"paths": [f"spec.{field}" for field in spec]},
        )
        return root.stub.UpdateArtifact(request)

    await declare_releases(root, "1", "2")
    flawed, clean = [await upload_sbom(root, sbom_of(version)) for version in "12"]
    await import_advisories(root, lib_advisory(1001, "introduced=0 fixed=2"))
    await set_severity_limit(root, "MEDIUM")
    for sbom in (None, clean):
        error = await expect_rpc_error(edit(1, sbom=sbom))
        assert error.message == f"{REFUSED}; the artifact's SBOM therefore cannot be removed or replaced"
    await edit(1, irreversible_reason="it converts the data")
    await edit(2, sbom=None)
    await edit(2, sbom=flawed)
    await create_exemption(root, 1001)
    await edit(1, sbom=clean)


async def test_exemption_warns_if_no_feed_contains_its_id(root: Controller) -> None:
    await import_advisories(root, lib_advisory(1001, "introduced=0"))
    known, mistyped = [(await create_exemption(root, number)).exemption for number in (1001, 1010)]
    assert (known.not_in_feeds, mistyped.not_in_feeds) == (False, True)
    request = vex_pb2.UpdateExemptionRequest(exemption={"name": known.name, "spec": mistyped.spec})
    assert (await root.stub.UpdateExemption(request)).exemption.not_in_feeds


async def test_severity_limit_fails_closed_and_reports_a_corrupt_store(
    root: Controller, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def names_damage() -> bool:
        return "delete advisories.sqlite*" in (await expect_rpc_error(declare_releases(root, "1"))).message

    monkeypatch.setattr(live, "RELEASE_WAIT_S", 0.0)
    await import_advisories(root, lib_advisory(1001, "introduced=0"))
    await set_severity_limit(root, "MEDIUM")
    damage_feeds(root)
    await until(names_damage, "a refusal that names the damage")


async def test_zone_discovers_upstream_releases_through_its_plans_and_nodes(root: Controller) -> None:
    await root.declare(OURS)
    await bind_alice(root)
    await declare_releases(root, "1", "2")
    await report_running_version(root, "z1", "1", OURS)
    await import_advisories(root, lib_advisory(1001, "introduced=0 fixed=2"), lib_advisory(1002, "introduced=2"))
    root.replica.authorizer.enforced = True

    above = vulnerability_pb2.ListArtifactVulnerabilitiesRequest(name="domains/global/artifacts/web-2")
    error = await expect_rpc_error(root.stub.ListArtifactVulnerabilities(above, **ALICE))
    assert "requires the viewer role in domain global" in error.message
    request = policy_pb2.PreviewPolicyRequest(name=f"domains/{OURS}/policies/web", spec=staged_policy("2"))

    async def is_reported() -> bool:
        (change,) = (await root.stub.PreviewPolicy(request, **ALICE)).vulnerability_changes
        own = vulnerability_pb2.ListNodeVulnerabilitiesRequest(node="z1")
        has = (await root.stub.ListNodeVulnerabilities(own, **ALICE)).vulnerabilities
        return [vulnerability.id for vulnerability in (*has, *change.introduced.worst)] == [
            "CVE-2026-1001",
            "CVE-2026-1002",
        ]

    await until(is_reported, "what the node has, and what the release brings")
