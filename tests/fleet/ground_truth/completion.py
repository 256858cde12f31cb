"""Compares the verdicts COMPLETED and `done` with what the nodes really run, while some of the evidence is missing.

global ─┬─ region ── zone
        └─ sibling
"""

import random
from collections.abc import Iterator
from itertools import count

import pytest

from tests.fleet.backlogs import lose_frames, use_small_batches
from tests.fleet.fleet import RECONNECT_TIME_S, Fleet
from tests.fleet.ground_truth.claims import FalseClaim
from tests.fleet.sites import Sites

#: The domain of each node. The IDs are long enough to identify a frame.
HOMES = {"region-node": "region", "zone-node": "zone", "sibling-node": "sibling"}
SUBTREES = {"global": {*HOMES.values()}, "region": {"region", "zone"}, "zone": {"zone"}, "sibling": {"sibling"}}

STRATEGIES = ("", "--soak-time 5s")

#: The pauses between the checks of a step. Together, they outlast an update of all nodes.
PAUSES_S = (1, 15, 30)


class CompletionWorld:
    """The fleet under test, whose nodes run the component `sip`."""

    def __init__(self, fleet: Fleet, patch: pytest.MonkeyPatch) -> None:
        self._fleet, self._patch, self._sites = fleet, patch, Sites(fleet, patch)
        use_small_batches(patch)
        region = fleet.add_controller("region", level="regional")
        self._controllers = {
            "global": fleet.root,
            "region": region,
            "zone": fleet.add_controller("zone", region),
            "sibling": fleet.add_controller("sibling"),
        }
        self._daemons = {node: self._sites.add_node(node, self._controllers[home]) for node, home in HOMES.items()}
        self._versions = (f"{major}.0" for major in count(2))
        self._policy_verb = "create"

    def restart_across_lost_frame(self, rng: random.Random) -> None:
        """Restarts all nodes, while the region's uplink fails at the frame for one of them."""
        restart_counts = {node: len(daemon.restarts) for node, daemon in self._daemons.items()}
        region = self._controllers["region"]
        with lose_frames(self._patch, region, rng.choice(("region-node", "zone-node"))):
            reply = self._sites.ctl("command restart --component sip --ttl 1h -o json", *HOMES)
            self._fleet.advance(seconds=1)
            self._fleet.partition(region)
        for _ in self._pause():
            self._check_done(reply.json["command"]["id"], restart_counts)
        self._fleet.heal(region)
        self._fleet.advance(seconds=RECONNECT_TIME_S + sum(PAUSES_S))
        self._check_done(reply.json["command"]["id"], restart_counts)

    def release_without_a_node(self, rng: random.Random) -> None:
        """Releases a version while a node is offline."""
        host = rng.choice(list(self._daemons.values())).host
        host.stop()
        version = next(self._versions)
        self._release(version, rng)
        host.start()
        self._observe_rollout("sip", version)

    def undo_irreversible_release(self, rng: random.Random) -> None:
        """Releases a version, marks it as irreversible, and asks for the first version."""
        self._sites.publish(version := next(self._versions))
        self._release(version, rng)
        self._sites.ctl(f"set artifact global/sip-{version.replace('.', '-')} --irreversible-reason migration")
        self._release("1.0", rng)

    def release_misspelled_component(self, rng: random.Random) -> None:
        """Creates a policy for a component that no node has."""
        self._sites.ctl(f"create policy global/sipp --version sipp=2.0 --yes {rng.choice(STRATEGIES)}")
        self._observe_rollout("sipp", "2.0")

    def _release(self, version: str, rng: random.Random) -> None:
        strategy = rng.choice(STRATEGIES)
        self._sites.ctl(f"{self._policy_verb} policy global/sip --version sip={version} --yes {strategy}")
        self._policy_verb = "set"
        self._observe_rollout("sip", version)

    def _pause(self) -> Iterator[None]:
        for pause_s in PAUSES_S:
            self._fleet.advance(seconds=pause_s)
            yield

    def _observe_rollout(self, component: str, version: str) -> None:
        """Checks that no controller calls the policy of a component COMPLETED unless all nodes run `version`."""
        for _ in self._pause():
            missed = [node for node, daemon in self._daemons.items() if (component, version) != ("sip", daemon.version)]
            for domain, controller in self._controllers.items():
                reply = controller.ctl(f"get rollout global/{component} -o json", user=self._fleet.root.admin)
                if missed and reply.json["rollout"].get("state") == "ROLLOUT_STATE_COMPLETED":
                    raise FalseClaim(f"completed: {missed} do not run {component} {version} (at {domain})\n{reply.out}")

    def _check_done(self, command_id: str, restart_counts: dict[str, int]) -> None:
        """Checks that no controller calls a restart done before all nodes of its subtree have restarted."""
        waiting = [node for node, daemon in self._daemons.items() if len(daemon.restarts) == restart_counts[node]]
        for domain, controller in self._controllers.items():
            reply = controller.ctl(f"get command {command_id} -o json", code=None)
            missed = [node for node in waiting if HOMES[node] in SUBTREES[domain]]
            if missed and not reply.code and reply.json["command"].get("done"):
                raise FalseClaim(f"done: {missed} have not restarted (at {domain})\n{reply.out}")


def run_completion_history(world: CompletionWorld, seed: int) -> None:
    """Runs every kind of step once, in random order, and prints it. Raises `FalseClaim`."""
    rng = random.Random(f"completion {seed}")
    steps = [
        world.restart_across_lost_frame,
        world.release_without_a_node,
        world.undo_irreversible_release,
        world.release_misspelled_component,
    ]
    for step in rng.sample(steps, len(steps)):
        print(step.__name__)
        step(rng)
