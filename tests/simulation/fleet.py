"""A fleet of simulated controllers in a tree, with clocks, elections and sessions."""

from collections.abc import Sequence
from typing import TYPE_CHECKING, NamedTuple

from federation.events.aspects import GENESIS
from federation.events.clock import MAX_AHEAD_MS, ms_to_hlc
from federation.events.codec import stream_from_message
from federation.events.identifiers import Origin, StreamId
from federation.events.incarnations import FIRST_INCARNATION, choose_restored_incarnation
from federation.rules.root_key_rotation import genesis_message
from federation.state.applied import AppliedCommit
from federation.state.state import FederationState
from federation.sync.backoff import Backoff
from federation.sync.child_limits import ChildBudget
from federation.sync.settings import PeerRole
from federation.sync.verification import PeerVerification
from federation.writes.domains import full_autonomy
from federation.writes.proposal import BuiltCommit, Proposal
from federation.writes.signing_blocked import check_signing_key
from souverix.internal.v1 import event_pb2, records_pb2
from souverix.v1 import authority_pb2, child_limit_pb2, domain_pb2
from souverix.v1.build_pb2 import Build
from tests.simulation import duties
from tests.simulation.backups import Backups
from tests.simulation.bundles import Courier, MemoryLedger
from tests.simulation.endpoint import Endpoint
from tests.simulation.history import History
from tests.simulation.keys import ROOT, KeyedHashSigner, signer_of
from tests.simulation.moving import SiteMove
from tests.simulation.network import SLOW_MS, Connection, Link, Network
from tests.simulation.recovery import Leader
from tests.simulation.replica import Replica
from tests.simulation.simulated_log import SimulatedLog
from tests.simulation.world import World

if TYPE_CHECKING:
    from tests.simulation.declared_domains import DeclaredDomains
    from tests.simulation.rollouts.harness import Rollouts

#: Maximum depth below the root.
MAX_DEPTH = 3

#: Fleet sizes. Small fleets find most bugs, and run faster.
SIZES = (3, 3, 3, 4, 4, 4, 5, 5, 5, 5, 5, 6, 6, 7, 9, 15)

#: Maximum number of domains in which clients write. It is small, so that writers conflict.
MAX_CONTESTED = 2

#: The conflict strategies of domains.
STRATEGIES = (domain_pb2.CONFLICT_STRATEGY_LAST_WRITE_WINS, domain_pb2.CONFLICT_STRATEGY_MASTER_WINS)

#: Share of slow links.
SLOW = 0.25

#: Delay before a new connection. It is short, because faults last seconds here, not minutes.
REDIAL = Backoff(initial_ms=40, maximum_ms=500)

#: The interval between session ticks.
TICK_MS = 500

#: The share of fleets with rollouts, and their maximum size. Such a fleet takes many times as long as another.
WITH_ROLLOUTS, MAX_ROLLOUT_CONTROLLERS = 0.12, 7


class RolloutTerms(NamedTuple):
    """Whether a fleet has rollouts, their largest budget, and whether their first wave is selected by a tag."""

    is_on: bool
    budget: int
    has_canary: bool


