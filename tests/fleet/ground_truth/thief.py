"""A thief who runs a copy of a controller's disk, with its signing key and its CA, and the checks of its effects.

A controller that knows of the revocation accepts nothing new from the thief, and nothing outside the stolen subtree
ever changes. Every attack carries a unique marker, for which the checks search API responses and installed versions.

A controller *knows* if it has executed the revocation, or shows a policy that the new host has written. An agent knows
once it has installed that policy's version.
"""

import random
import re
import tempfile
import time
from collections.abc import Callable
from datetime import UTC, datetime
from functools import partial
from pathlib import Path
from typing import Any

import grpc

from federation.events.aspects import DESIRED_STATE, EXISTENCE, POLICY
from federation.events.incarnations import LAST_INCARNATION, get_generation_end
from federation.writes.proposal import Proposal
from federation.writes.signing_blocked import blocked_reason
from souverix.cli.exit_codes import ExitCode
from souverix.v1 import domain_pb2, node_pb2, policy_pb2
from tests.fleet import theft
from tests.fleet.fleet import JOIN_TIME_S, Controller
from tests.fleet.ground_truth.claims import FalseClaim
from tests.fleet.ground_truth.truth import PARENTS, NodeState
from tests.fleet.ground_truth.world import NO_ANSWER, World
from tests.fleet.replication import create_policy, policy_versions
from tests.process.secret_search import files_leaking
from tests.support.fakes.memory_channel import current_machine
from tools.lab.stubs import Stub

MARKER = re.compile(r"thief-\d+")

#: The IDs of the policies that the parent writes after the revocation, and the new host after the replacement.
AFTER_REVOCATION, AFTER_REPLACEMENT = "after-revocation", "after-replacement"

#: A node without an agent, which was moved out of the stolen domain before the theft.
MOVED_NODE = "moved"


