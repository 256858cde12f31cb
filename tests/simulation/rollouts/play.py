"""A random history of policies and nodes.

Users first work during the fleet's faults, and then during long partitions. In some fleets, a rollout then meets closed
windows, freezes and returning nodes. Finally users fix all bad releases, and make changes that must not restart
anything. Some fleets have redundancy groups throughout. Some end with a change that a hook postpones, with concurrent
edits, with air-gapped sites, or with a controller that loses finished releases.
"""

from collections import Counter
from collections.abc import Callable
from functools import partial
from random import Random
from typing import Any

from controller.features.rollouts.counts import count_nodes
from controller.fleet.revisions.edits import EARLIER_REVISIONS
from souverix.v1 import policy_pb2, rollout_pb2
from tests.simulation.fleet import Fleet
from tests.simulation.rollouts.air_gaps import AirGaps
from tests.simulation.rollouts.at_rest import AtRest
from tests.simulation.rollouts.harness import Rollouts
from tests.simulation.rollouts.merges import Merges
from tests.simulation.rollouts.model import (
    APPLICATION,
    BAD_VALUES,
    CANARY,
    CRASHES,
    FALLS_BACK,
    GROUP_LABEL,
    IRREVERSIBLE_REASON,
    MANAGED,
    PILOT,
    REMOVED,
    ROOT,
    Policy,
    Spec,
    spec_of,
)
from tests.simulation.rollouts.nodes import Node
from tests.simulation.rollouts.postponements import CHANGES, RESTRICTIONS, Postponements
from tests.simulation.rollouts.restores import Restores
from tests.simulation.rollouts.soaks import Soaks
from tests.simulation.rollouts.users import CANARY_WAVE, PILOT_WAVE, Changes, strategy
from tests.simulation.world import require

KEYS = ("sip.version", "sip.password", "db.version", "db.port")
TAGS = ((), ("x",), ("x",), ("y",), ("x", "y"))

#: The value that replaces bad ones.
FIXED = 6

#: The share of fleets with drift correction, with `irreversibleReason`, with required approvals, and with a job.
WITH_CORRECTION, WITH_IRREVERSIBLE_REASON, WITH_APPROVALS, WITH_JOB = 0.5, 0.3, 0.25, 0.2

#: The share of fleets with a rollout whose waves must wait.
WITH_WAITING_WAVES = 0.4

#: The share of fleets with redundancy groups.
WITH_GROUPS = 0.25

#: The share of fleets in which some zones become air-gapped sites.
WITH_AIR_GAPS = 0.4

#: The share of fleets in which a controller finally loses finished releases.
WITH_LOST_RELEASES = 0.3

#: The share of fleets in which a change interrupts or overtakes a soak.
WITH_INTERRUPTED_SOAK = 0.5

#: The share of fleets in which a node is restricted while its hook postpones a change.
WITH_POSTPONEMENT = 0.5

#: Among the fleets that stamp their writes, the share in which both sides of a partition edit a policy.
WITH_MERGES = 0.4

#: After how many minutes a new window opens or a new freeze ends. The fleet comes to rest long before.
RESTRICTION_MINUTES = (10, 10, 20)

#: How many rounds of fixes a fleet may need. A fix can uncover another policy's bad value, which stops it again.
MAX_REPAIRS = 6


