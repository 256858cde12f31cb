"""Upgrades a federation from the real release 0.1.0 and rolls it back, one process at a time and under load.

The processes are replaced in an order that gives every kind of link both skews:

    step               root  region  zone  site  agents of the root, region and zone
    install            old   old     old   old   old  old  old
    upgrade_region     old   NEW     old   old   NEW  old  old
    upgrade_others     NEW   NEW     NEW   NEW   NEW  NEW  NEW
    roll_back_region   NEW   old     NEW   NEW   old  NEW  NEW
    roll_back_others   old   old     old   old   old  old  old
"""

from functools import partial
from pathlib import Path
from uuid import uuid4

import pytest

from souverix.v1.command_pb2 import DELIVERY_SEMANTICS_AT_MOST_ONCE, IssueCommandRequest
from souverix.v1.conflict_pb2 import CONFLICT_STATE_OPEN, ListConflictsRequest
from souverix.v1.policy_pb2 import GetPolicyRequest
from tests.release.upgrade.gateways import Gateways
from tests.release.upgrade.mixed_cluster import MixedCluster
from tools.chaos.cluster import ALL_REPLICAS, REPLICAS, SCRIPT_NAME
from tools.chaos.conflicts import create_conflict, resolve_conflicts
from tools.chaos.schedule import AGENTS, NODES, REGION, ROOT, SITE, ZONE
from tools.lab.builds import CURRENT_BUILD, Build, build_release
from tools.lab.waiting import wait_until

OTHER_CONTROLLERS = (f"{ROOT}/r1", f"{ZONE}/r1", f"{SITE}/r1")

#: The exit code of `souverixctl diff` if the files differ from the fleet.
DIFFERS = 9


@pytest.mark.timeout(1800)
def test_upgrade_from_0_1_0_and_rollback_lose_nothing(tmp_path: Path) -> None:
    old = build_release("0.1.0")
    cluster = MixedCluster(tmp_path, old)
    gateways = Gateways(cluster)

    with cluster.running():
        for process in (*ALL_REPLICAS, *AGENTS):
            cluster.supervisor.retry(partial(cluster.assert_version, process))
        with cluster.under_load():
            gateways.deploy_next_version()

            replace_region(cluster, CURRENT_BUILD)
            exercise_mixed_builds(cluster, gateways)
            replace_others(cluster, CURRENT_BUILD)
            expect_consistent(cluster, gateways)
            gateways.deploy_next_version()

            replace_region(cluster, old)
            exercise_mixed_builds(cluster, gateways)
            replace_others(cluster, old)
            expect_consistent(cluster, gateways)
            gateways.deploy_next_version()
        cluster.await_final_state()
        gateways.assert_undisturbed()
    cluster.assert_history_valid()


def replace_region(cluster: MixedCluster, build: Build) -> None:
    """Replaces the region's replicas, leader last, and the root's agent. All their peers keep the other build."""
    *standbys, leader = cluster.list_region_replicas()
    cluster.restart_with(build, *standbys)
    cluster.supervisor.retry(cluster.assert_builds_listed)
    cluster.restart_with(build, leader)
    replace_agent_during_command(cluster, build, ROOT)


def replace_others(cluster: MixedCluster, build: Build) -> None:
    cluster.restart_with(build, *OTHER_CONTROLLERS)
    for domain in (REGION, ZONE):
        replace_agent_during_command(cluster, build, domain)


def replace_agent_during_command(cluster: MixedCluster, build: Build, domain: str) -> None:
    """Disconnects an agent that has started a command, so that only the next build can report the outcome."""
    node, key = NODES[domain], f"interrupted-{uuid4().hex}"
    action = {"run_script": {"script": SCRIPT_NAME, "parameters": {"key": key}}}
    request = IssueCommandRequest(targets={"nodes": [node]}, action=action, semantics=DELIVERY_SEMANTICS_AT_MOST_ONCE)
    cluster.write(domain, request)
    wait_until(lambda: key in cluster.cluster.executions(), f"{node} starts the command")
    with cluster.cluster.partitioned(f"agent/{node}"):
        cluster.restart_with(build, f"agent/{node}")