class Controller:
    """One controller: its log, its replicas, its wall clock."""

    def __init__(self, fleet: Fleet, number: int, parent: int | None, name: str = "") -> None:
        self.fleet = fleet
        self.number = number
        self.parent = parent
        self.name = name or f"c{number}"
        self.domain = f"d{number}"
        self.parent_domain = f"d{parent}" if parent is not None else ""
        #: The signing keys, oldest first. The log determines which one is valid.
        self.signers = [signer_of(self.name)]
        #: The index of the oldest key that it still has. A new key replaces the earlier ones once it is in use.
        self.oldest_signer = 0
        #: The release that it runs. None: it publishes no build, so no write that it receives is stamped.
        self.build: Build | None = None
        self.ledger = MemoryLedger()
        #: Carries bundles to and from its parent. None if the link is a network connection.
        self.courier: Courier | None = None
        #: Its leader's verdicts about the parent, once they call for a repair (see `tests.simulation.verification`).
        self.verdicts: tuple[FederationState, PeerVerification] | None = None
        self.log = SimulatedLog(self.name)
        #: The lowest incarnation under which it may write, as stored beside the log.
        self.incarnation = FIRST_INCARNATION
        world = fleet.world
        probability = world.happens
        self.first_master = self.name
        above = parent
        while above is not None and probability(0.45):
            self.first_master = f"c{above}"
            above = fleet.controllers[above].parent
        self.autonomy = authority_pb2.Autonomy(
            can_operate_isolated=probability(0.8),
            can_modify_policies=probability(0.8),
            can_deploy_versions=probability(0.8),
        )
        #: The conflict strategy with which its domain is declared.
        self.first_strategy = world.rng.choice(STRATEGIES)
        self.keep_open = probability(0.8)
        self.batch_events = 0 if probability(0.7) else world.between(1, 4)
        self.read_commits = 64 if probability(0.7) else world.between(1, 4)
        self.credit_bytes = 0 if probability(0.6) else world.between(1, 2000)
        self.dial_attempts = 0
        self.gaps = 0
        #: True once the parent has rejected this controller as retired. It keeps dialing until the faults end.
        self.is_dismissed = False
        #: True if its host runs its successor now, or was rebuilt after a failed move.
        self.has_left = False
        #: The controller that its host ran before a move, if any.
        self.predecessor = ""
        #: Whether the parent declares this controller at startup. A successor is declared by its move instead.
        self.joins_at_start = not name
        self.skew_ms = world.between(-300, 300)
        self.frozen_at_ms: int | None = None
        self._dialling = False
        self._budgets: dict[str, ChildBudget] = {}
        self.replicas = [Replica(self, n) for n in range(2 if probability(0.4) else 1)]

    def get_verdicts(self, state: FederationState) -> PeerVerification | None:
        """Returns the verdicts about the parent, which end with the state that they describe."""
        return self.verdicts[1] if self.verdicts is not None and self.verdicts[0] is state else None

    def get_budget(self, child: str) -> ChildBudget:
        """Returns a child's remaining budget. Usage is shared among the controller's processes."""
        if child not in self._budgets:
            self._budgets[child] = ChildBudget(self.fleet.child_limit, {}, 0)
        return self._budgets[child]

    def wall_ms(self) -> int:
        """Returns the time of the controller's clock."""
        if self.frozen_at_ms is not None:
            return self.frozen_at_ms
        return self.fleet.world.wall_ms + self.skew_ms

    def advertised_ms(self) -> int:
        """Returns the time sent to children: the earlier of this controller's time and its connected parent's."""
        parent_ms = self.leader.parent_ms() if self.leader is not None else None
        return self.wall_ms() if parent_ms is None else min(self.wall_ms(), parent_ms)

    def signer_for(self, state: FederationState) -> KeyedHashSigner:
        """Returns the newest key that is valid according to the log."""
        known = [
            signer for signer in self.signers[self.oldest_signer + 1 :] if state.keys.has_key(self.name, signer.key_id)
        ]
        for signer in reversed(known):
            if not check_signing_key(state, self.origin(state), self.domain, signer.key_id):
                return signer
        return self.signers[self.oldest_signer]

    def find_granted_key(self, state: FederationState) -> str:
        """Returns the ID of its newest key that is granted and not revoked in a state, or an empty string."""
        for key_id in (signer.key_id for signer in reversed(self.signers)):
            if state.keys.has_key(self.name, key_id) and not state.keys.is_revoked(
                self.name, self.domain, key_id, state.authority
            ):
                return key_id
        return ""

    def origin(self, state: FederationState) -> Origin:
        """Returns the controller's write origin, skipping revoked and lost incarnations."""
        return Origin(self.name, state.get_own_incarnation(self.incarnation))

    def choose_incarnation(self, previous: str) -> str:
        """Returns a new incarnation above `previous`. The number of simulated events replaces the random bits."""
        return choose_restored_incarnation(previous, self.wall_ms(), b"%d" % self.fleet.world.events)

    def next_signer(self) -> KeyedHashSigner:
        """Returns a prepared next key."""
        signer = signer_of(f"{self.name} {len(self.signers)}")
        self.signers.append(signer)
        return signer

    @property
    def leader(self) -> Replica | None:
        """The most recently elected replica, if it is running."""
        for replica in self.replicas:
            if replica.is_leader and replica.token == self.log.token and replica.alive:
                return replica
        return None

    def parse(self, data: bytes) -> event_pb2.Commit:
        """Parses a commit from the log."""
        return event_pb2.Commit.FromString(data)

    def elect(self) -> None:
        """Elects a running replica if there is no leader. Called when the lease expires or a replica starts."""
        leader = self.leader
        if leader is not None and not leader.paused:
            return
        running = [r for r in self.replicas if r.alive and not r.paused]
        if running:
            self.fleet.world.rng.choice(running).become_leader()
            self.dial_soon()

    def note_receipts(self, built: BuiltCommit) -> None:
        """At the root: records the latest timestamp that a correct clock could have had when a batch arrived (I7)."""
        if self.parent is not None:
            return
        for batch, commit in self.log.batches_added_by(built.commit):
            bound = max(commit.clock, ms_to_hlc(commit.time_ms + MAX_AHEAD_MS))
            stream = stream_from_message(batch.stream)
            if stream.origin.controller != self.name:
                self.fleet.history.note_received_at_root(stream, batch, bound)

    # Sessions with the parent.

    @property
    def uplink(self) -> Endpoint | None:
        """Returns the current leader's session with the parent."""
        leader = self.leader
        if leader is not None:
            for endpoint in leader.endpoints:
                if endpoint.role is PeerRole.PARENT:
                    return endpoint
        return None

    @property
    def is_linked(self) -> bool:
        """Returns whether events are exchanged with the parent, as both leaders see it."""
        uplink = self.uplink
        if uplink is None or not uplink.is_syncing or self.parent is None:
            return False
        above = self.fleet.controllers[self.parent].leader
        return above is not None and any(e.child == self.number and e.is_syncing for e in above.endpoints)

    @property
    def is_in_sync(self) -> bool:
        """Whether the link to the parent has nothing left to carry."""
        if self.courier is not None:
            return self.courier.is_idle
        return self.is_linked and all(end.session.is_in_sync for end in self.level_ends())

    def level_ends(self) -> list[Endpoint]:
        """Returns the open endpoints of the link to the parent."""
        above = self.fleet.controllers[self.parent].leader if self.parent is not None else None
        ends = [e for e in above.endpoints if e.child == self.number] if above is not None else []
        return [*ends, *([self.uplink] if self.uplink is not None else [])]

    def dial_soon(self) -> None:
        """Connects to the parent after a delay, unless it is doing so already."""
        if self.parent is None or self.courier or self._dialling or (self.is_dismissed and self.fleet.healed):
            return
        self._dialling = True
        world = self.fleet.world
        delay_ms = REDIAL.delay_ms(self.dial_attempts, world.rng.random())
        if not self.keep_open and not self.fleet.healed:
            delay_ms += world.between(0, 600)
        self.dial_attempts += 1
        world.after(delay_ms, self._dial)

    @property
    def is_abandoned(self) -> bool:
        """Whether this is a successor that was stopped, because the root has no record of its domain."""
        return bool(self.predecessor) and self.has_left

    def leave(self) -> None:
        """Disconnects this controller, because its host runs another one from now on."""
        self.has_left = self.is_dismissed = True
        self.fleet.network.cut(self.number, silently=False)

    def retry_if_readmitted(self) -> None:
        """Redials if the retirement was lost or voided. A retired controller's other attempts are not simulated."""
        parent = self.fleet.controller_of_domain[self.parent_domain].leader
        if parent is not None and self.domain in parent.state.authority.records:
            self.is_dismissed = False
            self.dial_soon()

    def _dial(self) -> None:
        self._dialling = False
        leader = self.leader
        if leader is None or self.uplink is not None or self.parent is None or self.has_left:
            return
        if self.fleet.declared is not None and not self.fleet.declared.may_connect(self):
            return  # It has no credentials before its join.
        parent = self.fleet.controllers[self.parent]
        above = parent.leader
        link = self.fleet.network.links[self.number]
        if leader.paused:
            leader.when_awake(self.dial_soon)
            return
        if above is None or not link.is_clear or not self.fleet.may_connect(self):
            self.dial_soon()
            return
        if self.predecessor and not any(end.state.authority.get_record(self.domain) for end in (leader, above)):
            self.dial_soon()  # The parent cannot authenticate the successor, which has no grant to present.
            return
        connection = Connection(self.fleet.world, link)
        keep_open = self.keep_open or self.fleet.healed
        ends = [
            Endpoint(
                replica, connection, role, {peer.name: peer.domain}, keep_open=keep_open, batch_events=self.batch_events
            )
            for replica, role, peer in ((leader, PeerRole.PARENT, parent), (above, PeerRole.CHILD, self))
        ]
        for end in reversed(ends):
            end.start()

    def session_ended(self, endpoint: Endpoint) -> None:
        """Handles the end of a replica's session."""
        if endpoint.role is PeerRole.PARENT and endpoint.replica is self.leader:
            self.dial_soon()


