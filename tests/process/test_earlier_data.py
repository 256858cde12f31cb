"""Logs and state directories of the oldest supported build keep their outcome under the present one."""

from __future__ import annotations

import hashlib
import json
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest
from google.protobuf.json_format import MessageToDict

from souverix.node.work.event_socket import send_event
from souverix.trust.identity import Kind
from souverix.v1 import (
    access_pb2,
    artifact_pb2,
    attention_pb2,
    conflict_pb2,
    domain_pb2,
    node_pb2,
    policy_pb2,
    rollout_pb2,
)
from tests import earlier_release
from tests.earlier_release import MixedFederation
from tests.process.ctl import Ctl
from tests.process.earlier_fleet import TOP, ZONE, linked_nodes, ping
from tools.lab.clients import Clients
from tools.lab.layout import DomainPlan
from tools.lab.waiting import DEADLINE_S, wait_until

pytestmark = [pytest.mark.system, pytest.mark.timeout(900)]

DOMAINS = ("global", "zone")
PAYLOAD = b"the content of version 2\n"

#: The parts of a node that stay while its agent and its link come and go.
DECLARED = (
    "name", "domain", "spec", "desiredState", "effectiveDesiredState", "placementEpoch", "agentKey", "createTime",
)  # fmt: skip


@dataclass
class Upgrade:
    """A federation that the earlier build has written, and its people."""

    federation: MixedFederation

    def clients(self, domain: str) -> Clients:
        return Clients(self.federation.address(domain), self.federation.client_tls(domain))

    def _certificate(self, domain: str, user: str) -> str:
        return str(self.federation.certificates.leaf(domain, Kind.USER, user))

    def ctl(self, domain: str, user: str = "operator") -> Ctl:
        """The present command line."""
        return Ctl(self.federation.server(domain), SOUVERIX_TLS=self._certificate(domain, user))

    def earlier(self, *command: str, **variables: str) -> str:
        """Runs a module of the earlier build, and returns its output."""
        done = earlier_release.run(self.federation.release, *command, **variables)
        assert done.returncode == 0, done.stderr
        return done.stdout

    def earlier_ctl(self, domain: str, user: str = "operator") -> Callable[..., str]:
        """The earlier command line."""
        server, tls = self.federation.server(domain), self._certificate(domain, user)
        return lambda *command: self.earlier(
            "souverix.cli.main", *command, SOUVERIX_SERVER=server, SOUVERIX_TLS=tls
        )

    def start(self, domain: str) -> None:
        self.federation.start_controller(domain)
        self.federation.wait_for_master(domain)

    def stop(self, domain: str) -> None:
        self.federation.processes[f"{domain}/r1"].stop()

    def outcome(self, domain: str) -> dict[str, Any]:
        """What a controller says is in force in the zone, and its own policies and artifacts."""
        with self.clients(domain) as controller:

            def listed(kind: str, request: Any) -> Any:
                method = getattr(controller.stub, type(request).__name__.removesuffix("Request"))
                reply = method(request, timeout=DEADLINE_S)
                return [MessageToDict(each) for each in getattr(reply, kind)]

            nodes = listed("nodes", node_pb2.ListNodesRequest(domain="zone"))
            twins = [
                controller.stub.GetNode(node_pb2.GetNodeRequest(name=n["name"])) for n in nodes
            ]
            domains = listed("domains", domain_pb2.ListDomainsRequest())
            rollouts = listed("rollouts", rollout_pb2.ListRolloutsRequest(domain="zone"))
            for each in rollouts:
                each.pop("reason", None)  # Its words may change.
            return {
                "nodes": [_only(MessageToDict(twin.node), *DECLARED) for twin in twins],
                "domains": [_only(each, "name", "spec", "authority") for each in domains],
                "policies": listed("policies", policy_pb2.ListPoliciesRequest(domain="zone")),
                "own policies": listed("policies", policy_pb2.ListPoliciesRequest(domain=domain)),
                "conflicts": listed("conflicts", conflict_pb2.ListConflictsRequest(domain="zone")),
                "artifacts": listed("artifacts", artifact_pb2.ListArtifactsRequest(domain=domain)),
                "rollouts": rollouts,
                "bindings": listed("bindings", access_pb2.ListRoleBindingsRequest(domain="zone")),
            }