def exercise_mixed_builds(cluster: MixedCluster, gateways: Gateways) -> None:
    """Uses a federation whose region has a different build from its parent, its children and its agent."""
    root_build, region_build = cluster.builds[f"{ROOT}/r1"], cluster.builds[f"{REGION}/r1"]
    operate(cluster, ROOT, cli=region_build, other_cli=root_build)
    operate(cluster, REGION, cli=root_build, other_cli=region_build)

    cluster.supervisor.report("write and resolve a conflict")
    create_conflict(cluster.cluster, cluster.history, cluster.supervisor.retry)
    cluster.supervisor.retry(partial(assert_conflicts_agree, cluster, open_count=1))
    cluster.supervisor.retry(partial(resolve_conflicts, cluster.cluster, cluster.history))
    cluster.supervisor.retry(partial(assert_conflicts_agree, cluster, open_count=0))

    expect_consistent(cluster, gateways)
    gateways.deploy_next_version()


def operate(cluster: MixedCluster, domain: str, cli: Build, other_cli: Build) -> None:
    """Reads, writes, runs a command and applies files with a CLI. The other CLI must agree with the exported files."""
    cluster.supervisor.report(f"operate {domain} with souverixctl {cli.version}")
    key = f"cli-{uuid4().hex}"
    policy, files = f"{domain}/{key}", cluster.directory / key

    def ctl(command: str, *, code: int = 0, build: Build = cli) -> str:
        result = cluster.cluster.federation.run_ctl(domain, *command.split(), build=build)
        assert result.returncode == code, result
        assert "Traceback" not in result.stderr, result
        return result.stdout

    assert ctl("--version").split()[1] == cli.version
    assert NODES[ZONE] in ctl("get nodes")
    ctl(f"create policy {policy} --node-tag unused --config app:port=5060 --yes")
    ctl(f"set policy {policy} --config app:log=debug --yes")
    ctl(f"command run-script {NODES[domain]} --script {SCRIPT_NAME} --param key={key} --at-most-once --wait")
    assert key in cluster.cluster.executions()

    ctl(f"export {files} --domain {domain} --no-subtree")
    policies = files / domain / "policies"
    # The load's policies are all alike, and on a slow machine there are hundreds to apply.
    for path in (*policies.glob("python-*"), *policies.glob("grpcurl-*")):
        path.unlink()
    ctl(f"diff -f {files}", build=other_cli)
    file = policies / f"{key}.yaml"
    file.write_text(file.read_text().replace("port: 5060", "port: 5061"))
    assert "5061" in ctl(f"diff -f {files}", code=DIFFERS)
    ctl(f"apply -f {files} --yes")
    applied = ctl(f"get policy {policy} -o yaml")
    assert "port: 5061" in applied
    assert "log: debug" in applied


def assert_conflicts_agree(cluster: MixedCluster, open_count: int) -> None:
    """Asserts that all connected replicas show the same conflicts, with the same winners and resulting policies."""
    views = {}
    for replica in REPLICAS:
        with cluster.replica_client(replica) as client:
            conflicts = client.fetch_all(ListConflictsRequest()).conflicts
            policies = [client.call(GetPolicyRequest(name=conflict.resource)).policy for conflict in conflicts]
        open_names = [conflict.name for conflict in conflicts if conflict.state == CONFLICT_STATE_OPEN]
        assert len(open_names) == open_count, f"{replica} has the open conflicts {open_names}"
        views[replica] = [
            (conflict.name, conflict.win_reason, list(conflict.values), policy.etag, policy.spec)
            for conflict, policy in zip(conflicts, policies, strict=True)
        ]
    assert all(view == views[f"{ROOT}/r1"] for view in views.values()), views


def expect_consistent(cluster: MixedCluster, gateways: Gateways) -> None:
    """Waits until all peers have verified each other, over links and with bundles. No node may have changed."""
    cluster.await_verification()
    cluster.supervisor.retry(cluster.assert_builds_listed)
    gateways.assert_undisturbed()