class Fleet:
    """A tree of controllers, rooted at index 0. `parents` has each controller's parent, and is random by default."""

    def __init__(self, world: World, parents: Sequence[int] = ()) -> None:
        self.world = world
        self.history = History()
        self.healed = False
        self.parents = parents = list(parents or _random_tree(world))
        self.controllers: list[Controller] = []
        for number, parent in enumerate(parents):
            self.controllers.append(Controller(self, number, parent if number else None))
        self.contested = [world.rng.choice(self.controllers[1:]) for _ in range(world.between(1, MAX_CONTESTED))]
        self.by_name = {c.name: c for c in self.controllers}
        self.controller_of_domain = {c.domain: c for c in self.controllers}
        links = {
            n: Link(n, world.between(*(SLOW_MS if world.happens(SLOW) else (1, 30))), world.between(0, 20))
            for n in range(1, len(parents))
        }
        self.network = Network(world, links, parents)
        self.backups = Backups(self)
        self.leaders: dict[Replica, Leader] = {}
        has_rollouts = world.happens(WITH_ROLLOUTS) and len(parents) <= MAX_ROLLOUT_CONTROLLERS
        self.rollout_terms = RolloutTerms(has_rollouts, world.between(1, 4), world.happens(0.4))
        #: The rollouts and their nodes; None if there are none.
        self.rollouts: Rollouts | None = None
        #: The move of a site; None if there is none.
        self.moving: SiteMove | None = None
        #: The domains that are declared before their controllers join; None if there are none.
        self.declared: DeclaredDomains | None = None
        #: How many events a child may send. 0: no limit.
        self.child_events = 0
        #: The highest limit that an operator sets.
        self.max_child_events = 60

    def child_limit(self) -> child_limit_pb2.ChildLimit:
        """Returns the limit of every child. An operator lifts it when the fleet is healed."""
        return child_limit_pb2.ChildLimit(events_per_day=0 if self.healed else self.child_events)

    def change_child_limit(self) -> None:
        """An operator changes the limit of every child."""
        self.child_events = self.world.between(1, self.max_child_events)
        self.world.trace(f"each child may send {self.child_events} events")

    @property
    def root(self) -> Controller:
        """Returns the controller of the root domain."""
        return self.controllers[0]

    @property
    def children(self) -> list[Controller]:
        """Returns the child controllers, except those that their parent has rejected as retired."""
        return [controller for controller in self.controllers[1:] if not controller.is_dismissed]

    @property
    def members(self) -> list[Controller]:
        """The controllers that are not retired."""
        return [controller for controller in self.controllers if not self.is_retired(controller.domain)]

    def is_retired(self, domain: str) -> bool:
        """Returns whether the root knows that a controller's domain, or one of its ancestors, is retired.

        An abandoned successor counts as retired too.
        """
        at = self.controller_of_domain.get(domain)
        if at is not None and at.is_abandoned:
            return True
        root = self.root.leader or max(self.root.replicas, key=lambda replica: replica.token)
        is_named = domain in root.state.authority.retired
        return is_named or (at is not None and self.is_retired(at.parent_domain))

    def is_misdelivered(self, stream: StreamId, holder: Controller) -> bool:
        """Returns whether a thief has pushed a stream to a controller on another branch, which must not apply it."""
        if stream not in self.history.theft.streams:
            return False
        owner = self.controller_of_domain[stream.domain]
        first, second = (set(self.network.path(controller.number, 0)) for controller in (owner, holder))
        return not (first <= second or second <= first)

    def count_commits(self) -> int:
        """Returns the total length of all logs."""
        return sum(len(controller.log.commits) for controller in self.controllers)

    def open_air_gap(self, child: Controller) -> None:
        """Makes bundles the only link between a controller and its parent. Call it before `start`."""
        self.world.trace(f"{child.name} is air-gapped")
        child.courier = Courier(child, self.controllers[self.parents[child.number]])

    def close_air_gaps(self) -> bool:
        """Connects all air-gapped controllers to the network. Returns False if there are none."""
        children = [controller for controller in self.controllers if controller.courier]
        for child in children:
            child.courier = None
            child.dial_soon()
        return bool(children)

    def switch(self, source: Controller, state: FederationState, name: str, parent: Controller) -> Controller:
        """Replaces a moved controller with its successor, which has the same key and an empty log."""
        successor = Controller(self, len(self.controllers), parent.number, name)
        successor.signers, successor.predecessor = [source.signer_for(state)], source.name
        successor.build = source.build
        self.controllers.append(successor)
        self.parents.append(parent.number)
        self.contested.append(successor)
        self.by_name[name] = self.controller_of_domain[successor.domain] = successor
        self.network.links[successor.number] = Link(successor.number, self.world.between(1, 30), 10)
        source.leave()
        self.world.after(self.world.between(1, 300), successor.elect)
        return successor

    def start(self) -> None:
        """Elects the first leaders, creates the federation at the root, and connects the others."""
        for controller in self.controllers:
            self.world.after(self.world.between(0, 100), controller.elect)
        self.world.after(101, self._bootstrap)
        self.enable_faults()

    def enable_faults(self) -> None:
        """Enables fault injection."""
        self.healed = False
        self.world.after(TICK_MS, self._tick)

    def is_linked(self, child: int) -> bool:
        """Returns whether events are exchanged over the link of a child."""
        return self.controllers[child].is_linked

    def may_connect(self, child: Controller) -> bool:
        """Returns whether a child can reach its parent's leader."""
        if self.declared is not None and not self.declared.may_connect(child):
            return False
        return self.rollouts is None or child.domain not in self.rollouts.partitioned

    def reconcile(self, replica: Replica, applied: AppliedCommit | None) -> None:
        """Does a leader's background work. `applied` is its last commit, or None after an election."""
        if applied is None:
            self.leaders[replica] = Leader(replica)
        else:
            self.leaders[replica].copies.on_commit(applied)
        self.leaders[replica].reconcile()
        if self.rollouts is not None:
            self.rollouts.note(replica, applied)
        if self.moving is not None:
            self.moving.perform(replica)
        if self.declared is not None:
            self.declared.observe(replica)

    def _bootstrap(self) -> None:
        root = self.root
        leader = root.leader
        if leader is None or not leader.alive:
            self.world.after(50, self._bootstrap)
            return
        genesis = records_pb2.Genesis(
            domain=root.domain,
            authority=authority_pb2.AuthorityRecord(
                domain=root.domain,
                level=authority_pb2.AUTHORITY_LEVEL_GLOBAL,
                master_of_record=root.name,
                term=1,
                since=[1],
                controller=root.name,
                # The root then edits concurrently with downstream masters-of-record.
                autonomy=None if root.build is None else full_autonomy(),
            ),
            key=records_pb2.KeyGrant(
                controller=root.name,
                domain=root.domain,
                key_id=root.signers[0].key_id,
                public_key=root.signers[0].public_key,
            ),
        )
        genesis.signature = ROOT.sign(genesis_message(genesis))

        def write(proposal: Proposal) -> None:
            if root.domain not in proposal.state.authority.records:
                proposal.write(root.domain, f"domains/{root.domain}", GENESIS, genesis, principal="operator")

        def done(value: None, error: Exception | None) -> None:
            if error is not None:
                self.world.after(50, self._bootstrap)

        leader.submit(write, done)

    def _tick(self) -> None:
        self.tick()
        if not self.healed:
            self.world.after(TICK_MS, self._tick)

    def tick(self) -> None:
        """Ticks all sessions, and transfers bundles."""
        for controller in self.controllers:
            if controller.courier is not None:
                controller.courier.travel(TICK_MS // 2)
            elif controller.is_dismissed and not controller.has_left:
                controller.retry_if_readmitted()
            for replica in controller.replicas:
                for endpoint in list(replica.endpoints):
                    replica.when_awake(endpoint.tick)
                replica.when_awake(duties.check_clocks, replica)
        if self.rollouts is not None:
            self.rollouts.tick()
        if self.declared is not None:
            self.declared.tick()


def leader_of(controller: Controller) -> Replica:
    """Returns the leader of a controller that must have one."""
    assert controller.leader is not None
    return controller.leader


def _random_tree(world: World) -> list[int]:
    """Returns the parent of each controller."""
    parents = [0]
    depths = [0]
    for _ in range(1, world.rng.choice(SIZES)):
        parent = world.between(0, len(parents) - 1)
        while depths[parent] >= MAX_DEPTH:
            parent = parents[parent]
        parents.append(parent)
        depths.append(depths[parent] + 1)
    return parents
