"""Tests a zone's outage reports at both ends of its link and further upstream."""

import contextlib
import dataclasses
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest

from controller.config.sections import AccessSection, SyncSection
from controller.rpc import history
from controller.rpc.paging import encode_token, query_digest
from federation.events.aspects import ACTUAL_STATE, JOIN_TOKEN
from federation.events.identifiers import Key
from souverix.formatting import enum_field_name
from souverix.v1 import conflict_pb2, controller_pb2, node_pb2, outage_pb2
from tests.support.fakes.memory_channel import MemoryLink
from tests.unit.controller.linked_federation import run_controller_tree
from tests.unit.controller.neighbours import Neighbours, request_for
from tools.lab.waiting import until

pytestmark = pytest.mark.federation

ZONE = "zone-a"
NAME = f"domains/{ZONE}"
ENDS = (ZONE, "region")


class Fleet(Neighbours):
    """global ── region ── zone-a."""

    async def wait(self, seconds: float) -> None:
        await self.tree["global"].clock.advance(seconds=seconds)

    async def decide(self, domain: str, policy: str) -> None:
        spec = {"components": {"app": {"target_version": "1"}}}
        await self.as_root(domain, "CreatePolicy", domain=domain, policy_id=policy, spec=spec)

    async def change(self, at: str, version: str) -> None:
        node = {"name": "nodes/n1", "desired_state": {"components": {"app": {"target_version": version}}}}
        await self.as_root(at, "UpdateNode", node=node, update_mask="desiredState")

    @contextlib.asynccontextmanager
    async def outage(self) -> AsyncIterator[None]:
        await self.wait(6)
        await self.cut()
        yield
        await self.wait(12)
        await self.heal()
        await self.wait(3)

    async def report(self, at: str, **fields: Any) -> Any:
        return await self.as_root(at, "ExplainOutage", **{"name": NAME, **fields})

    async def by_outage(self, at: str) -> list[set[str]]:
        """Returns the `decided_resources` of each outage."""
        outages = (await self.as_root(at, "ListOutages", name=NAME)).outages
        return [decided_resources(await self.report(at, time=o.start_time.ToJsonString())) for o in outages]


def decided_resources(report: Any) -> set[str]:
    """Returns the resource IDs. Those that were decided upstream of the link are marked with "^"."""
    return {"^" * d.upstream + d.entry.record.resource.rpartition("/")[2] for d in report.decisions}


@pytest.fixture
async def fleet(tmp_path: Path, request: pytest.FixtureRequest) -> AsyncIterator[Fleet]:
    async with run_controller_tree(tmp_path) as tree:
        tree.add("global")
        link = MemoryLink(tree.add("region", "global").address)
        tree.add(ZONE, "region", dial=link.address, sync=getattr(request, "param", None))
        for place in tree.places.values():
            access = AccessSection(mode="enforce", admins=("user:root",))
            place.config = dataclasses.replace(place.config, access=access)
        await tree.start()
        running = Fleet(tree, link)
        await running.wait(2)
        yield running
        link.cut()


async def test_each_outage_lists_the_decisions_that_affect_the_zone(fleet: Fleet) -> None:
    await fleet.as_root("region", "CreateDomain", domain_id="other", spec={"parent": "region"})
    await fleet.decide(ZONE, "before")
    async with fleet.outage():
        for domain in (ZONE, "region", "global"):
            await fleet.decide(domain, f"of-{domain}")
        await fleet.as_root("region", "CreateNode", domain="region", node_id="foreign")
        await fleet.as_root("region", "CreatePolicy", domain="other", policy_id="foreign", spec={})
    await fleet.decide("region", "between")
    async with fleet.outage():
        await fleet.decide(ZONE, "second")
    await fleet.decide(ZONE, "after")
    await fleet.wait(15)
    for at in (*ENDS, "global"):
        assert await fleet.by_outage(at) == [{"second"}, {"of-zone-a", "^of-region", "^of-global"}]
        assert bool((await fleet.report(at)).gaps) == (at == "global")


def list_statuses(report: outage_pb2.ExplainOutageResponse) -> set[tuple[bool, str]]:
    """Returns the statuses of the decisions, each with whether it was made upstream."""
    return {
        (decision.upstream, enum_field_name(decision, "status")) for decision in report.decisions if decision.status
    }


