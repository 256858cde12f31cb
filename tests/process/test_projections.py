"""Supply chain views, compliance and sync debt of nodes whose components have a real updater."""

from collections.abc import Iterator
from datetime import UTC, datetime
from typing import Any

import pytest

from tests.process.updated_nodes import TOP, Node, new_site
from tests.support.processes import forked_programs
from tools.lab.federation import LocalFederation
from tools.lab.waiting import wait_until


@pytest.fixture(scope="module")
def federation(tmp_path_factory: pytest.TempPathFactory) -> Iterator[LocalFederation]:
    with (
        pytest.MonkeyPatch.context() as patch,
        LocalFederation(tmp_path_factory.mktemp("projections"), [TOP]) as running,
    ):
        patch.setitem(forked_programs.CONSTANTS, "souverix.node.work.components.POLL_S", 0.2)
        running.start_all()
        yield running


def test_supply_chain_views_filter_by_domain_tag_policy_and_time(federation: LocalFederation) -> None:
    with new_site(federation, "north") as site:
        ctl, node = site.ctl, site.add_node()
        site.await_reports()
        site.take_offline(node)
        ctl("create", "domain", "south", "--parent", "global", "--kind", "edge-zone")
        ctl("create", "policy", "global/base", "--node-tag", "lab", "--version", "app=2.0")
        untagged = datetime.now(UTC).isoformat()
        ctl("set", "node", node.id, "--tag", "lab")

        def includes_node(view: str, code: int = 0, **overrides: str) -> bool:
            filters = {"domain": "north", "tag": "lab", "policy": "base", "since": "2h"} | overrides
            options = (f"--{name}={value}" for name, value in filters.items())
            return node.id in ctl("get", *view.split(), *options, "-o", "json", code=code).out

        unverified, affected = "unverified-nodes", "affected-nodes openssl --unknown"
        wait_until(lambda: includes_node(unverified) and includes_node(affected), "the node in both views")
        for view in (unverified, affected):
            assert not includes_node(view, domain="south")
            assert not includes_node(view, tag="other")
            assert not includes_node(view, policy="other")
            assert not includes_node(view, since="2999-01-01")
        assert includes_node(unverified, until=datetime.now(UTC).isoformat())
        assert not includes_node(unverified, until=untagged)
        assert not includes_node(affected, code=2, until=untagged)


def test_compliance_and_debt_follow_a_policy_a_rollback_and_a_rollout(federation: LocalFederation) -> None:
    with new_site(federation, "west") as site:
        ctl, present, absent = site.ctl, site.add_node(), site.add_node("app", "modem")

        def backlog(node: Node) -> Any:
            twin = ctl("get", "node", node.id, "-o", "json").json["node"]
            return twin["connectivity"]["syncDebt"]["backlog"] | {"messages": ""}

        site.offer("2.0")
        site.offer("3.0", bad="")
        site.offer("3.1", "modem")
        site.await_reports()
        site.take_offline(absent)
        ctl("create", "policy", "west/apps", "--version", "app=2.0", "--config", "app:a=1")
        ctl("command", "apply-desired", present.id, "--wait")
        site.await_nodes("compliance = COMPLIANT compliance_score = 1 pending_updates = 0", present)
        owed = {"messages": "", "versionUpdates": "1", "configUpdates": "1", "policyUpdates": "1"}
        assert backlog(absent) == owed

        ctl("set", "node", absent.id, "--tag", "trial")
        rollout = site.roll_out("modem", "--node-tag", "trial", "--version", "modem=3.1")
        site.await_nodes("pending_rollouts = 1", absent)
        assert backlog(absent) == owed | {"pendingRollouts": "1", "versionUpdates": "2"}
        ctl("delete", "policy", rollout.name)
        assert backlog(absent) == owed

        ctl("set", "policy", "west/apps", "--version", "app=3.0")
        assert ctl.run("command", "apply-desired", present.id, "--wait").code
        site.await_nodes("phase = DEGRADED version = 2.0 compliance_score = 0.5", present)
        lines = ctl("describe", "node", present.id).out.splitlines()
        assert any(line.startswith("policy") and "differs" in line for line in lines)
        assert "pending: 1 version update, 1 policy update" in lines

        ctl("create", "domain", "pair", "--parent", TOP.domain, "--kind", "cluster")
        for node in site.nodes:
            ctl("create", "relationship", node.id, "domains/pair", "--type", "member")
        rows = [line.split() for line in ctl("get", "compliance", "pair").out.splitlines()]
        assert rows[1][:7] == ["pair", "2", "0", "2", "0", "0", "25%"]
        assert ctl("get", "drift", "pair", "-o", "name").out.count("west-") == 2
