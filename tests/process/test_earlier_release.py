"""The present release beside the last one: in either order, in one log, and back (docs/how-to/upgrade.md)."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path

import httpx
import pytest

from souverix.v1 import node_pb2, rollout_pb2
from tests import earlier_release
from tests.console.consoles import showing
from tests.earlier_release import MixedFederation
from tests.process.ctl import Ctl
from tests.process.earlier_fleet import TOP, ZONE, linked_nodes, ping
from tests.process.updated_nodes import Site
from tools.lab.clients import PRINCIPAL, STEADY_LEASE_TTL_S, Clients
from tools.lab.layout import DomainPlan
from tools.lab.waiting import DEADLINE_S, wait_until

pytestmark = [pytest.mark.system, pytest.mark.timeout(900)]

if earlier_release.missing():
    pytest.skip("this clone is shallow, and has no earlier releases", allow_module_level=True)


@pytest.fixture(scope="module")
def release(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The last release."""
    return earlier_release.build(earlier_release.LAST, tmp_path_factory.mktemp("last-release"))


def restart(federation: MixedFederation, domain: str, *, earlier: bool) -> None:
    """Restarts the only replica of a domain, with the earlier release or with the present one."""
    name = f"{domain}/r1"
    if name in federation.processes:
        federation.processes[name].stop()
    federation.earlier = federation.earlier | {name} if earlier else federation.earlier - {name}
    federation.start_controller(domain)
    federation.wait_for_master(domain)
    federation.wait_for_authority(domain)


def test_agents_and_relays_of_the_last_release_stay_connected(
    release: Path, tmp_path: Path
) -> None:
    with MixedFederation(
        tmp_path / "federation", [TOP], lease_ttl_s=30.0, secured=True, release=release
    ) as federation:
        federation.start_all()
        federation.earlier = {"agent/last", "agent/old-relay", "agent/behind-new-relay"}
        federation.start_agent("global", "last")
        for relay in ("old-relay", "new-relay"):
            federation.start_relay("global", relay)
            server = federation.relay_address(relay)
            federation.start_agent("global", f"behind-{relay}", server=server)
        agents = {"last", "behind-old-relay", "behind-new-relay"}
        with Clients(federation.address("global"), federation.client_tls("global")) as controller:
            wait_until(lambda: agents <= linked_nodes(controller), "all nodes enrolled")
            for _ in range(3):
                ping(controller, *agents)
        for node in agents:
            log = federation.processes[f"agent/{node}"].log_path.read_text()
            assert "linked" in log
            assert "protocol broken" not in log, log
            assert "not authentic" not in log, log


def test_an_agent_at_intervals_visits_a_controller_of_the_last_release(
    release: Path, tmp_path: Path
) -> None:
    with MixedFederation(
        tmp_path / "federation",
        [TOP],
        lease_ttl_s=STEADY_LEASE_TTL_S,
        secured=True,
        release=release,
    ) as federation:
        federation.earlier = {"global/r1"}
        federation.start_all()
        agent = federation.start_agent("global", "buoy", "--connect-interval", "1")
        wait_until(lambda: "visit_over" in agent.log_path.read_text(), "the end of a visit")
        with Clients(federation.address("global"), federation.client_tls("global")) as controller:
            ping(controller, "buoy")
        assert "link_lost" not in agent.log_path.read_text()


def test_controllers_are_upgraded_from_either_end_and_go_back(
    release: Path, tmp_path: Path
) -> None:
    plans = [TOP, ZONE]
    with MixedFederation(tmp_path / "federation", plans, release=release) as federation:
        federation.earlier = {"global/r1"}
        federation.start_all()
        federation.start_agent("zone", "n1")
        with (
            Clients(federation.address("global")) as top,
            Clients(federation.address("zone")) as zone,
        ):

            def check(step: str) -> None:
                """Writes at each end, at the other's master-of-record, and to the node."""
                for controller, domain in ((zone, "zone"), (top, "global"), (top, "zone")):
                    policy = f"{step}-{domain}-{controller is top:d}"
                    controller.create_policy(domain, policy, "v1")
                    for end in (top, zone):
                        end.wait_for_policy(domain, policy, "v1")
                ping(top, "n1")

            wait_until(lambda: "n1" in linked_nodes(top), "the node known at the top")
            check("new-below")
            spec = rollout_pb2.RolloutSpec(target=node_pb2.DesiredState(target_version="2"))
            creation = rollout_pb2.CreateRolloutRequest(
                domain="zone", rollout_id="gateway", spec=spec, durable_at="global"
            )
            zone.stub.CreateRollout(creation, timeout=DEADLINE_S, metadata=PRINCIPAL)
            restart(federation, "global", earlier=False)
            query = rollout_pb2.GetRolloutRequest(name="domains/zone/rollouts/gateway")
            assert top.stub.GetRollout(query, timeout=DEADLINE_S).rollout.spec == spec
            check("both-new")
            restart(federation, "zone", earlier=True)
            check("new-above")
            restart(federation, "global", earlier=True)
            check("both-back")
            for end in (top, zone):
                assert end.policy_version("zone", "both-new-zone-0") == "v1"
            restart(federation, "global", earlier=False)
            restart(federation, "zone", earlier=False)
            check("both-new-again")
            assert zone.stub.GetRollout(query, timeout=DEADLINE_S).rollout.spec == spec