async def test_open_issues_are_listed_until_resolved(fleet: Fleet) -> None:
    await fleet.as_root(
        ZONE, "CreateNode", node_id="n1", desired_state={"components": {"app": {"target_version": "1"}}}
    )
    async with fleet.outage():
        await fleet.change(ZONE, "2")
        await fleet.change("region", "3")
        command = {"targets": {"nodes": ["n1"]}, "action": {"ping": {}}}
        issued = (await fleet.as_root("region", "IssueCommand", **command)).command
        report = await fleet.report("region")
        assert decided_resources(report) == {"^n1", f"^{issued.id}"}
        assert "changes made at zone-a-control or on its side of the link may be missing" in report.gaps[0]
        assert report.consequences.unconfirmed_resources == ["nodes/n1"]
        assert report.consequences.backlog.version_updates == 1
        assert list_statuses(report) == {(True, "UNCONFIRMED")}
    for at in ENDS:
        report = await fleet.report(at)
        assert decided_resources(report) == {"n1", "^n1", f"^{issued.id}"}
        assert {
            (decision.upstream, decision.entry.record.principal, change.old_value, change.new_value)
            for decision in report.decisions
            for change in decision.entry.record.changes
            if change.field.endswith("target_version")
        } == {(False, "user:root", "1", "2"), (True, "user:root", "1", "3")}
        after = report.consequences
        assert [conflict.state for conflict in after.conflicts] == [conflict_pb2.CONFLICT_STATE_OPEN]
        assert [undelivered.name for undelivered in after.undelivered_commands] == [issued.name]
        assert not after.unconfirmed_resources
        assert list_statuses(report) == {(True, "OVERRULED")}
    await fleet.change(ZONE, "4")
    await fleet.as_root(ZONE, "CancelCommand", name=issued.name)
    await fleet.wait(1)
    after = (await fleet.report(ZONE)).consequences
    assert [conflict.state for conflict in after.conflicts] == [conflict_pb2.CONFLICT_STATE_RESOLVED]
    assert not after.undelivered_commands
    assert list_statuses(await fleet.report(ZONE)) == {(False, "CONFLICT_RESOLVED"), (True, "CONFLICT_RESOLVED")}
    async with fleet.outage():
        assert not (await fleet.report(ZONE)).consequences.conflicts


async def test_restart_with_a_backward_clock_jump_does_not_split_an_outage(fleet: Fleet) -> None:
    zone = fleet.tree[ZONE]
    async with fleet.outage():
        await fleet.decide(ZONE, "first")
        await fleet.wait(12)
        await zone.stop()
        zone.clock.set_wall_clock(ahead_s=-3600)
        await zone.start()
        await fleet.decide(ZONE, "second")
    for at in ENDS:
        assert await fleet.by_outage(at) == [{"first", "second"}]


async def test_stopped_controller_learns_of_the_outage_from_its_peer(fleet: Fleet) -> None:
    await fleet.wait(6)
    await fleet.cut()
    await fleet.tree["region"].stop()
    await fleet.decide(ZONE, "alone")
    await fleet.decide("global", "top")
    await fleet.wait(15)
    await fleet.tree["region"].start()
    fleet.tree["region"].links.dial_now()
    await until(lambda: fleet.tree["region"].has_policy("global", "top"))
    await fleet.heal()
    await fleet.wait(3)
    for at in (*ENDS, "global"):
        assert await fleet.by_outage(at) == [{"alone", "^top"}]
    assert "^top" in decided_resources(await fleet.report(ZONE, name="domains/region"))


@pytest.mark.parametrize("fleet", [SyncSection("periodic", 20.0)], indirect=True)
async def test_the_time_between_periodic_syncs_is_a_planned_outage(fleet: Fleet) -> None:
    await fleet.wait(5)
    await fleet.decide(ZONE, "below")
    await fleet.decide("region", "above")
    await fleet.wait(22)
    for at in ENDS:
        assert (await fleet.by_outage(at))[:2] == [set(), {"below", "^above"}]
        assert (await fleet.report(at)).gaps
        assert not (await fleet.as_root(at, "ListOutages", name=NAME, unplanned=True)).outages


