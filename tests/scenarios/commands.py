"""The commands of scenarios, one method each."""

import copy
from collections.abc import Callable
from itertools import pairwise

from controller.fleet.audit.entries import write_audit
from controller.pki.signing import Ed25519Signer
from controller.replica.node_rules import check_autonomy
from controller.replica.writes import WriteContext, require_same_request
from federation.errors import AuthorityError, FederationError
from federation.events.aspects import ACTUAL_STATE, DOMAIN_SPEC, GENESIS
from federation.events.chain import sign_chain
from federation.events.clock import HybridClock
from federation.events.codec import aspect_by_name, stream_to_message
from federation.events.identifiers import Lane, StreamId
from federation.rules.authority import AutonomyPermission, WriteRoute
from federation.rules.streams import get_own_stream
from federation.state.requests import request_digest
from federation.state.state import FederationState
from federation.sync.bundles import BundleChecker, BundleSelection, clamp_peer_positions, stream_positions
from federation.sync.fork_search import get_chain_hash
from federation.sync.link_scope import LinkScope
from federation.sync.settings import PeerRole
from federation.writes.placement import common_ancestor, move_node
from federation.writes.proposal import Proposal
from federation.writes.stream_revocation import streams_in_subtree
from federation.writes.transfers import authority_key, plan_transfer
from souverix.internal.v1 import event_pb2
from souverix.v1 import audit_pb2, authority_pb2, controller_pb2, domain_pb2
from tests.scenarios import words
from tests.scenarios.controllers import Controller, Output, connect
from tests.support.fakes.memory_controller import MemoryController, continue_fork_search, sign_test_genesis
from tests.support.fakes.memory_store import MemoryStore, state_contents
from tests.unit.federation.revoked_tree import write_batch_decision

USER = "user:ann"

ASPECTS = {field: aspect_by_name(name) for name, field in words.FIELDS.items()}

#: The autonomy permission that each aspect requires. The default is `OPERATE`.
PERMISSIONS = {"policy": AutonomyPermission.POLICIES, "desired_state": AutonomyPermission.VERSIONS}


