"""Simulated clients, which send writes to arbitrary controllers.

As in the controller's write path, a write is executed either by the master-of-record or locally under autonomy.
"""

from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from random import Random
from typing import Any

from controller.fleet.audit.entries import write_audit
from controller.fleet.state_view import exists
from controller.replica.node_rules import check_autonomy
from controller.replica.writes import WriteContext
from federation.errors import AuthorityError, FederationError, NotFound
from federation.events.aspects import ACTUAL_STATE, AUTHORITY, DOMAIN_SPEC, EXISTENCE
from federation.events.codec import ASPECTS
from federation.events.identifiers import Aspect, Key
from federation.rules.authority import AutonomyPermission, WriteRoute
from federation.state.deletions import VALUE_ASPECTS
from federation.writes.proposal import Proposal
from federation.writes.transfers import plan_transfer
from souverix.internal.v1 import records_pb2
from souverix.v1 import audit_pb2, domain_pb2, node_pb2, policy_pb2
from tests.simulation.fields.edits import RESOURCES, apply_edit
from tests.simulation.fleet import STRATEGIES, Controller, Fleet
from tests.simulation.forwarding import forward_request
from tests.simulation.history import Place, Tenure, WriteId, get_execution, identify
from tests.simulation.replica import Decision, Replica
from tests.simulation.world import InvariantViolated

#: The delay before a client retries an unanswered request with the same request ID.
RETRY_MS = 700

#: Number of attempts, after which the outcome stays unknown.
MAX_TRIES = 3

#: Probability that an answer is lost on its way to the client.
REPLY_LOST = 0.1

#: Maximum number of hops. A tree of depth 3 needs no more.
MAX_FORWARDS = 3

PRINCIPAL = "user:client"

#: In a fleet that stamps: the share of requests that edit single fields, and the number of resources that they edit.
FIELD_EDITS, EDITED_RESOURCES = 0.55, 2

#: The share of those edits that are made under autonomy even if there is no partition.
CUT_OFF = 0.6

#: What clients replace as a whole: aspect, subject, and the required autonomy.
TARGETS: tuple[tuple[str, str, AutonomyPermission], ...] = (
    ("policy", "policies/p0", AutonomyPermission.POLICIES),
    ("desired_state", "nodes/n0", AutonomyPermission.VERSIONS),
    ("node_spec", "nodes/n0", AutonomyPermission.OPERATE),
    ("existence", "nodes/n0", AutonomyPermission.OPERATE),
)


@dataclass(slots=True)
class Request:
    """One client's request."""

    request_id: str
    domain: str
    subject: str
    aspect: Aspect
    permission: AutonomyPermission
    #: Returns the value to write, given the current one.
    edit: Callable[[Any], Any]
    #: Whether its controller takes the master-of-record for unreachable, as it does until a new session is set up.
    is_cut_off: bool = False
    tries: int = 0
    answered: bool = False


Reply = Callable[[Place | None], None]


