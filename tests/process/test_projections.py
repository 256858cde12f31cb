"""Every view of the fleet takes the same options. Compliance and sync debt, with real agents."""

from __future__ import annotations

from collections.abc import Iterator
from datetime import UTC, datetime
from typing import Any

import pytest

from tests.forked_programs import CONSTANTS
from tests.process.updated_nodes import TOP, Node, Site, new_site
from tools.lab.clients import STEADY_LEASE_TTL_S
from tools.lab.federation import LocalFederation


@pytest.fixture(scope="module")
def federation(tmp_path_factory: pytest.TempPathFactory) -> Iterator[LocalFederation]:
    directory = tmp_path_factory.mktemp("projections")
    with (
        pytest.MonkeyPatch.context() as patch,
        LocalFederation(directory, [TOP], lease_ttl_s=STEADY_LEASE_TTL_S) as running,
    ):
        patch.setitem(CONSTANTS, "souverix.node.work.components.POLL_S", 0.2)
        running.start_all()
        yield running


def now() -> str:
    return datetime.now(UTC).isoformat()


@pytest.fixture(scope="module")
def still(federation: LocalFederation) -> Iterator[tuple[Site, str]]:
    """A domain with one node that drifts and sends nothing, and a time at which it did not have its tag yet."""
    with new_site(federation, "north") as site:
        node = site.add_node()
        site.await_reports()
        site.take_away(node)
        site.ctl("create", "domain", "south", "--parent", TOP.domain, "--kind", "edge-zone")
        site.ctl("create", "policy", "global/base", "--node-tag", "lab", "--target-version", "2.0")
        site.ctl("create", "policy", "north/nearer", "--config", "a=1")
        before = now()
        site.ctl("set", "node", node.id, "--tag", "lab")
        yield site, before


#: Each view, and what it prints only if it counts that node.
VIEWS = {
    "nodes": "north-1",
    "overview": "subtreeNodeCount",
    "drift": "driftingNodeCount",
    "compliance": "violatingNodeCount",
    "authority": "subtreeNodeCount",
    "attention": "north-1",
    "graph": "north-1",
    "unverified-nodes": "north-1",
    "affected-nodes openssl --unknown": "north-1",
    "availability": "outages",
    "events": "north-1",
}


@pytest.mark.parametrize("view", VIEWS)
def test_a_view_is_narrowed_by_domain_tags_policy_and_time(
    still: tuple[Site, str], view: str
) -> None:
    site, before = still

    def counts_it(code: int = 0, **changed: str) -> bool:
        options = {"domain": "north", "tag": "lab", "policy": "base", "since": "2h"} | changed
        given = (f"--{name}={value}" for name, value in options.items())
        return VIEWS[view] in site.ctl("get", *view.split(), *given, "-o", "json", code=code).out

    assert counts_it()
    assert not counts_it(domain="south")
    assert not counts_it(tag="other")
    assert not counts_it(policy="other")
    if view in ("availability", "events"):
        assert not counts_it(until="1h")
        return
    assert not counts_it(since="2999-01-01")
    if view.startswith("affected-nodes"):
        assert not counts_it(2, until=before)
    else:
        assert counts_it(until=now())
        assert not counts_it(until=before)


def test_compliance_and_debt_follow_a_policy_a_rollback_and_a_rollout(
    federation: LocalFederation,
) -> None:
    with new_site(federation, "west") as site:
        ctl, present, absent = site.ctl, site.add_node(), site.add_node("app", "modem")

        def backlog(node: Node) -> Any:
            twin = ctl("get", "node", node.id, "-o", "json").json["node"]
            return twin["connectivity"]["syncDebt"]["backlog"] | {"messages": ""}

        site.offer("2.0")
        site.offer("3.0", bad="")
        site.offer("3.1", "modem")
        site.await_reports()
        site.take_away(absent)
        ctl("create", "policy", "west/apps", "--target-version", "2.0", "--config", "a=1")
        ctl("command", "apply-desired", present.id, "--wait")
        site.await_nodes("compliance = COMPLIANT compliance_score = 1 pending_updates = 0", present)
        owed = {"messages": "", "versionUpdates": "1", "configUpdates": "1", "policyUpdates": "1"}
        assert backlog(absent) == owed

        modem = {"components": {"modem": {"targetVersion": "3.1"}}}
        rollout = site.roll_out("modem", "--filter", f"id = {absent.id}", target=modem)
        site.await_nodes("pending_rollouts = 1", absent)
        assert backlog(absent) == owed | {"pendingRollouts": "1"}
        rollout.do("abort")
        assert backlog(absent) == owed

        ctl("set", "policy", "west/apps", "--target-version", "3.0")
        assert ctl.run("command", "apply-desired", present.id, "--wait").code
        site.await_nodes("phase = DEGRADED version = 2.0 compliance_score = 0.5", present)
        lines = ctl("describe", "node", present.id, "--summary").out.splitlines()
        assert any(line.startswith("policy") and "differs" in line for line in lines)
        assert "waits for it: 1 version update, 1 policy update" in lines

        ctl("create", "domain", "pair", "--parent", TOP.domain, "--kind", "cluster")
        for node in site.nodes:
            ctl("create", "relationship", node.id, "domains/pair", "--type", "member")
        rows = [line.split() for line in ctl("get", "compliance", "pair").out.splitlines()]
        assert rows[1][:7] == ["pair", "2", "0", "2", "0", "0", "25%"]
        assert ctl("get", "drift", "pair", "-o", "name").out.count("west-") == 2