def _only(message: dict[str, Any], *names: str) -> dict[str, Any]:
    return {name: message[name] for name in names if name in message}


def as_known_before(after: Any, before: Any) -> Any:
    """Returns an answer without the fields that the earlier answer lacks: later builds may say more."""
    if isinstance(after, dict) and isinstance(before, dict):
        return {name: as_known_before(after.get(name), value) for name, value in before.items()}
    if isinstance(after, list) and isinstance(before, list) and len(after) == len(before):
        return [as_known_before(*pair) for pair in zip(after, before, strict=True)]
    return after


def write_history(upgrade: Upgrade, payload: Path) -> None:
    """Writes a little of everything with the earlier build."""
    top, zone = upgrade.earlier_ctl("global"), upgrade.earlier_ctl("zone")
    zone("access", "grant", "zone", "domain-admin", "user:alice")
    zone("create", "node", "spare", "--tag", "spare")
    zone("set", "desired-state", "spare", "--version", "1")
    top("create", "policy", "global/base", "--config", "level=info", "--enforced")
    zone("create", "policy", "zone/contended", "--version", "v0", "--wait-durable", "global")
    artifact = ("--kind", "files", "--component", "gateway", "--version", "2")
    top("artifact", "create", "global/gateway-2", *artifact, "--payload", str(payload))
    change = ("--target-version", "2", "--nodes", "tags:spare", "--needs-approval")
    for rollout in ("zone/approved", "zone/waiting"):
        upgrade.earlier_ctl("zone", "alice")("rollout", "start", rollout, *change)
    zone("rollout", "approve", "zone/approved")
    zone("command", "apply-desired", "n1", "--wait")

    # The value of the master-of-record wins, although the other one is later.
    upgrade.stop("global")
    zone("set", "policy", "zone/contended", "--version", "by-the-zone")
    upgrade.stop("zone")
    upgrade.start("global")
    top("set", "policy", "zone/contended", "--version", "by-global")
    upgrade.start("zone")


