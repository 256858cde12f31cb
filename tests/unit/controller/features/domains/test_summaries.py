import asyncio
import time
from collections.abc import Sequence
from typing import Any

import grpc
import pytest
from google.protobuf.timestamp_pb2 import Timestamp

from controller.features.domains.api import DomainMethods
from controller.features.domains.lag_recorder import LagRecorder
from controller.features.domains.node_counts import NodeCountRecorder
from federation.events.aspects import ACTUAL_STATE, LINK_STATE
from federation.events.identifiers import Aspect
from souverix.v1 import connectivity_pb2, domain_pb2, drift_pb2, lifecycle_pb2, node_pb2
from tests.support.builders.components import app, running_app
from tests.unit.controller.harness import Controller, as_caller
from tests.unit.controller.single_controllers import expect_rpc_error
from tools.lab.waiting import DEADLINE_S

SUMMARY = domain_pb2.DOMAIN_VIEW_SUMMARY
OK, UNKNOWN = node_pb2.RUNTIME_HEALTH_OK, node_pb2.RUNTIME_HEALTH_UNKNOWN


async def region(root: Controller) -> None:
    creation = domain_pb2.CreateDomainRequest(domain_id="region-a")
    creation.spec.parent = "global"
    await root.stub.CreateDomain(creation)


async def register(root: Controller, domain: str, ids: Sequence[str]) -> None:
    desired = node_pb2.DesiredState(components=app("1.4.7"))
    items = [node_pb2.CreateNodeRequest(node_id=i, domain=domain, desired_state=desired) for i in ids]
    reply = await root.stub.BatchCreateNodes(node_pb2.BatchCreateNodesRequest(items=items))
    assert all(result.status.code == 0 for result in reply.results)


async def report(root: Controller, domain: str, node: str, aspect: Aspect, body: Any) -> None:
    await root.replica.journal().submit(
        lambda p: p.write(domain, f"nodes/{node}", aspect, body, principal=f"node:{node}")
    )


def counts(messages: Any, field: str) -> dict[Any, int]:
    return {getattr(message, field): message.node_count for message in messages}


async def test_summaries_include_subdomains(root: Controller) -> None:
    await region(root)
    await register(root, "global", ["g"])
    await register(root, "region-a", ["a", "b", "c"])
    for node, version in (("a", "1.4.7"), ("b", "1.3.0")):
        actual = node_pb2.ActualState(components=running_app(version))
        actual.runtime.health = node_pb2.RUNTIME_HEALTH_OK
        await report(root, "region-a", node, ACTUAL_STATE, actual)
    live = connectivity_pb2.LinkState(mode=connectivity_pb2.CONNECTIVITY_MODE_LIVE)
    await report(root, "region-a", "a", LINK_STATE, live)

    reply = await root.stub.ListDomains(domain_pb2.ListDomainsRequest(view=SUMMARY))

    assert [domain.id for domain in reply.domains] == ["global", "region-a"]
    top, below = (domain.summary for domain in reply.domains)
    assert (top.node_count, top.subtree_node_count) == (1, 4)
    assert (below.node_count, below.subtree_node_count) == (3, 3)
    assert counts(below.modes, "mode") == {0: 2, connectivity_pb2.CONNECTIVITY_MODE_LIVE: 1}
    assert counts(below.healths, "health") == {0: 1, OK: 1, UNKNOWN: 1}
    assert counts(top.phases, "phase") == {lifecycle_pb2.LIFECYCLE_PHASE_PROVISIONING: 4}
    assert counts(below.versions.values, "value") == {"1.4.7": 1, "1.3.0": 1}
    assert counts(top.target_versions.values, "value") == {"1.4.7": 4}
    assert counts(below.drift_states, "state") == {
        drift_pb2.DRIFT_STATE_UNKNOWN: 1,
        drift_pb2.DRIFT_STATE_IN_SPEC: 1,
        drift_pb2.DRIFT_STATE_DRIFTING: 1,
    }
    assert below.drift.drifting_object_count == 1
    assert below.drift.HasField("stale_by")
    assert below.HasField("oldest_report_time")
    assert reply.read_model.next_offset > 0
    assert reply.read_model.pending_node_count == 0
    assert reply.HasField("as_of_time")