class Commands:
    """Runs a script. Each public method except `run` is a command."""

    def __init__(self) -> None:
        self._output = Output()
        self._controllers: dict[str, Controller] = {}
        #: Child -> parent.
        self._parents: dict[str, str] = {}
        #: Children whose link to the parent is down.
        self._cuts: set[str] = set()
        #: (exporter, recipient) -> what the recipient has, according to its last bundle.
        self._held: dict[tuple[str, str], dict[StreamId, int]] = {}
        self._command = ""
        self._forged = event_pb2.EventBatch()

    def run(self, script: str) -> str:
        """Runs commands, one per line, and returns what happened. One second passes before each."""
        self._output.clear()
        for line in script.splitlines():
            self._command, *arguments = line.split()
            for controller in self._controllers.values():
                controller.now_ms += 1_000
            options = dict(word.split("=", 1) for word in arguments if "=" in word)
            command = getattr(self, self._command.replace("-", "_"))
            command(*(word for word in arguments if "=" not in word), **options)
        return "\n".join(self._output.lines)

    # Controllers, links and clocks.

    def fleet(self, *path: str, master: str = "", autonomy: str = "yes", contact: str = "yes") -> None:
        """`fleet global > region-a > zone-a1`: declares the missing domains, and connects them.

        Each domain gets a controller of the same name. With `contact=no`, they are not connected yet. `master=region-a`
        names another master-of-record. With `autonomy=no`, the new controllers may not write under autonomy.
        """
        names = path[::2]
        if not self._controllers:
            root = self._add(names[0], Ed25519Signer.generate())
            genesis = sign_test_genesis(root.root_signer, root.name, root.signer, root.name)
            written = root.name, f"domains/{root.name}", GENESIS, genesis
            root.submit(lambda proposal: proposal.write(*written, principal=USER))
        may = autonomy == "yes"
        flags = authority_pb2.Autonomy(can_operate_isolated=may, can_modify_policies=may, can_deploy_versions=may)
        for parent, name in pairwise(names):
            if name not in self._controllers:
                above = self._controllers[parent]
                self._parents[name] = parent
                child = self._add(name, above.root_signer)
                above.declare(name, parent, child, master, flags)
                if contact == "yes":
                    self.sync()
        if contact == "yes":
            self._output.clear()

    def _add(self, name: str, root_signer: Ed25519Signer) -> Controller:
        added = self._controllers[name] = Controller(name, root_signer, self._output)
        added.now_ms = next(iter(self._controllers.values())).now_ms
        return added

    def sync(self, *link: str) -> None:
        """`sync`: events flow over all links that are up. `sync zone-a1 region-a`: over this one."""
        children = [c for c in link[:1] or self._parents if c not in self._cuts]
        connect([(self._controllers[c], self._controllers[self._parents[c]]) for c in children])

    def cut(self, child: str, _parent: str) -> None:
        """`cut zone-a1 region-a`: the link goes down."""
        self._cuts.add(child)

    def heal(self, child: str, _parent: str) -> None:
        """`heal zone-a1 region-a`: the link is up again."""
        self._cuts.remove(child)

    def clock(self, at: str, hours: str) -> None:
        """`clock zone-a1 +3h`: sets a controller's clock forward or back."""
        self._controllers[at].now_ms += int(hours.removesuffix("h")) * 3_600_000

    # Requests of clients.

    def write(self, at: str, subject: str, request: str = "", **fields: str) -> None:
        """`write region-a zone-a1/policies/radio version=2`: sends a client's write to a controller.

        The domain defaults to the controller's own. `request` is the request ID.
        """
        domain, subject = self._named(at, subject)

        def draft(context: WriteContext) -> None:
            for field, text in fields.items():
                body = getattr(event_pb2.Event(), ASPECTS[field])
                setattr(body, field, {"yes": True, "no": False}.get(text, text))
                context.write(domain, subject, ASPECTS[field], body)

        content = request_digest(f"{subject} {fields}", event_pb2.Event()) if request else b""
        self._execute(at, domain, draft, ASPECTS[next(iter(fields))], request, content)

    def restore_value(self, at: str, subject: str, by: str) -> None:
        """`restore-value zone-a1 policies/radio by=region-a`: restores a value that lost a conflict."""
        state, named = self._controllers[at].state, self._named(at, subject)
        key = next(key for key in state.conflicts.open_keys if key[:2] == named)
        lost = next(write for write in state.siblings(key) if write.origin.controller == by)
        self._execute(at, key.domain, lambda context: context.write(*key, lost.body()), key.aspect)

    def strategy(self, at: str, name: str) -> None:
        """`strategy zone-a1 master-wins`: sets the conflict strategy of a controller's own domain."""
        constant = f"CONFLICT_STRATEGY_{name.upper().replace('-', '_')}"
        spec = domain_pb2.DomainSpec(parent=self._parents[at], conflict_strategy=constant)
        written = (at, f"domains/{at}", DOMAIN_SPEC, spec)
        self._execute(at, at, lambda context: context.write(*written), DOMAIN_SPEC)

    def move(self, at: str, node: str, old: str, new: str) -> None:
        """`move region-a nodes/n1 zone-a1 zone-a2`: moves a node to another domain."""

        def draft(context: WriteContext) -> None:
            is_unconfirmed = context.unconfirmed
            move_node(context.proposal, node, old, new, principal=USER, unconfirmed=is_unconfirmed)

        self._execute(at, common_ancestor(self._controllers[at].state.authority, old, new), draft)

    def transfer(self, at: str, domain: str, to: str, force: str = "") -> None:
        """`transfer global zone-a1 region-a`: makes another controller master-of-record. `force=REASON`: at once."""

        def draft(context: WriteContext) -> None:
            state, me = context.proposal.state, context.proposal.identity.controller
            if context.unconfirmed:
                raise AuthorityError("only the master-of-record of the parent may do this")
            record = plan_transfer(state, me, domain, to, force=bool(force), reason=force)
            context.write(*authority_key(domain), record)

        self._execute(at, self._parents[domain], draft)

    def _execute(
        self,
        at: str,
        domain: str,
        draft: Callable[[WriteContext], object],
        aspect: str = "",
        request: str = "",
        content: bytes = b"",
    ) -> None:
        """Routes a write like any client write: executes it, forwards it to the master-of-record, or rejects it."""
        controller = self._controllers[at]
        me, table = controller.identity, controller.state.authority
        master = table.records[domain].master_of_record if domain in table.records else at

        def decide(proposal: Proposal) -> bool:
            earlier = proposal.earlier_request(USER, request)
            if earlier is not None:
                require_same_request(earlier, request, content)
                controller.tell(f"knows request {request}, and writes nothing")
                return True
            link_up = self._is_linked(at, master)
            route = table.decide_write(me.controller, me.domain, domain, link_up=link_up).route
            if route is WriteRoute.FORWARD:
                return False
            is_unconfirmed = route is WriteRoute.LOCAL_UNCONFIRMED
            context = WriteContext(proposal, USER, is_unconfirmed, request, content)
            check_autonomy(context, [PERMISSIONS.get(aspect, AutonomyPermission.OPERATE)], domain)
            draft(context)
            record = audit_pb2.AuditRecord(principal=USER, action=self._command)
            write_audit(proposal, record, domain=domain)
            return True

        try:
            is_done = controller.submit(decide)
        except FederationError as error:
            controller.tell(f"refuses: {error}")
            return
        if not is_done:
            controller.tell(f"forwards the request to {master}, the master-of-record")
            self._execute(master, domain, draft, aspect, request, content)

    def _is_linked(self, one: str, other: str) -> bool:
        return not self._cuts & (self._way_up(one) ^ self._way_up(other))

    def _way_up(self, label: str) -> set[str]:
        return {label} | self._way_up(self._parents[label]) if label in self._parents else set()

    def report(self, at: str, node: str, version: str, times: str = "1") -> None:
        """`report zone-a1 nodes/n1 7`: a node reports its version to its controller. Only the last of several reports
        is shown.
        """
        controller, event = self._controllers[at], event_pb2.Event()
        event.actual_state.reported_version = version
        written = controller.identity.domain, node, ACTUAL_STATE, event.actual_state

        def report(proposal: Proposal) -> None:
            proposal.write(*written, principal=node)

        for _ in range(int(times) - 1):
            MemoryController.submit(controller, report)
        controller.submit(report)

    # Commands that inspect a controller.

    def show(self, at: str, subject: str) -> None:
        """`show zone-a1 policies/radio`: shows what a controller knows, and at which ancestors it is durable."""
        controller = self._controllers[at]
        for key, siblings in controller.state.table.items():
            if key[:2] == self._named(at, subject):
                stream = get_own_stream(key.domain, siblings[0].origin, key.aspect)
                above = controller.durable_above.items()
                levels = [at, *(a for a, positions in above if positions.get(stream, 0) >= siblings[0].sequence)]
                description = words.values(controller.state, key, siblings)
                controller.tell(f"{description}; durable at {', '.join(levels)}")

    def conflicts(self, at: str) -> None:
        """`conflicts global`: shows the recorded conflicts, and which of them are open."""
        ledger = self._controllers[at].state.conflicts
        for conflict, (key, _) in ledger.recorded.items():
            outcome = "open" if ledger.open_keys.get(key) == conflict else "resolved"
            self._output.tell(at, f"{key.domain}/{key.subject}: conflict {outcome}")

    def audit(self, at: str) -> None:
        """`audit region-a`: shows the audit log of a controller."""
        for item in self._controllers[at].state.audits:
            record = item.write.body()
            name = words.events(item.stream, item.sequence, item.sequence)
            self._output.tell(at, f"{name}: {record.principal} {record.action} {record.reason}")

    def _named(self, at: str, subject: str) -> tuple[str, str]:
        """Returns domain and subject of a name in a script."""
        *domain, kind, name = subject.split("/")
        return domain[0] if domain else self._controllers[at].identity.domain, f"{kind}/{name}"

    # Keys and unapplied batches.

    def change_key(self, at: str) -> None:
        """`change-key zone-a1`: a controller receives the grant for its next key, and retires the old one."""
        self._controllers[at].change_key(self._controllers[self._parents[at]])

    def new_key(self, at: str) -> None:
        """`new-key zone-a1`: a controller gets a signing key that no other controller knows."""
        self._controllers[at].signer = Ed25519Signer.generate()

    def grant_key(self, at: str, name: str) -> None:
        """`grant-key region-a zone-a1`: a controller grants a descendant's current key."""
        self._controllers[at].grant_key(name, self._controllers[name].signer.public_key)

    def revoke(self, at: str, name: str, seconds: str) -> None:
        """`revoke region-a zone-a1 10s`: a controller voids what a descendant wrote in the last ten seconds."""
        above, ends = self._controllers[at], {}
        since_ms = above.now_ms - int(seconds.removesuffix("s")) * 1_000
        for stream in streams_in_subtree(above.state, name, name):
            end = above.state.streams[stream].index.last_before(since_ms)
            ends[stream] = end, continue_fork_search(get_chain_hash(above.state, stream, end), above.read)
        above.revoke_controller(name, ends)

    def forge(self, at: str, name: str) -> None:
        """`forge region-a zone-a1`: an intruder sends a controller a batch in the name of a child."""
        stream = StreamId(name, self._controllers[name].identity.origin, Lane.CONTROL)
        number = self._controllers[at].state.received(stream) + 1
        signed = sign_chain(Ed25519Signer.generate(), stream, number, b"not the hash of these events")
        signed.key_id = self._controllers[name].signer.key_id
        batch = self._forged = event_pb2.EventBatch(
            stream=stream_to_message(stream), first_sequence=number, events=[b""], signature=signed
        )
        self._output.tell(f"intruder -> {at}", f"batches {words.events_in([batch])}")
        self._controllers[at].submit(lambda proposal: proposal.receive(name, batch))

    def discard(self, at: str) -> None:
        """`discard region-a`: a controller decides to discard the forged batch."""
        write_batch_decision(self._controllers[at], self._forged, controller_pb2.BATCH_DECISION_DISCARD)

    # Backups, restarts and bundles.

    def set_back(self, at: str, seconds: str, beside: str = "") -> None:
        """`set-back zone-a1 10s`: restores a backup of a controller's log that is ten seconds old. `beside=twin`:
        starts a second controller with it, at the same time as the first one.
        """
        controller, end = self._controllers[at], self._offset(at, seconds)
        if beside:
            controller = self._controllers[beside] = copy.copy(controller)
            controller.label, controller.commits = beside, controller.commits[:]
            self._parents[beside] = self._parents[at]
        controller.set_back(end)

    def restart(self, at: str, seconds: str) -> None:
        """`restart zone-a1 10s`: restarts a controller with a snapshot that is ten seconds old."""
        controller, offset = self._controllers[at], self._offset(at, seconds)
        root_key = controller.root_signer.public_key
        fresh = [FederationState(at, controller.state.keys.verifier, root_key) for _ in range(2)]
        store = MemoryStore()
        store.follow(fresh[0])
        for commit in controller.commits[:offset]:
            store.record_commit(fresh[0].apply(commit.offset, commit))
        store.store()
        state = store.restored(fresh[1])
        for commit in controller.commits[offset:]:
            state.apply(commit.offset, commit)
        assert state_contents(state) == state_contents(controller.state)
        controller.state, controller.clock = state, HybridClock(state.clock)
        replayed = len(controller.commits) - offset
        controller.tell(f"has its state of offset {offset} back; commits replayed: {replayed}")

    def _offset(self, at: str, seconds: str) -> int:
        """Returns where a controller's log ended some seconds ago."""
        controller = self._controllers[at]
        before_ms = controller.now_ms - int(seconds.removesuffix("s")) * 1_000
        return sum(commit.time_ms <= before_ms for commit in controller.commits)

    def bundle(self, at: str, to: str, volume: str = "1/1") -> None:
        """`bundle zone-a1 region-a volume=2/3`: exports missing events to three volumes, and imports the second."""
        exporter, importer = self._controllers[at], self._controllers[to]
        scope, back = self._scope(at, to), self._scope(to, at)
        selection = BundleSelection(exporter.state, scope.is_sent, self._held.get((at, to), {}))
        batches: list[event_pb2.EventBatch] = []
        while (reading := selection.next_read()) is not None:
            selection.add_commits(reading, [exporter.read(reading.first_offset)])
            batches += selection.batches()
        number, count = map(int, volume.split("/"))
        batches = batches[len(batches) * (number - 1) // count : len(batches) * number // count]
        self._output.tell(f"{at} => {to}", f"volume {volume}: {words.events_in(batches) or 'no events'}")
        follower = BundleChecker(back)
        for batch in batches:
            follower.classify(batch)
        if follower.missing:
            missing = ", ".join(words.events(*entry) for entry in follower.missing.values())
            importer.tell(f"takes nothing, because events are missing: {missing}")
            return
        importer.submit(lambda proposal: [proposal.receive(at, batch) for batch in batches])
        self._held[to, at] = clamp_peer_positions(stream_positions(exporter.state, scope.is_accepted), importer.state)

    def _scope(self, at: str, peer: str) -> LinkScope:
        """Returns which streams a controller exchanges with a neighbour."""
        role = PeerRole.PARENT if self._parents.get(at) == peer else PeerRole.CHILD
        scope = LinkScope(self._controllers[at].state, at, at, role)
        scope.peer = scope.peer_domain = peer
        return scope