@pytest.mark.parametrize("fleet", [SyncSection("manual")], indirect=True)
async def test_bundle_delivers_decisions_without_ending_the_outage(fleet: Fleet) -> None:
    await fleet.decide(ZONE, "carried")
    export = controller_pb2.ExportBundleRequest(audience="region-control")
    replies = (await fleet.call("root", ZONE, "ExportBundle", export)).replies
    bundle = controller_pb2.ImportBundleRequest(data=b"".join(reply.data for reply in replies))
    await fleet.decide(ZONE, "left")
    assert not (await fleet.call("root", "region", "ImportBundle", bundle)).rejection
    await fleet.wait(2)
    await fleet.tree["region"].stop()
    await fleet.tree["region"].start()
    await fleet.wait(12)
    for at in ("region", "global"):
        report = await fleet.report(at)
        assert decided_resources(report) & {"carried", "left"} == {"carried"}
        assert "is between syncs" in report.gaps[0]


async def test_report_for_a_zone_operator_notes_that_upstream_domains_are_omitted(fleet: Fleet) -> None:
    spec = {"role": "ROLE_AUDITOR", "members": ["user:olga"]}
    await fleet.as_root(ZONE, "CreateRoleBinding", domain=ZONE, binding_id="olga", spec=spec)
    await fleet.as_root(ZONE, "CreateNode", node_id="n1")
    async with fleet.outage():
        await fleet.decide("region", "hidden")
        await fleet.change("region", "2")
    for at in ENDS:
        request = request_for("ExplainOutage", {"name": NAME})
        (report,) = (await fleet.call("olga", at, "ExplainOutage", request)).replies
        assert decided_resources(report) == {"^n1"}
        assert "inherited changes from global, region are not shown" in report.gaps[0]
        request.page_token = encode_token(query_digest(request), "1/99/x")
        assert "INVALID_ARGUMENT" in (await fleet.call("olga", at, "ExplainOutage", request)).rejection
        request.name = "domains/region"
        assert "PERMISSION_DENIED" in (await fleet.call("olga", at, "ExplainOutage", request)).rejection


async def test_pages_are_bound_to_their_outage_and_limits_are_reported(
    fleet: Fleet, monkeypatch: pytest.MonkeyPatch
) -> None:
    await fleet.as_root(ZONE, "CreateNode", node_id="n1")
    async with fleet.outage():
        for version in "123":
            await fleet.change("region", version)
            await fleet.write("region", Key(ZONE, "nodes/n1", ACTUAL_STATE), node_pb2.ActualState())
            await fleet.decide(ZONE, f"p{version}")
    whole, pages = await fleet.report(ZONE), [await fleet.report(ZONE, page_size=1)]
    async with fleet.outage():
        while token := pages[-1].next_page_token:
            pages.append(await fleet.report(ZONE, page_size=1, page_token=token))
    assert len(pages) == 6
    assert [decision for page in pages for decision in page.decisions] == list(whole.decisions)

    monkeypatch.setattr(history, "MAX_COMMITS_READ", 2)
    listed = await fleet.as_root(ZONE, "ListOutages", name=NAME)
    assert len(listed.outages) == 1
    assert "earlier outages are not shown" in listed.gaps[0]


async def test_controller_lost_during_the_outage_is_reported_as_a_gap(fleet: Fleet) -> None:
    async with fleet.outage():
        await fleet.wait(6)
        await fleet.tree["global"].stop()
    for at in ENDS:
        (gap,) = (await fleet.report(at)).gaps
        assert "changes in global may be missing" in gap


async def test_both_sides_list_upstream_tokens_and_rules(fleet: Fleet) -> None:
    rules = {"name": "domains/region/supply-policy", "spec": {"closed": True}}
    async with fleet.outage():
        await fleet.as_root("region", "UpdateSupplyPolicy", policy=rules)
        key = Key(ZONE, "join-tokens/t", JOIN_TOKEN)
        token = JOIN_TOKEN.message(spec={"node": "n9"})
        await fleet.tree["region"].submit(lambda p: p.write(*key, token, principal="user:root"))
    assert decided_resources(await fleet.report("region")) == {"^supply-policy"}
    assert decided_resources(await fleet.report(ZONE)) == {"^region", "^t"}


async def test_events_delayed_by_another_outage_are_reported_as_a_gap(fleet: Fleet) -> None:
    root, region = fleet.tree["global"], fleet.tree["region"]
    async with fleet.outage():
        await region.stop()
        await fleet.decide("global", "late")
        await root.stop()
        await region.start()
    await root.start()
    region.links.dial_now()
    await until(lambda: fleet.tree[ZONE].has_policy("global", "late"))
    await fleet.wait(5)
    for at in ENDS:
        report = await fleet.report(at)
        assert not decided_resources(report)
        assert "events that global-control wrote during the outage arrived after it" in "".join(report.gaps)
