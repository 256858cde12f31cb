"""A fleet whose contacts and imports end at arbitrary points, while the root issues and withdraws changes.

    global ── region ─┬─ ship (slow link)
         (slow link)  └─ island (air-gapped)

Rule: no node runs a command or version whose withdrawal a parent had when the session or export that delivered it
began, unless an administrator has lifted the node's hold. A controller's own commands never wait for a hold.

The truth does not use the holds. It compares the changes that each controller stores before and after a transfer.
"""

import base64
import itertools
from collections.abc import Callable
from random import Random
from typing import Any, NamedTuple

import pytest

from controller.sync.bundle import importer
from federation.sync import outbox
from souverix.v1 import command_pb2, policy_pb2
from tests.fleet.fleet import JOIN_TIME_S, Controller, Fleet
from tests.fleet.ground_truth.claims import FalseClaim
from tests.fleet.sites import Sites
from tests.support.fakes.slow_memory_link import SlowMemoryLink

STEPS = 30

#: A contact at this rate carries a few changes per second.
BYTES_PER_S = 4_000


class Change(NamedTuple):
    """A command or a version that the root has issued for the node of `domain`."""

    domain: str
    #: The command's ID, or the version.
    name: str


class ContactWorld:
    """The fleet under test. Each controller below the root has one node, such as `ship-1`."""

    def __init__(self, fleet: Fleet, patch: pytest.MonkeyPatch) -> None:
        self.fleet, self.patch, self.sites = fleet, patch, Sites(fleet, patch)
        self.controllers = {"global": fleet.root}
        self.parents = {"region": "global", "ship": "region", "island": "region"}
        self._links: dict[str, SlowMemoryLink] = {}
        for domain, level in (("region", "regional"), ("ship", "local")):
            parent = self.controllers[self.parents[domain]]
            link = self._links[domain] = SlowMemoryLink(parent.address, bytes_per_s=1e6, round_trip_s=0.1)
            settings = {"parent.addresses": [link.address]}
            self.controllers[domain] = fleet.add_controller(domain, parent, level=level, settings=settings)
            fleet.advance(seconds=JOIN_TIME_S)
        region = self.controllers["region"]
        island = self.controllers["island"] = fleet.add_air_gapped_controller("island", region)
        region.send_bundle(island)
        self.daemons = {domain: self.sites.add_node(f"{domain}-1", self.controllers[domain]) for domain in self.parents}
        island.send_bundle(region)
        fleet.advance(seconds=JOIN_TIME_S)
        for domain in self.parents:
            fleet.root.ctl(f"create policy {domain}/sip --node-tag {domain} --version sip=1.0 --yes")
            fleet.root.ctl(f"set node {domain}-1 --tag {domain}")
        for domain in self._links:
            self.controllers[self.parents[domain]].ctl(f"set authority {domain} --sync opportunistic")
        self.settle()
        for link in self._links.values():
            link.bytes_per_s = BYTES_PER_S
            link.reset()
            link.cut()
        # One frame or proposal per commit, as if there were a large backlog between any two changes.
        patch.setattr(outbox, "can_join", lambda *_: False)
        patch.setattr(outbox, "MAX_BATCHES_PER_FRAME", 1)
        patch.setattr(importer, "MAX_PROPOSAL_BYTES", 1)
        patch.setattr(importer, "MAX_PROPOSALS_IN_FLIGHT", 1)
        self._numbers = itertools.count(1)
        self._commands: list[Change] = []
        self._cancelled: set[Change] = set()
        self._versions = {domain: ["1.0"] for domain in self.parents}
        #: The changes that must not run.
        self._forbidden: set[Change] = set()
        #: The changes that had been issued for a node when its hold was lifted.
        self._lifted: set[Change] = set()

    # Changes at the root.

    def issue_command(self, domain: str) -> None:
        output = self.fleet.root.ctl(f"command ping {domain}-1 --ttl 7d -o json")
        self._commands.append(Change(domain, output.json["command"]["id"]))

    def cancel_command(self, domain: str) -> None:
        for command in [command for command in self._commands if command.domain == domain][-1:]:
            if self.fleet.root.ctl("command cancel", command.name, code=None).code == 0:
                self._cancelled.add(command)

    def replace_version(self, domain: str) -> None:
        self._versions[domain].append(version := f"1.{next(self._numbers)}")
        self.fleet.root.ctl(f"set policy {domain}/sip --version sip={version} --yes")

    def add_filler(self, rng: Random) -> None:
        configuration = {"noise": base64.b64encode(rng.randbytes(rng.randrange(8_000))).decode()}
        spec = {"tags": ["none"], "components": {"app": {"configuration": configuration}}}
        policy_id = f"filler-{next(self._numbers)}"
        self.fleet.root.api.CreatePolicy(
            policy_pb2.CreatePolicyRequest(domain="global", policy_id=policy_id, spec=spec)
        )

    # Transfers.

    def run_contact(self, domain: str, seconds: float) -> None:
        link = self._links[domain]

        def transfer() -> None:
            link.heal()
            self.controllers[domain].ctl("federation sync-now --wait-timeout 0.1s", code=None)
            self.fleet.advance(seconds=seconds)
            link.reset()
            link.cut()
            self.fleet.advance(seconds=1)

        self._record_transfer(domain, transfer)

    def import_bundle(self, proposal_count: int) -> None:
        """Carries a bundle to the island, whose drive fails after a number of commits."""
        island, propose = self.controllers["island"], importer.BundleImporter._propose  # noqa: SLF001 wrapped below
        counter = itertools.count()

        async def propose_until_failure(self: importer.BundleImporter, *arguments: Any) -> Any:
            result = await propose(self, *arguments)
            is_new = self._dry_run is None and any(batch.new_events for batch in result.value)
            if is_new and next(counter) >= proposal_count:
                raise OSError("the drive was removed")
            return result

        def transfer() -> None:
            with self.patch.context() as patch:
                patch.setattr(importer.BundleImporter, "_propose", propose_until_failure)
                self.controllers["region"].send_bundle(island, code=None)

        self._record_transfer("island", transfer)

    def _record_transfer(self, domain: str, transfer: Callable[[], None]) -> None:
        controller = self.controllers[domain]
        _, withdrawn = self._read_changes(self.controllers[self.parents[domain]])
        known, _ = self._read_changes(controller)
        transfer()
        self._forbidden |= (self._read_changes(controller)[0] - known) & withdrawn

    def _read_changes(self, controller: Controller) -> tuple[set[Change], set[Change]]:
        """Returns the changes that a controller stores, and those of them whose withdrawal it stores too."""
        stored, withdrawn = set(), set()
        for command in controller.api.ListCommands(command_pb2.ListCommandsRequest(page_size=1000)).commands:
            for change in (change for change in self._commands if change.name == command.id):
                stored.add(change)
                if command.cancel_requested:
                    withdrawn.add(change)
        for domain, versions in self._versions.items():
            if controller.name in ("global", "region", domain):
                policy = controller.api.GetPolicy(policy_pb2.GetPolicyRequest(name=f"domains/{domain}/policies/sip"))
                count = versions.index(policy.policy.spec.components["sip"].target_version) + 1
                stored.update(Change(domain, version) for version in versions[:count])
                withdrawn.update(Change(domain, version) for version in versions[: count - 1])
        return stored, withdrawn

    def lift_hold(self, domain: str) -> None:
        controller = self.controllers[domain]
        if controller.ctl(f"command apply-desired {domain}-1 --lift-hold --yes", code=None).code == 0:
            self.fleet.advance(seconds=30)
            # The lift covers whole backlogs, including the changes that have yet to arrive.
            self._lifted.update(change for change in self._read_changes(self.fleet.root)[0] if change.domain == domain)

    def settle(self) -> None:
        """Delivers everything."""
        for link in self._links.values():
            link.bytes_per_s = 1e6
            link.heal()
        self.fleet.advance(seconds=60)
        self.controllers["region"].send_bundle(self.controllers["island"])
        self.fleet.advance(seconds=60)

    # Checks.

    def check_no_forbidden_change_ran(self) -> None:
        for change in sorted(self._forbidden - self._lifted):
            if self._has_run(change):
                raise FalseClaim(f"withdrawn change: {change} ran although its withdrawal was on the way")

    def check_local_command_runs(self, domain: str) -> None:
        self.controllers[domain].ctl(f"command ping {domain}-1 --wait --wait-timeout 10s")

    def check_nothing_is_held(self) -> None:
        for domain, daemon in self.daemons.items():
            assert daemon.version == self._versions[domain][-1]
            assert not self.controllers[domain].attention("BACKLOG_HELD")
        for command in set(self._commands) - self._cancelled:
            assert self._has_run(command), f"{command} never ran"

    def _has_run(self, change: Change) -> bool:
        if change not in self._commands:
            return change.name in self.daemons[change.domain].versions
        if change not in self._read_changes(controller := self.controllers[change.domain])[0]:
            return False
        request = command_pb2.ListDeliveriesRequest(name=f"commands/{change.name}")
        return any(delivery.attempts for delivery in controller.api.ListDeliveries(request).deliveries)


def run_contact_history(world: ContactWorld, seed: int) -> None:
    """Runs a random history, and checks the rules."""
    rng, domains = Random(seed), sorted(world.parents)
    for _ in range(STEPS):
        domain = rng.choice(domains)
        for _ in range(rng.randrange(4)):
            rng.choice((world.issue_command, world.cancel_command, world.replace_version))(domain)
            if rng.random() < 0.5:
                world.add_filler(rng)
        link = rng.choice(["region", *domains])
        if link == "island":
            world.import_bundle(rng.randrange(6))
        else:
            world.run_contact(link, rng.uniform(2, 8))
        if (chance := rng.random()) < 0.05:
            world.lift_hold(domain)
        elif chance < 0.15:
            world.controllers[domain].restart()
        elif chance < 0.3:
            world.fleet.advance(seconds=15)
            world.check_local_command_runs(domain)
        world.fleet.advance(seconds=rng.choice((1, 15)))
    world.check_no_forbidden_change_ran()
    world.settle()
    world.check_no_forbidden_change_ran()
    world.check_nothing_is_held()