def test_rollouts_of_the_last_release_keep_their_nodes_go_on_and_can_be_undone(
    release: Path, tmp_path: Path
) -> None:
    with MixedFederation(
        tmp_path, [TOP], lease_ttl_s=STEADY_LEASE_TTL_S, release=release
    ) as federation:
        federation.earlier = {"global/r1", "agent/global-1", "agent/global-3"}
        federation.start_all()
        site = Site(federation, "global", Ctl(federation.server("global")))
        alone, first, last = site.add_node(), site.add_node(), site.add_node()
        for version in ("1.0", "2.0", "3.0"):
            site.offer(version)
        site.ctl("set", "domain", "global", "--drift-correction", "correct")
        site.ctl("set", "node", last.id, "--label", "door=shut")
        site.await_reports()
        ended = site.roll_out("ended", "--target-version", "2.0", "--filter", f"id = {alone.id}")
        others = ("--filter", f"id != {alone.id}", "--condition", "labels.door != shut")
        begun = site.roll_out("begun", "--target-version", "3.0", *others)
        ended.reaches("COMPLETED", succeeded=1)
        begun.reaches("TAIL", succeeded=1, deferred=1)

        restart(federation, "global", earlier=False)
        site.await_nodes("mode = LIVE", *site.nodes)
        ended.reaches("COMPLETED", succeeded=1)
        begun.reaches("TAIL", succeeded=1, deferred=1)

        site.ctl("set", "node", last.id, "--label", "door=open")
        begun.reaches("COMPLETED", succeeded=2)
        assert [node.starts() for node in site.nodes] == [["app 2.0"], ["app 3.0"], ["app 3.0"]]
        ended.undo().reaches("COMPLETED", succeeded=1)
        assert [node.runs() for node in (alone, first, last)] == ["app 1.0", "app 3.0", "app 3.0"]
        begun.undo().reaches("COMPLETED", succeeded=2)
        assert [node.starts()[1:] for node in site.nodes] == [["app 1.0"]] * 3


@pytest.mark.parametrize("earlier", ["global", "zone"])
def test_bundles_are_read_by_the_other_release(release: Path, tmp_path: Path, earlier: str) -> None:
    plans = [TOP, replace(ZONE, air_gapped=True)]
    with MixedFederation(tmp_path / "federation", plans, release=release) as federation:
        federation.earlier = {f"{earlier}/r1"}
        federation.start_processes()
        ends = {}
        for domain in ("global", "zone"):
            federation.wait_for_master(domain)
            ends[domain] = Clients(federation.address(domain))
        for source, target in (("global", "zone"), ("zone", "global")):
            ends[source].create_policy(source, "carried", "v1")
            stick = tmp_path / source
            export = ("bundle", "export", "--to", f"{target}-control", "--out", str(stick))
            Ctl(federation.server(source))(*export)
            Ctl(federation.server(target))("bundle", "import", *map(str, stick.iterdir()))
            ends[target].wait_for_policy(source, "carried", "v1")
        for each in ends.values():
            each.__exit__()


def test_replicas_of_two_releases_share_a_log(
    release: Path, tmp_path: Path, etcd_binary: Path
) -> None:
    plans = [DomainPlan("global", kind="global", level="global", replicas=2)]
    with MixedFederation(
        tmp_path / "federation", plans, lease_ttl_s=STEADY_LEASE_TTL_S, release=release
    ) as federation:
        federation.earlier = {"global/r1"}
        federation.start_etcd("global")
        replicas = {1: Clients(federation.address("global", 1))}
        replicas[2] = Clients(federation.address("global", 2))
        federation.start_controller("global", 2)
        master, standby = federation.wait_for_master("global"), 1
        for turn in range(3):
            federation.start_controller("global", standby)
            replicas[standby].wait_until_connected()
            replicas[master].create_policy("global", f"p{turn}", "v1")
            replicas[standby].wait_for_policy("global", f"p{turn}", "v1")
            federation.processes[f"global/r{master}"].kill()
            master, standby = federation.wait_for_master("global"), master
            replicas[master].update_policy("global", f"p{turn}", "v2")
        for each in replicas.values():
            each.__exit__()


@pytest.fixture(scope="module")
def earlier(release: Path, tmp_path_factory: pytest.TempPathFactory) -> Iterator[MixedFederation]:
    """A controller of the last release with a node of the present one."""
    directory = tmp_path_factory.mktemp("earlier")
    with MixedFederation(directory, [TOP], release=release) as federation:
        federation.earlier = {"global/r1"}
        federation.start_all()
        federation.start_agent("global", "n1")
        with Clients(federation.address("global")) as controller:
            wait_until(lambda: "n1" in linked_nodes(controller), "the node enrolled")
            ping(controller, "n1")
        yield federation


def test_the_present_tools_show_a_controller_of_the_last_release(earlier: MixedFederation) -> None:
    ctl = Ctl(earlier.server("global"))
    assert "n1" in ctl("describe", "node", "n1").out
    with (
        showing(ctl) as address,
        httpx.Client(follow_redirects=True, timeout=DEADLINE_S) as browser,
    ):
        shown = {"/": browser.get(address)}
        host = address.partition("?")[0].rstrip("/")
        for page in ("/nodes/n1", "/domains/global/nodes", "/domains/global/attention"):
            shown[page] = browser.get(host + page)
    assert {page: reply.status_code for page, reply in shown.items()} == dict.fromkeys(shown, 200)


def test_the_tools_of_the_last_release_show_a_present_controller(
    release: Path, tmp_path: Path
) -> None:
    with MixedFederation(tmp_path / "federation", [TOP]) as federation:
        federation.start_all()
        server = {"SOUVERIX_SERVER": federation.server("global"), "SOUVERIX_PRINCIPAL": "user:x"}
        for command in (
            ("create", "policy", "global/base", "--target-version", "2"),
            ("overview",),
            ("attention",),
            ("federation", "status"),
            ("audit", "verify", "--all-lanes"),
        ):
            done = earlier_release.run(release, "souverix.cli.main", *command, **server)
            assert done.returncode == 0, done
