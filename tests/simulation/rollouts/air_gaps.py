"""A history in which zones become air-gapped sites during a rollout, and are connected again during a later one.

Couriers deliver bundles late, twice, out of order or never. I39: connected nodes finish a rollout without any bundle,
and then one bundle brings it to each site.
"""

from collections.abc import Callable, Iterable, Sequence
from typing import NamedTuple

from controller.features.rollouts.status import build_rollout_message
from controller.fleet.revisions.decisions import RolloutId, read_local_decisions
from controller.fleet.revisions.history import read_policy_history
from controller.fleet.revisions.holds import is_manual
from federation.state.name_collisions import is_hidden_by_collision
from souverix.v1 import authority_pb2, rollout_pb2
from tests.simulation.bundles import Bundle, export_missing, import_bundle
from tests.simulation.rollouts.harness import Rollouts
from tests.simulation.rollouts.model import CANARY, CRASHES, FALLS_BACK, ROOT, Policy
from tests.simulation.rollouts.nodes import Node
from tests.simulation.rollouts.users import CANARY_WAVE, strategy
from tests.simulation.world import require

POLICY, TAG, KEY = Policy(ROOT, "travel"), "travel", "trip"

#: The values of `KEY` that the couriers carry, and the one that is reserved for the last release.
VALUES, LAST_VALUE = (2, 3, 4, 2, 3, 4, FALLS_BACK, CRASHES), 6

#: The share of histories whose policy selects only the nodes of sites.
SITES_ONLY = 0.3

LOCAL_ACTIONS = ("pause", "abort", "resume", "retry")


class _Bundle(NamedTuple):
    sender: str
    receiver: str
    content: Bundle