async def test_offline_node_loses_ok_health_but_keeps_failed_health(root: Controller) -> None:
    failed = node_pb2.RUNTIME_HEALTH_FAILED
    await register(root, "global", ["a", "b"])
    for node, health in (("a", OK), ("b", failed)):
        await report(root, "global", node, ACTUAL_STATE, node_pb2.ActualState(runtime={"health": health}))
    for mode, shown in (("LIVE", OK), ("AUTONOMOUS", UNKNOWN), ("REPLAYING", UNKNOWN), ("DELAYED", OK)):
        link = connectivity_pb2.LinkState(mode=f"CONNECTIVITY_MODE_{mode}")
        for node in "ab":
            await report(root, "global", node, LINK_STATE, link)
        for text in ("", "id:*"):
            request = domain_pb2.ListDomainsRequest(view=SUMMARY, node_filter=text)
            (top,) = (await root.stub.ListDomains(request)).domains
            assert counts(top.summary.healths, "health") == {shown: 1, failed: 1}


async def test_domains_can_be_ordered_by_drift_and_report_its_kind(root: Controller) -> None:
    await region(root)
    await register(root, "global", ["g"])
    await register(root, "region-a", ["a", "never-reported"])
    await report(root, "region-a", "a", ACTUAL_STATE, node_pb2.ActualState(components=running_app("1.3")))
    request = domain_pb2.ListDomainsRequest(view=SUMMARY, drifting_first=True, page_size=1)
    for expected in ("region-a", "global"):
        reply = await root.stub.ListDomains(request)
        assert reply.domains[0].id == expected
        assert counts(reply.domains[0].summary.drift_kinds.values, "value") == {"software": 1}
        request.page_token = reply.next_page_token
    assert not request.page_token


async def test_distributions_show_the_most_frequent_values_and_count_the_rest(root: Controller) -> None:
    await register(root, "global", [f"n{number}" for number in range(40)])
    for number in range(40):
        actual = node_pb2.ActualState(components=running_app(f"1.0.{max(0, number - 3)}"))
        await report(root, "global", f"n{number}", ACTUAL_STATE, actual)

    request = domain_pb2.GetDomainRequest(name="domains/global", view=SUMMARY)
    versions = (await root.stub.GetDomain(request)).domain.summary.versions

    assert (versions.values[0].value, versions.values[0].node_count) == ("1.0.0", 4)
    assert (len(versions.values), versions.other_node_count, versions.value_count) == (32, 5, 37)


async def test_watch_resends_a_domain_when_its_totals_change(root: Controller) -> None:
    await region(root)
    await register(root, "region-a", ["a"])
    watch = root.stub.WatchDomains(domain_pb2.WatchDomainsRequest(view=SUMMARY))
    async with asyncio.timeout(DEADLINE_S):
        steps = [await watch.read() for _ in range(3)]
        await register(root, "global", ["b"])
        steps += [await watch.read() for _ in range(2)]
    watch.cancel()

    shown = [(s.changed.id, s.changed.summary.subtree_node_count, s.bookmark) for s in steps]
    assert shown == [
        ("global", 1, False), ("region-a", 1, False), ("", 0, True), ("global", 2, False), ("", 0, True),
    ]  # fmt: skip


async def test_historical_summaries_use_historical_counts(root: Controller) -> None:
    await region(root)
    await register(root, "region-a", ["a", "b"])
    live = connectivity_pb2.LinkState(mode=connectivity_pb2.CONNECTIVITY_MODE_LIVE)
    await report(root, "region-a", "a", LINK_STATE, live)
    await root.clock.advance(seconds=0.01)
    then = Timestamp()
    then.FromNanoseconds(time.time_ns())
    await root.clock.advance(seconds=0.01)
    await register(root, "region-a", ["c"])
    gone = connectivity_pb2.LinkState(mode=connectivity_pb2.CONNECTIVITY_MODE_AUTONOMOUS)
    await report(root, "region-a", "a", LINK_STATE, gone)

    request = domain_pb2.ListDomainsRequest(as_of_time=then, view=SUMMARY)
    found = (await root.stub.ListDomains(request)).domains
    top, below = (domain.summary for domain in found)

    assert (top.node_count, top.subtree_node_count, below.node_count) == (0, 2, 2)
    assert counts(top.modes, "mode") == {0: 1, connectivity_pb2.CONNECTIVITY_MODE_LIVE: 1}
    assert counts(below.target_versions.values, "value") == {"1.4.7": 2}
    assert found[1].as_of_time.ToMilliseconds() == then.ToMilliseconds()