class Clients:
    """Sends requests and records the responses."""

    def __init__(self, fleet: Fleet) -> None:
        self._fleet = fleet
        self._world = fleet.world
        self._count = 0
        self._domains = [controller.domain for controller in fleet.contested]
        self._resources = Random(f"resources {fleet.world.seed}").sample(RESOURCES, EDITED_RESOURCES)

    def ask(self) -> None:
        """Sends a client's write to a random controller."""
        world = self._world
        domain = world.rng.choice(self._domains)
        if self._fleet.root.build is not None and world.happens(FIELD_EDITS):
            self._edit_fields(domain)
            return
        aspect, subject, permission = world.rng.choice(TARGETS)
        self._count += 1
        body = self._body(ASPECTS[aspect])
        request = Request(f"r{self._count}", domain, subject, ASPECTS[aspect], permission, lambda _: body)
        self._send(request, self._pick_controller(domain))

    def _edit_fields(self, domain: str) -> None:
        """Edits one resource at the domain's controller and at an ancestor, which is concurrent during a partition."""
        rng, own = self._world.rng, self._fleet.controller_of_domain[domain]
        # The simulated releases have no artifacts, so an enforced supply policy would rightly hold every rollout.
        resources = [e for e in self._resources if self._fleet.rollouts is None or e.aspect != "supply_policy"]
        aspect, subject, permission, edits = rng.choice(resources)
        for controller in (own, rng.choice(self._ancestors(own))):
            self._count += 1
            self._fleet.history.figures.field_edits += 1
            # A request that is executed twice makes the same choices.
            edit = partial(apply_edit, rng.choice(edits), rng.random())
            request = Request(f"r{self._count}", domain, subject.format(domain), aspect, permission, edit)
            request.is_cut_off = self._world.happens(CUT_OFF)
            self._send(request, controller)

    def change_strategy(self) -> None:
        """Sets a domain's conflict strategy at a random controller."""
        rng = self._world.rng
        controller = rng.choice(self._fleet.contested)
        domain = controller.domain
        spec = domain_pb2.DomainSpec(parent=controller.parent_domain, conflict_strategy=rng.choice(STRATEGIES))
        self._count += 1
        subject = f"domains/{domain}"
        request = Request(f"r{self._count}", domain, subject, DOMAIN_SPEC, AutonomyPermission.OPERATE, lambda _: spec)
        self._send(request, self._pick_controller(domain))

    def report(self, controller: Controller | None = None, node: str = "nodes/n0") -> None:
        """Writes a node report at a controller, by default a random one. Reports need no authority."""
        controller = controller or self._world.rng.choice(self._fleet.controllers)
        replica = self._replica(controller)
        self._count += 1
        body = node_pb2.ActualState(reported_version=f"v{self._count}")

        def write(proposal: Proposal) -> None:
            proposal.write(controller.domain, node, ACTUAL_STATE, body, principal="node:n0")

        if replica is not None:
            replica.submit(write, lambda value, error: None)

    def transfer(self) -> None:
        """Starts a planned or forced authority transfer at the parent domain's master-of-record."""
        world = self._world
        child = world.rng.choice(self._fleet.controllers[1:])
        if world.happens(0.7):
            contested = world.rng.choice(self._fleet.contested)
            child = world.rng.choice([contested, *self._ancestors(contested)[:-1]])
        candidates = [child, *self._ancestors(child)]
        target = world.rng.choice(candidates).name
        force = world.happens(0.5)
        actor = world.rng.choice(self._ancestors(child))
        replica = self._replica(actor)
        self._count += 1
        request_id = f"t{self._count}"

        def write(proposal: Proposal) -> bool:
            table = proposal.state.authority
            decision = table.decide_write(actor.name, actor.domain, child.parent_domain, link_up=False)
            if decision.route is not WriteRoute.LOCAL:
                return False
            proposal.write(
                child.domain,
                f"domains/{child.domain}",
                AUTHORITY,
                plan_transfer(
                    proposal.state, actor.name, child.domain, target, force=force, reason="an operator asked"
                ),
                principal="user:operator",
                request_id=request_id,
            )
            self._audit(proposal, child.domain, request_id)
            return True

        def done(moved: bool | None, error: Exception | None) -> None:
            if moved:
                self._fleet.history.figures.transfers += 1
                self._fleet.history.faults.add("transfer")
                world.trace(f"{actor.name} moves {child.domain} to {target}, forced={force}")

        if replica is not None:
            replica.submit(write, done)

    # The request path.

    def _send(self, request: Request, controller: Controller) -> None:
        if request.answered or request.tries >= MAX_TRIES or self._fleet.healed:
            return
        request.tries += 1
        world = self._world

        def reply(place: Place | None) -> None:
            if not world.happens(REPLY_LOST):
                world.after(world.between(0, 5), self._on_response, request, place)

        again = controller if world.happens(0.7) else self._pick_controller(request.domain)
        world.after(RETRY_MS, self._send, request, again)
        replica = self._replica(controller)
        if replica is not None:
            replica.when_awake(self._execute, replica, request, (), reply)

    def _on_response(self, request: Request, place: Place | None) -> None:
        if not request.answered:
            request.answered = True
            if place is not None:
                history = self._fleet.history
                history.figures.acknowledged += 1
                history.acknowledged.append((request.request_id, place[0].origin.controller))

    def _execute(
        self, replica: Replica, request: Request, way: tuple[str, ...], reply: Reply, beyond_reach: tuple[str, ...] = ()
    ) -> None:
        """Executes a request that the processes in `way` forwarded.

        `beyond_reach` has the unreachable masters-of-record.
        """

        def answer(decision: Decision | None, error: Exception | None) -> None:
            if decision is None:
                if isinstance(error, FederationError):
                    reply(None)
            elif decision.forward_to:
                self._forward(replica, request, decision.forward_to, way, reply, beyond_reach)
            else:
                reply(decision.place)

        replica.submit(lambda proposal: self._decide(replica, request, proposal, way, beyond_reach), answer)

    def _forward(
        self,
        replica: Replica,
        request: Request,
        to: str,
        way: tuple[str, ...],
        reply: Reply,
        beyond_reach: tuple[str, ...],
    ) -> None:
        fleet = self._fleet
        source, target = replica.controller, fleet.by_name[to]
        if len(way) >= MAX_FORWARDS:
            return
        way = (*way, replica.process)
        asked, doubtful = (PRINCIPAL, request.request_id), fleet.history.doubtful
        replica.passed_on.record_attempt(asked, to)
        doubtful[replica.process, request.request_id] += 1

        def back(place: Place | None) -> None:
            fleet.network.call(target.number, source.number, fleet.is_linked, lambda: reply(place))

        def there() -> None:
            leader = target.leader
            if leader is not None:
                leader.when_awake(self._execute, leader, request, way, back)

        def decide_anew() -> None:
            replica.passed_on.cancel_attempt(asked)
            doubtful[replica.process, request.request_id] -= 1
            self._execute(replica, request, way[:-1], reply, (*beyond_reach, to))

        def no_way() -> None:
            if replica.process == way[-1]:
                replica.when_awake(decide_anew)

        forward_request(fleet, source, target, there, no_way)

    def _decide(
        self,
        replica: Replica,
        request: Request,
        proposal: Proposal,
        way: tuple[str, ...],
        beyond_reach: tuple[str, ...],
    ) -> Decision:
        if proposal.earlier_request(PRINCIPAL, request.request_id) is not None:
            remembered = proposal.state.requests.get((PRINCIPAL, request.request_id))
            if remembered is None:
                return Decision()
            return Decision(place=(remembered.stream, remembered.sequence))
        controller = replica.controller
        table = proposal.state.authority
        record = table.records.get(request.domain)
        decision = table.decide_write(
            controller.name,
            controller.domain,
            request.domain,
            link_up=record is not None
            and not request.is_cut_off
            and record.master_of_record not in beyond_reach
            and self._is_up(controller, record.master_of_record),
        )
        if decision.route is WriteRoute.FORWARD:
            return Decision(forward_to=decision.master_of_record)
        unconfirmed = decision.route is WriteRoute.LOCAL_UNCONFIRMED
        context = WriteContext(proposal, PRINCIPAL, unconfirmed, request.request_id, b"")
        check_autonomy(context, [request.permission], request.domain)
        if unconfirmed and replica.passed_on.forwarded_to((PRINCIPAL, request.request_id)) is not None:
            if not self._fleet.history.doubtful[replica.process, request.request_id]:
                raise InvariantViolated(
                    "I9", f"{replica.name} refuses {request.request_id}, which surely nobody executed"
                )
            raise AuthorityError("it may have been executed where it was passed on to")
        if request.request_id in replica.state.executed:
            raise InvariantViolated("I9", f"{replica.name} executes {request.request_id} again")
        values = self._values(proposal, request)
        if request.aspect == "role_binding" and not exists(proposal, request.domain, request.subject):
            created = records_pb2.Existence(exists=True)
            proposal.write(request.domain, request.subject, EXISTENCE, created, principal=PRINCIPAL)
        mark = proposal.mark()
        write = proposal.write(
            request.domain,
            request.subject,
            request.aspect,
            request.edit(request.aspect.read(proposal, request.domain, request.subject) or request.aspect.message()),
            principal=PRINCIPAL,
            request_id=request.request_id,
            unconfirmed=unconfirmed,
        )
        stream = proposal.drafts_since(mark)[-1][0]
        self._audit(proposal, request.domain, request.request_id)
        position = (stream, write.sequence)
        history = self._fleet.history
        history.deleted[get_execution(write)] = values
        assert record is not None
        history.tenures[get_execution(write)] = Tenure(
            tuple(record.since), not unconfirmed, _knows_last_write_wins(replica, request.domain)
        )
        history.figures.strategy_changes += request.aspect == "domain_spec"
        history.ways[get_execution(write)] = (*way, replica.process)
        history.figures.unconfirmed += unconfirmed
        return Decision(place=position)

    def _values(self, proposal: Proposal, request: Request) -> list[WriteId]:
        """Returns the subject's values that the controller has seen.

        Raises `NotFound` on updating a deleted subject.
        """
        existence = proposal.winner(Key(request.domain, request.subject, EXISTENCE))
        if request.aspect != "existence" and existence is not None and not existence.body().exists:
            raise NotFound(f"{request.subject} is deleted")
        keys = [Key(request.domain, request.subject, aspect) for aspect in VALUE_ASPECTS]
        return [identify(key.domain, w) for key in keys for w in proposal.siblings(key)]

    def _audit(self, proposal: Proposal, domain: str, request_id: str) -> None:
        write_audit(
            proposal,
            audit_pb2.AuditRecord(
                principal=PRINCIPAL,
                action="souverix.simulated/Write",
                resource=f"domains/{domain}",
                outcome=audit_pb2.AUDIT_OUTCOME_ALLOWED,
                request_id=request_id,
            ),
            domain=domain,
        )

    def _is_up(self, controller: Controller, master: str) -> bool:
        """Returns whether the next hop towards a controller has a session now. Further hops may not."""
        path = self._fleet.network.path(controller.number, self._fleet.by_name[master].number)
        return bool(path) and self._fleet.is_linked(path[0])

    # Random choices.

    def _replica(self, controller: Controller) -> Replica | None:
        """Returns the replica that a client reaches, which is any replica that considers itself the leader."""
        believers = [r for r in controller.replicas if r.alive and r.is_leader]
        return self._world.rng.choice(believers) if believers else None

    def _ancestors(self, controller: Controller) -> list[Controller]:
        ancestors = []
        while controller.parent is not None:
            controller = self._fleet.controllers[controller.parent]
            ancestors.append(controller)
        return ancestors

    def _pick_controller(self, domain: str) -> Controller:
        """Picks a controller for a domain's clients: its own, an ancestor, or occasionally any other."""
        controller = self._fleet.controller_of_domain[domain]
        if self._world.happens(0.1):
            return self._world.rng.choice(self._fleet.controllers)
        return self._world.rng.choice([controller, self._world.rng.choice(self._ancestors(controller))])

    def _body(self, aspect: Aspect) -> Any:
        version = f"v{self._count}"
        if aspect == "policy":
            return policy_pb2.PolicySpec(version=version)
        if aspect == "desired_state":
            return node_pb2.DesiredState(target_version=version)
        if aspect == "node_spec":
            return node_pb2.NodeSpec(display_name=version)
        return records_pb2.Existence(exists=self._world.happens(0.7), reason=version)


def _knows_last_write_wins(replica: Replica, domain: str) -> bool:
    spec = replica.state.winner(Key(domain, f"domains/{domain}", DOMAIN_SPEC))
    return spec is not None and spec.body().conflict_strategy == domain_pb2.CONFLICT_STRATEGY_LAST_WRITE_WINS