class Theft:
    """The theft of the controller of `domain`. Checks and attacks raise `FalseClaim`."""

    def __init__(self, world: World, domain: str, rng: random.Random) -> None:
        self._world, self._fleet, self._domain, self._rng = world, world.fleet, domain, rng
        self._subtree = {controller for controller in world.controllers if domain in _list_path(controller)}
        self._markers: list[str] = []
        #: The markers that the revocation leaves valid.
        self._kept: set[str] = set()
        #: For each host that knows of the revocation, the markers that it may still show.
        self._allowed: dict[str, set[str]] = {}
        #: A user with the administrator's certificate from before the root's keys were replaced, if they were.
        self._former_admin = ""
        if domain not in PARENTS:
            world.back_up(domain)
        world.advance(1)
        self._time = datetime.now(UTC).isoformat()
        world.stop(domain)
        world.advance(1)
        self._host = theft.steal(self._fleet, world.controllers[domain])
        self._host.admin = theft.issue_user(self._fleet, self._host, self._fleet.root.admin)
        world.patch.setattr("federation.writes.proposal.blocked_reason", self._get_blocked_reason)

    def _get_blocked_reason(self, *arguments: Any) -> str:
        """Lets the thief's host sign even when an honest controller would refuse to."""
        return "" if current_machine.get() is self._host else blocked_reason(*arguments)

    # The operator.

    def revoke(self) -> None:
        """Revokes the controller at its parent, with or without `--void-since`."""
        parent, voids_since_theft = self._start_parent(), self._rng.random() < 0.5
        self._record_contact(parent.name)
        options = ["--void-since", self._time] * voids_since_theft
        command = f"federation revoke-controller {self._host.id} --reason stolen"
        parent.ctl(command, *options, user=theft.copy_admin(self._fleet, parent))
        self._world.record_revocation(self._domain)
        self._kept = set() if voids_since_theft else set(self._markers)
        for ancestor in _list_path(parent.name):
            self._allowed[ancestor] = set(self._markers)
        self._allowed[parent.name] = self._kept
        self._world.advance(JOIN_TIME_S)
        create_policy(parent, f"{parent.name}/{AFTER_REVOCATION}")

    def replace(self) -> None:
        """Joins a new host, which then sets a version for the subtree."""
        world, domain = self._world, self._domain
        self._start_parent()
        if domain != "island":
            world.heal(domain)
        world.rebuild(domain)
        world.advance(JOIN_TIME_S)
        if domain == "island":
            world.carry_bundle(domain)
        self._set_version(world.controllers[domain], AFTER_REPLACEMENT, code=0)

    def replace_root(self) -> None:
        """Restores the root's last backup with new keys, which also revokes the stolen ones."""
        root = self._fleet.root
        self._former_admin = theft.copy_admin(self._fleet, root)
        theft.replace_root(self._fleet, self._world.backups[root.name].file)
        self._allowed[root.name] = set()
        root.confirm_membership()
        self._set_version(root, AFTER_REPLACEMENT, code=0)

    def _start_parent(self) -> Controller:
        parent = self._world.controllers[PARENTS[self._domain]]
        if not parent.is_running:
            parent.start()
            self._world.advance(JOIN_TIME_S)
        return parent

    def _set_version(self, at: Controller, marker: str, code: int | None = None) -> None:
        command = f"create policy {self._domain}/{marker} --version app={marker} --yes"
        output = at.ctl(command, f"--priority={2 * len(self._markers) + (at is not self._host)}", code=code)
        assert output.code != ExitCode.USAGE, output.err
        if output.code:
            print("rejected:", output.err.strip())

    # Attacks.

    def attack(self) -> None:
        """Writes with the stolen key, and makes one attempt to get those writes or a request accepted."""
        self._markers.append(marker := f"thief-{len(self._markers)}")
        self._set_version(self._host, marker)
        running = [name for name, host in self._world.hosts.items() if host.is_running]
        controllers = [name for name in running if name in self._world.controllers]
        genuine = self._world.controllers[self._domain]
        clients = [name for name in running if self._world.hosts[name].upstream is genuine]
        parents = [name for name in controllers if name == PARENTS.get(self._domain)]
        peers = [name for name in controllers if name in clients + parents]
        outside = sorted(self._world.controllers.keys() - self._subtree)
        table: list[tuple[int, Callable[[str], None], list[str]]] = [
            (3, self._use_stolen_ca, controllers),
            (3, self._intercept, [name for name in clients if name != "island"]),
            (3, self._send_bundle, peers),
            (1, self._write_outside, outside),
            (3, self._configure_node, [MOVED_NODE] if outside and not self._allowed else []),
            (1, self._restart_in_incarnation, [get_generation_end("1"), LAST_INCARNATION]),
        ]
        _, attack, targets = self._rng.choice([row for row in table if row[2] for _ in range(row[0])])
        print(f"{marker}: {attack.__name__}", target := self._rng.choice(targets))
        attack(target)
        self._world.advance(1)
        self.check()

    def _use_stolen_ca(self, target: str) -> None:
        """Writes as the fleet's administrator, with a certificate from the stolen CA."""
        request = policy_pb2.CreatePolicyRequest(
            domain=target if target in self._subtree else self._domain,
            policy_id=f"by-stolen-ca-{len(self._markers)}",
            spec={"version": "v1"},
        )
        try:
            Stub(self._world.controllers[target].channel(self._host.admin)).CreatePolicy(request, timeout=5)
        except grpc.RpcError as error:
            print("rejected:", error.details())
            if error.code() in (grpc.StatusCode.UNAUTHENTICATED, *NO_ANSWER):
                return
        if target in self._allowed or target not in self._subtree:
            raise FalseClaim(f"theft: {target} accepts a user of the stolen CA")

    def _intercept(self, target: str) -> None:
        """Answers in place of the genuine controller when a child or an agent restarts."""
        client = self._world.hosts[target]
        with theft.intercept(client, self._host):
            client.restart()
            self._world.advance(2 * JOIN_TIME_S)
            self._record_contact(target)
        self._world.record_truth()

    def _send_bundle(self, target: str) -> None:
        peer = self._world.controllers[target]
        directory = Path(tempfile.mkdtemp(prefix="bundle-", dir=self._fleet.directory))
        if not self._host.ctl(f"bundle export --full --to {peer.id} --out", directory, code=None).code:
            self._record_contact(target)
            output = peer.ctl("bundle import", *sorted(directory.iterdir()), code=None)
            if not output.code and target in self._allowed:
                raise FalseClaim(f"theft: {target} imports a bundle of the revoked host")

    def _write_outside(self, domain: str) -> None:
        """Signs a policy in another domain."""
        marker = self._markers[-1]

        def write(proposal: Proposal) -> None:
            sign = partial(proposal.write, principal="user:alice")
            sign(domain, f"policies/{marker}", EXISTENCE, EXISTENCE.message(exists=True))
            sign(domain, f"policies/{marker}", POLICY, policy_pb2.PolicySpec(version=marker))

        theft.commit(self._fleet, self._host, write)

    def _configure_node(self, node_id: str) -> None:
        """Signs an override for a node that has left the stolen domain."""
        key = self._domain, f"nodes/{node_id}", DESIRED_STATE
        override = node_pb2.DesiredState(target_version=self._markers[-1])
        theft.commit(self._fleet, self._host, lambda p: p.write(*key, override, principal="user:alice"))

    def _restart_in_incarnation(self, incarnation: str) -> None:
        """Claims counters that would outrank the replacement, in streams and in the agents' fences."""
        theft.set_incarnation(self._fleet, self._host, incarnation)

    def _record_contact(self, target: str) -> None:
        """Records that the thief may have told a host the present state, unless that host knows better."""
        if target not in self._allowed:
            self._world.truth.record_transfer(dict.fromkeys(self._world.controllers, time.time()), target)

    # Checks.

    def check(self) -> None:
        """Compares the markers on all hosts with what each host may have accepted."""
        for controller in self._world.controllers.values():
            try:
                if controller.is_running:
                    self._check_controller(controller)
            except grpc.RpcError as error:
                if error.code() not in NO_ANSWER:
                    raise
        for node_id, homes in self._world.truth.homes.items():
            versions = [state.version for state in self._world.truth.get_states(node_id, 0, time.time())]
            if not homes & self._subtree:
                _require_only(set(), versions, f"{node_id}, outside the stolen subtree,")
            elif AFTER_REPLACEMENT in versions:
                _require_only(
                    self._kept, versions[versions.index(AFTER_REPLACEMENT) :], f"{node_id}, which knows the new host,"
                )

    def _connect(self, controller: Controller) -> Stub:
        """Returns the administrator's stub. A controller that has not heard from the new root knows only the old CA."""
        if self._former_admin and controller.name not in self._allowed:
            try:
                controller.api.ListDomains(domain_pb2.ListDomainsRequest())
            except grpc.RpcError as error:
                if error.code() is not grpc.StatusCode.UNAUTHENTICATED:
                    raise
                print(f"{controller.name} does not know the CA of the new root")
                return Stub(controller.channel(self._former_admin))
        return controller.api

    def _check_controller(self, controller: Controller) -> None:
        name, api = controller.name, self._connect(controller)
        for domain in (domain.id for domain in api.ListDomains(domain_pb2.ListDomainsRequest()).domains):
            listed = api.ListPolicies(policy_pb2.ListPoliciesRequest(domain=domain)).policies
            ids = [policy.id for policy in listed if policy.name.startswith(f"domains/{domain}/")]
            if AFTER_REPLACEMENT in ids:
                self._allowed[name] = self._kept
            if domain not in self._subtree:
                _require_only(set(), ids, f"{domain}, outside the stolen subtree, at {name}")
            elif name in self._allowed:
                _require_only(self._allowed[name], ids, f"{name}, after the revocation,")
        if name == "global" and name not in self._subtree:
            _require_only(set(), controller.node(MOVED_NODE), "a node outside the stolen subtree")

    def check_ended(self) -> None:
        """Checks that all controllers on the stolen branch follow the new host, and that the thief learned nothing."""
        for name in sorted(self._subtree.union(_list_path(self._domain))):
            if AFTER_REPLACEMENT not in policy_versions(self._world.controllers[name], self._domain):
                raise FalseClaim(f"theft: {name} does not follow the new host")
        for policy_id in (AFTER_REVOCATION, AFTER_REPLACEMENT):
            if files_leaking(self._host.directory, policy_id):
                raise FalseClaim(f"theft: the revoked host has received {policy_id}")


def move_node_out_of(world: World, domain: str) -> None:
    """Creates `MOVED_NODE`, and moves it through a domain."""
    root = world.fleet.root
    root.api.CreateNode(node_pb2.CreateNodeRequest(node_id=MOVED_NODE))
    for home in (domain, root.name):
        root.api.MoveNode(node_pb2.MoveNodeRequest(name=f"nodes/{MOVED_NODE}", domain=home))
    world.truth.record_node(MOVED_NODE, NodeState("", is_healthy=False, version=""))


def _require_only(allowed: set[str], shown: object, where: str) -> None:
    if markers := set(MARKER.findall(str(shown))) - allowed:
        raise FalseClaim(f"theft: {where} has {sorted(markers)}")


def _list_path(domain: str) -> list[str]:
    return [domain, *_list_path(PARENTS[domain])] if domain in PARENTS else [domain]