async def test_historical_domain_matches_its_state_at_that_time(root: Controller) -> None:
    await region(root)
    await root.clock.advance(seconds=0.01)
    then = Timestamp()
    then.FromNanoseconds(time.time_ns())
    await root.clock.advance(seconds=0.01)
    renamed = domain_pb2.Domain(name="domains/region-a")
    renamed.spec.display_name = "later"
    await root.stub.UpdateDomain(domain_pb2.UpdateDomainRequest(domain=renamed))
    late = domain_pb2.DomainSpec(parent="global")
    await root.stub.CreateDomain(domain_pb2.CreateDomainRequest(domain_id="late", spec=late))

    ask = domain_pb2.GetDomainRequest(name="domains/region-a", as_of_time=then)
    domain = (await root.stub.GetDomain(ask)).domain
    listed = await root.stub.ListDomains(domain_pb2.ListDomainsRequest(as_of_time=then))
    ask.name = "domains/late"
    error = await expect_rpc_error(root.stub.GetDomain(ask))

    assert domain.spec.display_name == ""
    assert domain.authority.record.master_of_record == "global-control"
    assert [domain.id for domain in listed.domains] == ["global", "region-a"]
    assert error.code is grpc.StatusCode.NOT_FOUND


async def test_cached_summaries_match_freshly_computed_ones(root: Controller) -> None:
    request = domain_pb2.ListDomainsRequest(domain="global", view=SUMMARY)

    async def shown() -> list[tuple[str, int, int, dict[Any, int]]]:
        reply = await root.stub.ListDomains(request)
        methods = DomainMethods(root.replica, list, LagRecorder(root.replica, list), NodeCountRecorder(root.replica))
        anew = await methods.list_domains(request, as_caller())
        for domains in (reply.domains, anew.domains):
            for domain in domains:
                domain.ClearField("as_of_time")
                domain.summary.drift.ClearField("stale_by")
        assert list(reply.domains) == list(anew.domains)
        return [
            (d.id, d.summary.node_count, d.summary.subtree_node_count, counts(d.summary.versions.values, "value"))
            for d in reply.domains
        ]

    await region(root)
    await register(root, "region-a", ["a", "b"])
    assert await shown() == [("global", 0, 2, {}), ("region-a", 2, 2, {})]
    await report(root, "region-a", "a", ACTUAL_STATE, node_pb2.ActualState(components=running_app("1")))
    assert await shown() == [("global", 0, 2, {"1": 1}), ("region-a", 2, 2, {"1": 1})]
    assert await shown() == [("global", 0, 2, {"1": 1}), ("region-a", 2, 2, {"1": 1})]
    await register(root, "global", ["g"])
    creation = domain_pb2.CreateDomainRequest(domain_id="edge-b")
    creation.spec.parent = "region-a"
    await root.stub.CreateDomain(creation)
    await register(root, "edge-b", ["c"])
    assert await shown() == [("global", 1, 4, {"1": 1}), ("region-a", 2, 3, {"1": 1})]


async def test_paths_only_lists_the_same_domains_and_rejects_filters(root: Controller) -> None:
    await root.stub.CreateDomain(domain_pb2.CreateDomainRequest(domain_id="a", spec={"parent": "global"}))
    request = domain_pb2.ListDomainsRequest(domain="global", include_subtree=True)
    full = (await root.stub.ListDomains(request)).domains
    request.paths_only = True
    assert list((await root.stub.ListDomains(request)).domains) == [
        domain_pb2.Domain(name=domain.name, id=domain.id, path=domain.path) for domain in full
    ]
    request.tags.append("lab")
    with pytest.raises(grpc.RpcError, match="paths_only"):
        await root.stub.ListDomains(request)