@pytest.fixture(scope="module")
def release(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The oldest supported build."""
    return earlier_release.build(earlier_release.OLDEST_DATA, tmp_path_factory.mktemp("oldest"))


def test_logs_and_state_directories_keep_their_outcome(
    release: Path, tmp_path: Path, tmp_path_factory: pytest.TempPathFactory
) -> None:
    payload, socket = tmp_path / "payload", str(tmp_path_factory.mktemp("agent") / "events")
    payload.write_bytes(PAYLOAD)
    with MixedFederation(
        tmp_path / "federation",
        [TOP, ZONE],
        secured=True,
        admins=["user:operator"],
        release=release,
    ) as federation:
        upgrade, state_dir = Upgrade(federation), federation.directory / "agent-n1"
        federation.earlier = {"global/r1", "zone/r1", "agent/n1"}
        federation.start_all()
        agent = federation.start_agent("zone", "n1", "--event-socket", socket)
        with upgrade.clients("zone") as zone:
            wait_until(lambda: "n1" in linked_nodes(zone), "the node enrolled")
        write_history(upgrade, payload)

        def in_force_at_both() -> bool:
            top, zone = map(upgrade.outcome, DOMAINS)
            shared = ("policies", "conflicts", "rollouts", "bindings")
            return bool(zone["conflicts"]) and _only(top, *shared) == _only(zone, *shared)

        wait_until(in_force_at_both, "the conflict and all else known at both controllers")
        before = {domain: upgrade.outcome(domain) for domain in DOMAINS}
        assert all(before["global"].values()), before
        assert before["zone"]["policies"][0]["spec"]["version"] == "by-the-zone"
        for domain in DOMAINS:
            upgrade.stop(domain)
        send_event(socket, type="before_the_upgrade", program="test")
        agent.stop()
        status = ("souverix.node.main", "status", "--json", "--state-dir", str(state_dir))
        [agent_before] = json.loads(upgrade.earlier(*status))

        federation.earlier = set()
        for domain in reversed(DOMAINS):
            upgrade.start(domain)
            assert as_known_before(upgrade.outcome(domain), before[domain]) == before[domain]

        federation.start_agent("zone", "n1")
        with upgrade.clients("global") as top:
            ping(top, "n1")
            events = node_pb2.ListNodeEventsRequest(name="nodes/n1", aspects=["local_event"])
            wait_until(
                lambda: str(top.stub.ListNodeEvents(events)).count("before_the_upgrade") == 1,
                "the event that waited in the agent's backlog",
            )
        [agent_after] = json.loads(earlier_release.run(earlier_release.ROOT, *status).stdout)
        kept = ("node", "source", "domain", "config")
        assert [agent_after[name] for name in kept] == [agent_before[name] for name in kept]

        # The controllers have met again, and nothing was decided anew.
        for domain in DOMAINS:
            assert as_known_before(upgrade.outcome(domain), before[domain]) == before[domain]
        upgrade.ctl("global")("audit", "verify", "--all-lanes")
        digest, fetched = f"sha256:{hashlib.sha256(PAYLOAD).hexdigest()}", tmp_path / "fetched"
        upgrade.ctl("zone", "alice")("get", "payload", digest, "--out", str(fetched))
        assert fetched.read_bytes() == PAYLOAD
        upgrade.ctl("zone", "alice")("create", "node", "by-alice", "--wait-durable", "global")
        assert "role" in upgrade.ctl("zone", "bob").run("create", "node", "by-bob").err


def test_a_link_that_two_domains_with_one_id_kept_down_heals(release: Path, tmp_path: Path) -> None:
    regions = [DomainPlan(region, "global", log="sqlite") for region in ("first", "second")]
    with MixedFederation(
        tmp_path, [TOP, *regions], secured=True, admins=["user:operator"], release=release
    ) as federation:
        upgrade, domains = Upgrade(federation), ("global", "first", "second")
        federation.earlier = {f"{domain}/r1" for domain in domains}
        federation.start_all()
        first, second = upgrade.earlier_ctl("first"), upgrade.earlier_ctl("second")
        first("create", "domain", "staging", "--parent", "first")
        first("create", "node", "of-first", "--domain", "staging", "--wait-durable", "global")
        second("create", "domain", "staging", "--parent", "second")
        second("create", "node", "of-second", "--domain", "staging")
        wait_until(
            lambda: "staging" in second("federation", "peers"), "the link ended by the clash"
        )
        second("create", "node", "held-back")

        def nodes_at(domain: str) -> dict[str, str]:
            with upgrade.clients(domain) as controller:
                reply = controller.stub.ListNodes(node_pb2.ListNodesRequest(), timeout=DEADLINE_S)
            return {node.id: node.domain for node in reply.nodes}

        def clashes_at(domain: str) -> list[str]:
            request = attention_pb2.ListAttentionItemsRequest()
            with upgrade.clients(domain) as controller:
                items = controller.stub.ListAttentionItems(request, timeout=DEADLINE_S).items
            return [i.resource for i in items if i.kind == attention_pb2.ATTENTION_KIND_NAME_CLASH]

        assert nodes_at("global") == {"of-first": "staging"}
        for domain in domains:
            upgrade.stop(domain)
        federation.earlier = set()
        for domain in domains:
            upgrade.start(domain)

        healed = {"of-first": "staging", "held-back": "second"}
        wait_until(lambda: nodes_at("global") == healed, "what the link had held back")
        assert nodes_at("second") == {"of-second": "staging", "held-back": "second"}
        wait_until(
            lambda: clashes_at("global") == clashes_at("second") == ["domains/staging"],
            "the item at both ends",
        )

        ctl = upgrade.ctl("second")
        ctl("create", "domain", "second-staging", "--parent", "second")
        ctl("set", "placement", "of-second", "--domain", "second-staging")
        ctl("delete", "domain", "staging")
        healed["of-second"] = "second-staging"
        wait_until(lambda: nodes_at("global") == healed, "the node of the domain that lost")
        wait_until(lambda: not any(map(clashes_at, domains)), "the end of the items")
        upgrade.ctl("global")("audit", "verify", "--all-lanes")
