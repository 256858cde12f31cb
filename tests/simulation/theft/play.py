"""One theft among random faults: the disk is copied, the controller is revoked, and a new host replaces it.

See `tests.simulation.theft.record` for I40 and I41.

I42: the replacement ends the theft. Whatever counters the thief has claimed, the controller can be replaced, and every
controller's next write to a key that the thief has attacked takes effect wherever that key is replicated. A node whose
placement the thief has attacked can still be moved.
"""

import gc
from collections.abc import Callable
from functools import partial

from controller.fleet.state_view import find_node_placement
from controller.replica.genesis import create_later_genesis
from federation.events import aspects
from federation.events.identifiers import Key
from federation.state.state import FederationState
from federation.sync.arrivals import find_positions_before
from federation.writes.placement import move_node
from federation.writes.proposal import Proposal
from federation.writes.root_replacement import get_genesis_key, is_genesis_pending, write_genesis_step
from federation.writes.stream_revocation import build_key_grant, build_revocation, decide_revocation
from souverix.internal.v1 import records_pb2
from souverix.v1 import policy_pb2
from tests.simulation import invariants
from tests.simulation.attention import PRINCIPAL, follow_attention_items
from tests.simulation.backups import Backup
from tests.simulation.declared_domains import choose_declared_domains
from tests.simulation.fields.builds import choose_builds
from tests.simulation.fleet import TICK_MS, Controller, Fleet, leader_of
from tests.simulation.history import Statistics
from tests.simulation.keys import ROOT, signer_of
from tests.simulation.mix import FAULTY_MS, Mix, draw_kinds
from tests.simulation.network import DOWN, UP
from tests.simulation.observed_state import has_joined
from tests.simulation.replica import Decide, Replica
from tests.simulation.run import quiesce
from tests.simulation.simulated_log import SimulatedLog
from tests.simulation.theft.attacks import POLICY, Thief
from tests.simulation.theft.record import MOVED_NODE, THIEF, find_stolen_writes
from tests.simulation.world import InvariantViolated, World, count_examination

#: The parent of each controller, and the number of the stolen one.
THEFTS = (
    ((0, 0, 0), 0),
    ((0, 0, 1), 0),
    ((0, 0, 0), 1),
    ((0, 0, 1), 2),
    ((0, 0, 1), 1),
    ((0, 0, 1, 0), 1),
    ((0, 0, 1, 1), 1),
    ((0, 0, 1, 2), 1),
    ((0, 0, 1, 2), 2),
)

#: The fault kinds that other scenarios cover. Here, only the thief forges events, and only its victim is revoked.
EXCLUDED_KINDS = {"revocation", "void-since", "forgery", "collision", "retirement", "move", "restore", "rollback"}

#: The period in which declared domains get their controllers, if the theft needs those controllers.
EARLY_JOINS_MS = 1_000

#: How often the operator tries a command, at intervals of `RETRY_MS`.
MAX_TRIES, RETRY_MS = 200, 100


def simulate_theft(seed: int, *, verbose: bool = False) -> Statistics:
    """Simulates the theft of one seed, and returns its statistics. Raises `InvariantViolated`."""
    world = World(seed, verbose=verbose)
    parents, victim = world.rng.choice(THEFTS)
    fleet = Fleet(world, parents)
    choose_builds(fleet)
    choose_declared_domains(fleet, fleet.controllers[1:])
    gc.disable()
    try:
        _Scenario(fleet, fleet.controllers[victim]).run()
    finally:
        gc.enable()
    fleet.history.figures.events = world.events
    return fleet.history.figures