class RandomHistory:
    """Generates and checks the rollouts of one fleet. The checks raise `InvariantViolated`."""

    def __init__(self, fleet: Fleet) -> None:
        self._fleet, self._world, self._pick = fleet, fleet.world, fleet.world.rng.choice
        self._rollouts = Rollouts(fleet)
        self._rollouts.command_failure_rate = 0.1
        self._users = self._rollouts.users
        # A separate generator keeps the histories of the other fleets independent of this choice.
        self._has_groups = Random(f"groups {self._world.seed}").random() < WITH_GROUPS
        # Most faults happen at the contested domains.
        with_nodes = [*fleet.contested, *self._world.rng.sample(fleet.controllers, 2)]
        self._domains = [node.domain for node in with_nodes]
        self._good_values = (1, 2, 3, 4, IRREVERSIBLE_REASON, FIXED)
        self._values = self._good_values + self._pick(((), (FALLS_BACK,), (*BAD_VALUES, CRASHES)))
        others = (Policy(ROOT, "trial"), Policy(self._pick_owner(), "patch"), Policy(self._domains[0], "site"))
        self._policies = [Policy(ROOT, "base"), *self._world.rng.sample(others, self._pick((0, 1, 1, 2)))]
        self._users.strategies.update({policy.name: self._pick_strategy() for policy in self._policies})

    def plan(self, last_ms: int) -> None:
        """Schedules what users do during the fleet's faults, until `last_ms`."""
        world, users = self._world, self._users
        if world.happens(WITH_CORRECTION):
            world.after(200, users.correct_drift)
        if world.happens(WITH_IRREVERSIBLE_REASON):
            world.after(200, users.publish_irreversible_releases)
        if world.happens(WITH_JOB):
            world.after(world.between(1200, last_ms), users.create_job, self._pick_owner(), self._pick_strategy())
        for _ in range(world.between(3, 5)):
            world.after(world.between(300, 600), self._add_node)
        if self._has_groups:
            world.after(200, users.set_group_label, GROUP_LABEL)
            world.after(world.between(300, 600), self._add_random_pair)
        for policy in self._policies:
            values = {key: self._pick(self._good_values) for key in world.rng.sample(KEYS, 3)}
            world.after(world.between(400, 1200), partial(users.edit, policy, values, **self._pick_settings()))
        for _ in range(world.between(2, 7)):
            world.after(world.between(1200, last_ms), self._act)

    def check_after_faults(self) -> None:
        """Lets the rollouts settle after the faults have ended, and checks the result."""
        self._return_nodes_to_service()
        self._rollouts.outlast_restrictions()
        AtRest(self._rollouts).check()

    def finish(self) -> None:
        """Continues the history after the faults have ended."""
        self.check_after_faults()
        if self._users.jobs:
            self._move_during_job()
        self._work_during_partitions()
        self.check_after_faults()
        self._reconnect_offline_nodes()
        if self._world.happens(WITH_WAITING_WAVES):
            self._roll_out_with_waiting_waves()
        at_rest = self._repair()
        at_rest.check_finished()
        self._check_inert(at_rest)
        self._check_no_restarts(at_rest)
        if self._has_groups:
            self._overlap_changes_of_a_pair()
        if Random(f"soaks {self._world.seed}").random() < WITH_INTERRUPTED_SOAK:
            Soaks(self._rollouts).run()
            self._repair().check_finished()
        if Random(f"postponements {self._world.seed}").random() < WITH_POSTPONEMENT:
            history = Postponements(self._rollouts, self._pick(self._domains))
            history.run(self._pick(CHANGES), self._pick(RESTRICTIONS), loses_link=self._world.happens(0.5))
            self._repair().check_finished()
        if self._fleet.root.build is not None and Random(f"merges {self._world.seed}").random() < WITH_MERGES:
            Merges(self._rollouts).run(FIXED)
            self._repair().check_finished()
        if Random(f"air gaps {self._world.seed}").random() < WITH_AIR_GAPS:
            AirGaps(self._rollouts).run(FIXED)
            self._repair().check_finished()
        if Random(f"lost releases {self._world.seed}").random() < WITH_LOST_RELEASES:
            Restores(self._rollouts).run()
            self._repair().check_finished()

    def start_last_rollout(self) -> None:
        """Starts a rollout that must reach every node one by one, without further help from users."""
        self._rollouts.has_recent_faults = True
        self._users.strategies[(policy := Policy(ROOT, "last")).name] = strategy(max_failures=len(self._rollouts.nodes))
        self._users.edit(policy, {"sip.version": FIXED, "sip.last": 1})
        self._users.control(policy, "approve")

    def check_last_rollout(self) -> None:
        """Checks that retired domains did not hold up the last rollout."""
        AtRest(self._rollouts).check_up_to_date()

    def _return_nodes_to_service(self) -> None:
        """Lets the hooks allow changes, and then ends all quarantines and maintenances."""
        rollouts = self._rollouts
        rollouts.settle()
        for node in rollouts.nodes.values():
            if node.is_busy:
                node.set_busy(False)
            self._users.return_to_service(node)

    def _reconnect_offline_nodes(self) -> None:
        for node in self._rollouts.nodes.values():
            if not node.is_online:
                node.set_online(True)

    def _move_during_job(self) -> None:
        """Moves nodes that have run a job, while an offline node keeps the job from completing."""
        offline, *others = self._rollouts.nodes.values()
        offline.set_online(False)
        self._users.create_job(ROOT, strategy(budget=len(others)))
        self._rollouts.settle()
        for node in others:
            self._users.move(node, self._pick(self._domains))

    def _work_during_partitions(self) -> None:
        world, rollouts = self._world, self._rollouts
        if world.happens(WITH_APPROVALS):
            self._users.require_approval(self._pick_owner())
        for _ in range(world.between(2, 7)):
            if world.happens(0.25):
                rollouts.partition(self._pick([e for e in self._domains if e != ROOT]))
            elif world.happens(0.15):
                rollouts.heal()
            self._act()
            for _ in range(self._pick((0, 1, 2, 4, 8))):
                rollouts.advance()
                if world.happens(0.3):
                    rollouts.exchange_bundles()
            if world.happens(0.25):
                rollouts.settle()
            self._users.prune()
        rollouts.heal()

    def _roll_out_with_waiting_waves(self) -> None:
        """Rolls out in three waves, while some nodes are restricted, and others return late or not before the end."""
        world, rollouts, users, pick = self._world, self._rollouts, self._users, self._pick
        zone = pick([domain for domain in self._domains if domain != ROOT])
        nodes = [
            users.add_node(pick(self._domains), CANARY),
            users.add_node(pick(self._domains), PILOT),
            users.add_node(zone, pick((CANARY, PILOT))),
            users.add_node(zone),
        ]
        policy = Policy(ROOT, "rings")
        first_wave = pick((CANARY_WAVE, CANARY_WAVE, rollout_pb2.RolloutWave(percent=20)))
        own = users.strategies[policy.name] = strategy(first_wave, PILOT_WAVE, budget=4)
        own.waves[1].min_succeeded = pick((0, 0, 2))
        rollouts.settle()
        for _ in range(world.between(1, 2)):
            self._restrict(pick(nodes))
        if world.happens(0.3):
            rollouts.partition(zone)
        for node in world.rng.sample(nodes, pick((0, 0, 1, 2))):
            node.set_online(False)
        rollouts.settle()
        users.edit(policy, {"sip.version": FIXED, "sip.ring": 1})
        users.control(policy, "approve")
        rollouts.settle()
        if world.happens(0.3):
            rollouts.outlast_restrictions()
        rollouts.heal()
        self._reconnect_offline_nodes()
        rollouts.outlast_restrictions()
        rollouts.settle()
        # The wave may have too few nodes for its minimum.
        own.waves[1].min_succeeded = 0
        users.edit(policy, {}, staged=True)

    def _overlap_changes_of_a_pair(self) -> None:
        """Sends two rollouts, a job, a restart and an unstaged edit to a pair, which must receive all of them.

        The component `db`, which the edits do not touch, may have failed on one member or on both.
        """
        world, rollouts, users, pick = self._world, self._rollouts, self._users, self._pick
        zone = pick(self._domains)
        pair = self._add_pair(zone, "paired")
        rollouts.settle()
        users.set_group_label(GROUP_LABEL)
        rollouts.settle()
        rollouts.groups.observed = pair
        for node in (failed := world.rng.sample(pair, pick((0, 1, 2)))):
            world.trace(f"db fails on {node.name}")
            node.fail(node.components["db"])
        if world.happens(0.4):
            pick(pair).set_online(False)
        rollouts.settle()

        def edit(name: str, *, staged: bool) -> None:
            policy = Policy(pick((ROOT, zone)), name)
            users.strategies[policy.name] = strategy(budget=2)
            changes = {"sip.version": FIXED, f"sip.{name}": 1}
            users.edit(policy, changes, tag="paired", staged=staged)
            rollouts.advance()
            users.control(policy, "approve")

        actions = [
            partial(edit, "routes", staged=True),
            partial(edit, "limits", staged=True),
            partial(edit, "codecs", staged=False),
            partial(users.create_job, zone, strategy(budget=2)),
            partial(users.restart, pick(pair)),
        ]
        for action in world.rng.sample(actions, len(actions)):
            action()
        if zone != ROOT and world.happens(0.3):
            rollouts.partition(zone)
        # A step of a remote master-of-record times out if a partition keeps it from the zone. A user must resume then.
        replica = rollouts.replica(zone)
        is_remote = not replica.state.authority.is_master_of_record(replica.controller.name, zone)
        may_time_out = rollouts.partitioned and is_remote
        rollouts.settle()
        rollouts.heal()
        AtRest(rollouts).check()
        self._reconnect_offline_nodes()
        rollouts.settle()
        for node in () if may_time_out else pair:
            missing = {"routes", "limits", "codecs"} - node.components["sip"].values.keys()
            require(not missing, "I19", f"{node.name} never gets {sorted(missing)}")
        (self._repair() if may_time_out or failed else AtRest(rollouts)).check_finished()
        rollouts.groups.observed = []

    def _repair(self) -> AtRest:
        """Fixes bad values, and approves, resumes and retries rollouts until all of them are complete."""
        rollouts, users = self._rollouts, self._users
        rollouts.command_failure_rate = 0
        at_rest = AtRest(rollouts)
        at_rest.check()
        users.correct_drift()
        for _ in range(MAX_REPAIRS):
            self._world.trace("users repair the fleet")
            for policy, spec in at_rest.export.items():
                if status := at_rest.statuses.get(policy.name):
                    self._repair_policy(policy, _fixes(spec_of(spec)), status)
            for twin in at_rest.twins:
                if fixes := _fixes(twin.declaration.override):
                    users.override(twin.node, fixes)
            for status in at_rest.unfinished():
                if status.name in users.jobs and "abort the job" in status.reason:
                    users.abort_job(status.name)
                elif status.name in users.jobs:
                    users.retry_job(status.name)
            users.prune()
            self._repair_nodes(AtRest(rollouts))
            at_rest = AtRest(rollouts)
            if not (users.to_prune or at_rest.unfinished()):
                break
        return at_rest

    def _repair_policy(self, policy: Policy, fixes: Changes, status: rollout_pb2.Rollout) -> None:
        rollouts, users = self._rollouts, self._users
        if fixes:
            users.edit(policy, fixes)
        elif "rollout promote" in status.reason:
            users.control(policy, "promote")
        elif (
            status.state == rollout_pb2.ROLLOUT_STATE_ABORTED
            or count_nodes(status.waves, "failed", "stuck")
            or "rollout retry" in status.reason
            or (rollouts.may_have_lost_writes and not status.complete)
        ):
            users.control(policy, "retry")
        elif not status.complete or status.state == rollout_pb2.ROLLOUT_STATE_PAUSED:
            users.control(policy, "resume")
        users.control(policy, "approve")

    def _repair_nodes(self, at_rest: AtRest) -> None:
        """Restarts what the policies cannot repair."""
        for twin in at_rest.twins:
            assigned = twin.declaration.merge(self._rollouts.specs(twin.pins))
            fixable = {name: assigned.get(name, {}) for name in at_rest.deliverable(twin)}
            # If each member of a pair has lost another component, no fix that touches both can start.
            is_deadlocked = twin.node.is_down and self._rollouts.groups.awaits_partner(twin.node)
            if is_deadlocked or (twin.node.has_failed and not _fixes(fixable)):
                twin.node.repair(twin.node.components)
            elif undeclared := [name for name, e in twin.node.components.items() if e.is_down and name not in assigned]:
                twin.node.repair(undeclared)

    def _check_inert(self, at_rest: AtRest) -> None:
        """I36: reports and reconnects do not wake finished rollouts."""
        rollouts = self._rollouts
        rollouts.decisions.clear()
        for is_online in (False, True):
            for node in rollouts.nodes.values():
                node.set_online(is_online)
                node.inspect()
            rollouts.advance()
        rollouts.settle()
        for name, status in at_rest.statuses.items():
            is_finished = not count_nodes(status.waves, "blocked", "failed")
            require(not (is_finished and rollouts.decisions[name]), "I36", f"{name} is finished, but still reconciled")

    def _check_no_restarts(self, at_rest: AtRest) -> None:
        """I35: reapplying the export, renaming a policy without priority ties, and pruning history restart nothing."""
        rollouts, users = self._rollouts, self._users
        restarts = [len(node.restarts) for node in rollouts.nodes.values()]
        revisions = sum(map(len, rollouts.edits.values()))
        ranks = {p: (p.owner, spec.priority, spec.enforced) for p, spec in at_rest.export.items() if spec}
        for policy in ranks:
            users.edit(policy, {})
        rollouts.advance()
        require(revisions == sum(map(len, rollouts.edits.values())), "I35", "reapplying the export creates a revision")
        counts = Counter(ranks.values())
        if not (untied := [policy for policy, rank in ranks.items() if counts[rank] == 1]):
            return
        policy = self._pick(untied)
        if self._world.happens(0.8):
            self._add_hidden_defaults(policy, at_rest.export[policy])
            self._rename_during_partition(policy)
        else:
            for count in (EARLIER_REVISIONS + 1, 1):
                for _ in range(count):
                    users.control(policy, "retry")
                users.control(policy, "approve")
                rollouts.settle()
        require(
            restarts == [len(node.restarts) for node in rollouts.nodes.values()],
            "I35",
            f"a no-op change of {policy.name} restarts a node",
        )
        AtRest(rollouts).check_finished()

    def _add_hidden_defaults(self, policy: Policy, spec: policy_pb2.PolicySpec | None) -> None:
        """Declares other values in a weaker policy, so that any gap in a rename restarts the node."""
        assert spec is not None
        defaults = policy._replace(id="defaults")
        values = {f"{name}.{key}": 0 for name, values in spec_of(spec).items() for key in values}
        self._users.edit(defaults, values, tag=spec.tags[0], priority=-1, staged=False)
        self._users.control(defaults, "approve")

    def _rename_during_partition(self, policy: Policy) -> None:
        rollouts, users, renamed = self._rollouts, self._users, policy._replace(id=self._pick(("aaa", "zzz")))
        if self._world.happens(0.5):
            rollouts.partition(self._domains[0])
        users.rename(policy, renamed)
        for _ in range(3):
            rollouts.advance(2)
            users.prune()
        rollouts.heal()
        users.control(renamed, "approve")
        rollouts.settle()
        users.prune()
        users.control(policy, "approve")
        rollouts.settle()

    # Random choices.

    def _act(self) -> None:
        """Performs one random action."""
        pick, users, policy = self._pick, self._users, self._pick(self._policies)
        node = pick(list(self._rollouts.nodes.values()))
        changes = {key: pick((*self._values, None)) for key in self._world.rng.sample(KEYS, pick((1, 1, 2)))}
        application = {f"{APPLICATION}.version": pick((REMOVED, REMOVED, pick(self._values), None))}
        actions: tuple[tuple[int, Callable[[], object]], ...] = (
            (6, lambda: users.edit(policy, changes)),
            (3, lambda: users.edit(policy, pick((changes, {})), **self._pick_settings())),
            (2, lambda: self._edit_concurrently(policy, changes)),
            (2, lambda: users.set_budget(policy, self._world.between(1, 3))),
            (1, lambda: users.delete(policy)),
            (1, lambda: self._rename(policy)),
            (1, lambda: users.control(policy, "undo", skip_waves=self._world.happens(0.3))),
            (4, lambda: users.control(policy, pick(("pause", "resume", "abort", "retry")))),
            (3, lambda: node.set_online(not node.is_online)),
            (1, self._add_node),
            (2, lambda: users.retag(node, *pick(TAGS))),
            (1, lambda: self._retag_concurrently(node)),
            (2, lambda: users.move(node, pick(self._domains))),
            (2, lambda: users.override(node, changes)),
            (3, lambda: users.edit(policy, application)),
            (1, lambda: users.override(node, application)),
            (3, lambda: self._restrict(node)),
            (3, lambda: node.set_busy(not node.is_busy)),
            (2, lambda: users.take_out_of_service(node, pick(("quarantine", "maintenance")))),
            (1, lambda: users.return_to_service(node)),
            (2, lambda: users.restart(node)),
        )
        weights, calls = zip(*actions, strict=True)
        self._world.rng.choices(calls, weights)[0]()
        if self._world.happens(0.6):
            users.control(policy, "approve")

    def _restrict(self, node: Node) -> None:
        """Makes a node wait for a freeze or a window, which can also apply to its domain or to an ancestor."""
        users, domain = self._users, self._pick((node.domain, node.domain, self._pick_owner()))
        restrictions = (
            partial(users.freeze, domain),
            partial(users.set_window, domain),
            partial(users.set_node_window, node),
        )
        self._pick(restrictions)(self._pick(RESTRICTION_MINUTES))

    def _edit_concurrently(self, policy: Policy, changes: Changes) -> None:
        """Edits a policy at its domain's controller and at its master-of-record, which conflicts if they differ."""
        self._users.edit(policy, changes, at=policy.owner, **self._pick_settings())
        if self._world.happens(0.2):
            self._users.delete(policy)
        else:
            self._users.edit(policy, {self._pick(KEYS): self._pick(self._values)})

    def _retag_concurrently(self, node: Node) -> None:
        """Retags a node at the root and at its own controller, so that one of the retags can lose."""
        for domain in (ROOT, node.domain):
            self._users.retag(node, *self._pick(TAGS), at=domain)

    def _rename(self, policy: Policy) -> None:
        self._policies.append(policy._replace(id=f"renamed-{len(self._policies)}"))
        self._users.rename(policy, self._policies[-1])

    def _add_node(self) -> None:
        canary = [CANARY] if self._world.happens(0.3) else []
        node = self._users.add_node(self._pick(self._domains), *self._pick(TAGS), *canary)
        node.is_busy = self._world.happens(0.15)

    def _add_random_pair(self) -> None:
        self._add_pair(self._pick(self._domains))

    def _add_pair(self, domain: str, *tags: str) -> list[Node]:
        """Adds two nodes that form a redundancy group. Without `tags`, each gets random ones."""
        group = f"pair-{len(self._rollouts.nodes)}"
        return [self._users.add_node(domain, *(tags or self._pick((*TAGS, (CANARY,)))), group=group) for _ in range(2)]

    def _pick_owner(self) -> str:
        """Returns a domain with nodes, or one of its ancestors."""
        controller = self._fleet.controller_of_domain[self._pick(self._domains)]
        return f"d{self._pick([0, *self._fleet.network.path(controller.number, 0)])}"

    def _pick_strategy(self) -> rollout_pb2.RolloutStrategy:
        terms, percent = self._fleet.rollout_terms, rollout_pb2.RolloutWave(percent=self._pick((10, 40)))
        waves = [CANARY_WAVE] * terms.has_canary + [percent] * self._pick((0, 1, 1, 2))
        return strategy(*waves, budget=self._world.between(1, terms.budget), on_failure=self._pick(("pause", "abort")))

    def _pick_settings(self) -> dict[str, Any]:
        world = self._world
        settings = {
            "tag": self._pick((MANAGED, "x", "y")),
            "priority": world.between(0, 2),
            "enforced": world.happens(0.2),
            "staged": world.happens(0.7),
        }
        return dict(world.rng.sample(list(settings.items()), world.between(0, 3)))


def _fixes(spec: Spec) -> Changes:
    return {
        f"{name}.{key}": FIXED for name, values in spec.items() for key, value in values.items() if value in BAD_VALUES
    }