class AirGaps:
    """Runs the history on a fleet that is at rest and has finished its rollouts. Raises `InvariantViolated`."""

    def __init__(self, rollouts: Rollouts) -> None:
        self._rollouts, self._users, self._world = rollouts, rollouts.users, rollouts.fleet.world
        self._pick, self._tree = self._world.rng.choice, rollouts.replica().state.authority
        self._bundles: list[_Bundle] = []
        self._nodes: list[Node] = []
        #: The top domains of the sites, parents first.
        self._sites: list[str] = []

    def run(self, version: int) -> None:
        """Runs the history with a good `version`. Rollouts may be stopped afterwards, but only at their owners."""
        world, rollouts = self._world, self._rollouts
        domains = [
            other_domain for other_domain in self._tree.list_subtree(ROOT) if self._is_self_managed(other_domain)
        ]
        if not (zones := [domain for domain in domains if domain != ROOT]):
            return
        chosen = world.rng.sample(zones, min(len(zones), self._pick((1, 1, 2))))
        self._sites = [zone for zone in zones if zone in chosen]
        self._start_policy(domains, version)

        self._release(self._pick(VALUES))
        rollouts.advance(self._pick((0, 2, 5, 10)))
        for site in self._sites:
            self._users.set_sync_mode(site, authority_pb2.SYNC_MODE_MANUAL)
            rollouts.advance(self._pick((1, 1, 4)))
        for site in self._sites:
            rollouts.partition(site)
        for _ in range(world.between(4, 12)):
            self._act()
            rollouts.advance(self._pick((1, 2, 4, 8, 16)))
        self._check_one_trip()

        self._release(self._pick(VALUES))
        rollouts.advance(self._pick((2, 10, 20)))
        self._deliver_downstream(lambda: rollouts.advance(self._pick((1, 4, 8))))
        for site in self._sites:
            self._users.set_sync_mode(site, authority_pb2.SYNC_MODE_CONTINUOUS)
        rollouts.heal()
        rollouts.settle()
        for domain in zones:
            self._users.resume_locally(domain)
        rollouts.settle()

    def _is_self_managed(self, domain: str) -> bool:
        """Returns whether every domain of a subtree is its own master-of-record, as in a real site."""
        fleet, state = self._rollouts.fleet, self._rollouts.replica().state
        return domain == ROOT or all(
            (controller := fleet.controller_of_domain.get(other_domain)) is not None
            and self._tree.is_master_of_record(controller.name, other_domain)
            and not is_hidden_by_collision(state, other_domain)
            for other_domain in self._tree.list_subtree(domain)
        )

    def _start_policy(self, domains: Sequence[str], version: int) -> None:
        world, users, pick = self._world, self._users, self._pick
        remote = [domain for domain in domains if self._is_in_site(domain)]
        connected = [domain for domain in domains if domain not in remote]
        places = [*self._sites, *(pick(remote) for _ in range(world.between(1, 3)))]
        if not world.happens(SITES_ONLY):
            places = [pick(connected), pick(connected), *places]
        # Only the first node matches the filter, so most sites have an empty first wave.
        self._nodes = [users.add_node(domain, TAG, *([] if index else [CANARY])) for index, domain in enumerate(places)]
        users.strategies[POLICY.name] = strategy(
            *pick(((), (CANARY_WAVE,), (CANARY_WAVE, rollout_pb2.RolloutWave(percent=40)))),
            budget=world.between(1, 2),
            on_failure=pick(("pause", "abort")),
        )
        self._rollouts.settle()
        users.edit(POLICY, {"sip.version": version, f"sip.{KEY}": 1}, tag=TAG)
        users.control(POLICY, "approve")
        self._rollouts.settle()
        # Another policy can hide the version from the canary. Later revisions leave the version unchanged.
        status = build_rollout_message(self._rollouts.replica().state, POLICY.name)
        if status is not None and "rollout promote" in status.reason:
            users.control(POLICY, "promote")
            users.control(POLICY, "approve")
            self._rollouts.settle()

    def _is_in_site(self, domain: str) -> bool:
        return any(self._tree.is_within(domain, site) for site in self._sites)

    def _release(self, value: int) -> None:
        self._users.edit(POLICY, {f"sip.{KEY}": value})
        self._users.control(POLICY, "approve")

    def _act(self) -> None:
        """Performs one random action of a user, a node or a courier."""
        pick, users, site = self._pick, self._users, self._pick(self._sites)
        node, parent = pick(self._nodes), self._tree.records[site].parent
        actions: tuple[tuple[int, Callable[[], object]], ...] = (
            (4, lambda: self._release(pick(VALUES))),
            (2, lambda: users.control(POLICY, pick(("pause", "resume", "abort", "retry", "undo")))),
            (3, lambda: users.control_locally(POLICY, site, pick(LOCAL_ACTIONS))),
            (1, lambda: users.create_job(ROOT, strategy(budget=2))),
            (1, lambda: node.set_online(not node.is_online)),
            (2, self._rollouts.settle),
            (5, lambda: self._bundles.append(self._export(parent, site))),
            (3, lambda: self._bundles.append(self._export(site, parent))),
        )
        weights, calls = zip(*actions, strict=True)
        self._world.rng.choices(calls, weights)[0]()
        # A bundle stays available after its import, and may never be picked.
        if self._bundles and self._world.happens(0.6):
            self._import(pick((self._bundles[-1], pick(self._bundles))))

    def _export(self, sender: str, receiver: str) -> _Bundle:
        self._world.trace(f"{sender} exports a bundle for {receiver}")
        replica = self._rollouts.replica
        return _Bundle(sender, receiver, export_missing(replica(sender), replica(receiver)))

    def _import(self, bundle: _Bundle) -> None:
        self._world.trace(f"{bundle.receiver} imports a bundle of {bundle.sender}")
        import_bundle(self._rollouts.replica(bundle.receiver), bundle.content)

    def _deliver_downstream(self, wait: Callable[[], None]) -> None:
        for site in self._sites:
            self._import(self._export(self._tree.records[site].parent, site))
            wait()

    def _check_one_trip(self) -> None:
        for node in self._nodes:
            if not node.is_online:
                node.set_online(True)
        # A user's stop can hold later revisions. An automatic stop must not.
        for site in self._sites:
            rollout, state = RolloutId(*POLICY, ""), self._rollouts.replica(site).state
            if any(map(is_manual, read_local_decisions(state, rollout, site).stops)):
                self._users.resume_locally(site)
        self._rollouts.settle()
        self._release(LAST_VALUE)
        self._rollouts.settle()
        # The pause of the first revision holds all later ones, because they retain its version.
        current = read_policy_history(self._rollouts.replica().state, *POLICY).current
        if current is not None and current.holds:
            self._users.control(POLICY, "resume")
            self._rollouts.settle()
        connected = (node for node in self._nodes if not self._is_in_site(node.domain))
        _require_last_value(connected, "while the sites are away")
        self._deliver_downstream(self._rollouts.settle)
        _require_last_value(self._nodes, "with one bundle")


def _require_last_value(nodes: Iterable[Node], circumstance: str) -> None:
    behind = [node.name for node in nodes if node.components["sip"].values.get(KEY) != LAST_VALUE]
    require(not behind, "I39", f"{behind} do not get {POLICY.name} {circumstance}")