class _Scenario:
    def __init__(self, fleet: Fleet, victim: Controller) -> None:
        self._fleet, self._world, self._victim = fleet, fleet.world, victim
        self._record = fleet.history.theft
        self._record.subtree = {
            controller.domain for controller in fleet.controllers if victim in self._list_path(controller)
        }
        self._mix = Mix(fleet, draw_kinds(fleet.world) - EXCLUDED_KINDS)
        self._voids_since_theft = victim is fleet.root or fleet.world.happens(0.5)
        siblings = [c for c in fleet.controllers if c.parent == victim.parent and c is not victim]
        self._node_home = siblings[0].domain if siblings else victim.parent_domain
        self._new_key = signer_of(f"the replacement of {victim.name}")
        needed = [*self._list_path(victim), *siblings[:1]]
        #: The controllers whose domains are declared first, and that join during the faults.
        self._late = [child for child in (fleet.declared.children if fleet.declared else ()) if child not in needed]

    def run(self) -> None:
        fleet, world, victim = self._fleet, self._world, self._victim
        fleet.start()
        if fleet.declared is not None:
            for child in (child for child in fleet.declared.children if child not in self._late):
                fleet.declared.plan(child, 300, EARLY_JOINS_MS, self._mix.kinds)
        self._wait_until("the join", self._has_joined)
        if victim is not fleet.root:
            self._command(self._create_node, lambda state: MOVED_NODE in state.domains_of_subject)
        self._plan_faults()
        self._wait(world.between(100, 900))
        backup = fleet.backups.take(victim)
        self._wait(world.between(0, 300))

        world.trace(f"{victim.name} is stolen; void since the theft: {self._voids_since_theft}")
        thief = Thief(victim)
        if world.happens(0.5):
            self._disconnect_victim()
        self._suffer(thief, 5)
        if victim is fleet.root:
            self._replace_root(backup)
        else:
            self._command(self._revoke, self._is_revoked)
            self._suffer(thief, 2)
            self._replace()
        self._suffer(thief, 2)
        self._wait_until("the end of the faults", lambda: fleet.healed)
        self._mix.faults.heal()
        settle = partial(quiesce, world, fleet)
        follow_attention_items(fleet, settle)
        fleet.history.count_pairs()

        for neighbor in thief.neighbors:
            thief.attack(neighbor)
        world.drain()
        follow_attention_items(fleet, settle)
        self._check_writes_take_effect()
        # A plain revocation keeps the retirements that had reached its author, and a retired controller stops syncing.
        # A void ends the thief's retirements, but not one that the error of a rejected join has asked for.
        rejected = fleet.declared.rejected if fleet.declared else set()
        for controller in fleet.controllers:
            if controller in fleet.members or (
                self._voids_since_theft and rejected.isdisjoint(self._list_path(controller))
            ):
                leader_of(controller).state.theft.check_at_rest()
        self._check_node_home()
        self._check_node_can_return()
        invariants.check(fleet)

    def _list_path(self, controller: Controller) -> list[Controller]:
        """Returns a controller and its ancestors."""
        numbers = [*self._fleet.network.path(controller.number, 0), 0]
        return [self._fleet.controllers[number] for number in numbers]

    def _has_joined(self) -> bool:
        return all(
            at.leader and has_joined(at.leader.state, controller.domain)
            for controller in self._fleet.controllers
            if set(self._late).isdisjoint(self._list_path(controller))
            for at in self._list_path(controller)
        )

    def _plan_faults(self) -> None:
        world, mix = self._world, self._mix
        mix.plan(0, FAULTY_MS - 100)
        if self._fleet.declared is not None:
            for child in self._late:
                self._fleet.declared.plan(child, 0, FAULTY_MS // 2, mix.kinds)
        for step in (mix.clients.ask, mix.clients.report, self._publish, self._edit_policy) * 4:
            world.after(world.between(0, FAULTY_MS - 300), step)
        world.after(FAULTY_MS, mix.faults.heal)

    def _publish(self) -> None:
        """The root writes a batch of two prunable events, which a stolen region may have to forward."""

        def write(proposal: Proposal) -> None:
            for node in ("nodes/a", "nodes/b"):
                body = aspects.NODE_SPEC.message(display_name=str(self._world.now_ms))
                proposal.write(root.domain, node, aspects.NODE_SPEC, body, principal=PRINCIPAL)

        if (root := self._fleet.root).leader is not None:
            root.leader.submit(write, lambda *_: None)

    def _edit_policy(self) -> None:
        """Some controller overwrites the attacked policy, and may inherit a forged causal context."""
        domain = self._world.rng.choice(sorted(self._record.subtree))
        writer = self._world.rng.choice(self._list_path(self._fleet.controller_of_domain[domain]))

        self._write_policy(writer, domain, str(self._world.now_ms))

    def _write_policy(self, writer: Controller, domain: str, version: str) -> None:
        key, leader = Key(domain, POLICY, aspects.POLICY), writer.leader
        if leader is None or domain not in leader.state.authority.records:
            return

        def write(proposal: Proposal) -> None:
            proposal.write(*key, policy_pb2.PolicySpec(version=version), principal=PRINCIPAL)

        leader.submit(write, lambda *_: None)

    def _disconnect_victim(self) -> None:
        """The thief has taken the host itself. Otherwise, it keeps running, and its streams fork."""
        for controller in self._fleet.controllers[1:]:
            if self._victim.number in (controller.number, controller.parent):
                self._fleet.network.block(controller.number, (UP, DOWN))
                self._fleet.network.cut(controller.number, silently=False)

    def _suffer(self, thief: Thief, most_attacks: int) -> None:
        for _ in range(self._world.between(most_attacks // 2, most_attacks)):
            thief.attack()
            self._wait(self._world.between(30, 300))
            self._check_node_home()

    def _wait(self, duration_ms: int) -> None:
        world, start_ms = self._world, self._world.now_ms
        world.run_until(start_ms + duration_ms)
        if self._fleet.healed and world.now_ms // TICK_MS > start_ms // TICK_MS:
            self._fleet.tick()

    def _wait_until(self, goal: str, is_reached: Callable[[], bool]) -> None:
        for _ in range(MAX_TRIES):
            if is_reached():
                return
            self._wait(RETRY_MS)
        raise InvariantViolated("I42", f"the operator waits in vain for {goal}")

    # The operator.

    def _command(self, command: Decide, is_done: Callable[[FederationState], bool]) -> Replica:
        """Repeats a command at the master-of-record of the victim's parent until it is applied. Returns the leader."""
        masters: list[Replica] = []

        def find_master() -> bool:
            leaders = filter(None, (controller.leader for controller in self._list_path(self._victim)[1:]))
            masters.extend(
                at
                for at in leaders
                if at.state.authority.is_master_of_record(at.controller.name, self._victim.parent_domain)
            )
            return bool(masters)

        def decide(proposal: Proposal) -> None:
            if not is_done(proposal.state):
                command(proposal)
                proposal.close()

        def attempt() -> bool:
            leader = masters[0].controller.leader
            if leader is not None and not is_done(leader.state):
                leader.submit(decide, lambda _, e: self._world.trace(f"{command.__name__} at {leader.name}: {e!r}"))
            return leader is not None and is_done(leader.state)

        self._wait_until("a master-of-record", find_master)
        self._wait_until(command.__name__, attempt)
        return leader_of(masters[0].controller)

    def _create_node(self, proposal: Proposal) -> None:
        domain = self._victim.domain
        write = partial(proposal.write, domain, MOVED_NODE, principal=PRINCIPAL)
        write(aspects.EXISTENCE, records_pb2.Existence(exists=True))
        write(aspects.PLACEMENT, records_pb2.Placement(domain=domain, epoch=1))
        move_node(proposal, MOVED_NODE, domain, self._node_home, principal=PRINCIPAL)

    def _is_revoked(self, state: FederationState) -> bool:
        key = Key(self._victim.domain, f"controllers/{self._victim.name}", aspects.STREAM_REVOKED)
        return bool(state.siblings(key))

    def _revoke(self, proposal: Proposal) -> None:
        self._write_revocation(proposal, voids_since_theft=self._voids_since_theft)

    def _write_revocation(self, proposal: Proposal, *, voids_since_theft: bool) -> None:
        state, name, domain = proposal.state, self._victim.name, self._victim.domain
        author, reason = self._fleet.by_name[state.controller], f"theft {len(self._record.kept)}"
        if voids_since_theft:
            arrivals_ms = [c.time_ms for c in author.log.commits if THIEF.encode() in c.SerializeToString()]
            search = find_positions_before(state, name, domain, min([proposal.wall_ms, *arrivals_ms]))
            replica = next(replica for replica in author.replicas if replica.state is state)
            revocation = build_revocation(state, name, domain, replica.search(search), reason)
            self._record.kept[reason] = set()
        else:
            is_deferred = proposal.recovery.forbids_ending_streams(name)
            revocation = decide_revocation(state, name, domain, reason, is_deferred=is_deferred)
            self._record.kept[reason] = find_stolen_writes(
                commit.SerializeToString()
                for at in self._list_path(author)
                for commit in (*at.log.commits, *at.log.complete)
            )
        proposal.write(domain, f"controllers/{name}", aspects.STREAM_REVOKED, revocation, principal=PRINCIPAL)

    def _admit_replacement(self, proposal: Proposal) -> None:
        name, domain, key = self._victim.name, self._victim.domain, self._new_key.public_key
        self._write_revocation(proposal, voids_since_theft=False)
        grant = build_key_grant(proposal.state, name, domain, key, proposal.wall_ms, is_replacement=True)
        proposal.write(domain, f"controllers/{name}", aspects.KEY_GRANT, grant, principal=PRINCIPAL)

    def _replace(self) -> None:
        victim, key_id = self._victim, self._new_key.key_id
        parent = self._command(self._admit_replacement, lambda state: state.keys.has_key(victim.name, key_id))
        [grant] = [grant for grant in parent.state.keys.grants() if grant.key_id == key_id]
        victim.signers.append(self._new_key)
        empty_log = SimulatedLog(victim.name).copy()
        disk = Backup(empty_log, grant.first_incarnation, b"", len(victim.signers) - 1)
        self._fleet.backups.replace_disk(victim, disk)

    def _replace_root(self, backup: Backup) -> None:
        """Restores the root with a key that the offline key grants, as `restore --replace-keys` does."""
        root, replica = self._victim, self._victim.replicas[0]
        issued = [w.body() for w in self._fleet.history.by_key[get_genesis_key(root.domain)]]
        genesis = create_later_genesis(ROOT, self._new_key.public_key, issued, root.wall_ms(), revokes_former_keys=True)
        root.signers.append(self._new_key)
        disk = backup._replace(incarnation=genesis.key.first_incarnation, signer=len(root.signers) - 1)
        self._fleet.backups.restore(root, disk, is_announced=True)
        replica.restart()
        replica.token = root.log.elect()
        while is_genesis_pending(replica.state, genesis):
            write_genesis_step(proposal := replica.proposal(), genesis)
            replica.commit_now(proposal)
        revocation = aspects.STREAM_REVOKED.require(replica.state, root.domain, f"controllers/{root.name}")
        self._record.kept[revocation.reason] = set()
        replica.crash()

    # Checks.

    def _check_node_home(self) -> None:
        """I41: the stolen controller's ancestors never believe that the moved node has returned."""
        for leader in filter(None, (controller.leader for controller in self._list_path(self._victim)[1:])):
            if leader.state.siblings(Key(self._node_home, MOVED_NODE, aspects.PLACEMENT)):
                home = find_node_placement(leader.state, MOVED_NODE)
                if home is None or home.domain != self._node_home:
                    raise InvariantViolated("I41", f"{leader.name} places {MOVED_NODE} at {home}")

    def _check_node_can_return(self) -> None:
        """I42: the moved node can visit each domain of the subtree, whatever epoch the thief has left there."""
        fleet, home = self._fleet, self._node_home
        domains = self._record.subtree & {member.domain for member in fleet.members}
        for domain in () if self._victim is fleet.root else sorted(domains, reverse=True):
            move = partial(move_node, subject=MOVED_NODE, old_domain=home, new_domain=domain, principal=PRINCIPAL)
            leader_of(fleet.root).submit(move, lambda _, e: self._world.trace(f"the move: {e!r}"))
            self._world.drain()
            placement = find_node_placement(leader_of(fleet.root).state, MOVED_NODE)
            if placement is None or placement.domain != domain:
                raise InvariantViolated("I42", f"a move to {domain} results in {placement}")
            home = domain
        quiesce(self._world, fleet)

    def _check_writes_take_effect(self) -> None:
        """I42. All writes are made during a partition, so that none of them supersedes another."""
        paths = {
            Key(member.domain, POLICY, aspects.POLICY): self._list_path(member)
            for member in self._fleet.members
            if member.domain in self._record.subtree
        }

        for controller in self._fleet.controllers[1:]:
            self._fleet.network.block(controller.number, (UP, DOWN))
        for key, path in paths.items():
            for writer in path:
                self._write_policy(writer, key.domain, writer.name)
            self._world.run_until(self._world.now_ms + 2 * RETRY_MS)
        self._mix.faults.heal()
        follow_attention_items(self._fleet, partial(quiesce, self._world, self._fleet))
        for key, path in paths.items():
            for controller in path:
                versions = sorted(w.body().version for w in leader_of(controller).state.siblings(key))
                count_examination("I42")
                if versions != sorted(writer.name for writer in path):
                    raise InvariantViolated("I42", f"{controller.name} has the values {versions} of {key}")
