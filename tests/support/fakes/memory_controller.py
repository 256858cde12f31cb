"""In-memory controllers for unit tests, with real state, proposals and Ed25519 keys."""

from collections.abc import Callable, Generator, Mapping, Sequence
from functools import partial
from typing import Any
from unittest import mock

from controller.pki.signing import Ed25519Signer
from controller.replica.genesis import create_later_genesis
from federation.events.aspects import DOMAIN_SPEC, GENESIS, KEY_GRANT, POLICY, ROOT_KEY_ROTATION, STREAM_REVOKED
from federation.events.chain import EPOCH_NONCE_BYTES
from federation.events.clock import HybridClock
from federation.events.codec import Write
from federation.events.identifiers import Identity, Key, StreamId
from federation.events.incarnations import choose_restored_incarnation
from federation.rules.restrictions import KnownInvalidations
from federation.rules.root_key_rotation import genesis_message, sign_rotation
from federation.state.applied import AppliedCommit
from federation.state.recovery import RecoveryStatus
from federation.state.state import FederationState
from federation.writes.domains import DomainDeclaration, declare_domain, full_autonomy
from federation.writes.key_change import find_key_to_retire, write_key_retirement, write_planned_genesis
from federation.writes.proposal import Proposal
from federation.writes.receive import ReceiveResult
from federation.writes.repair import reappend
from federation.writes.root_replacement import get_genesis_key
from federation.writes.stream_revocation import (
    Position,
    build_key_grant,
    build_planned_grant,
    build_revocation,
    last_valid_position,
    require_downstream_domain,
    streams_in_subtree,
)
from souverix.internal.v1 import event_pb2, records_pb2
from souverix.trust.keys import Ed25519Verifier
from souverix.v1 import authority_pb2, domain_pb2, policy_pb2, signing_key_pb2

ROOT = "global"
START_MS = 1_700_000_000_000

#: The maximum number of rebuilds until a state is stable. Each rebuild resolves one more downstream level.
MAX_REPLAYS = 8


def continue_fork_search(
    search: Generator[Any, Any, Any], read: Callable[[int], event_pb2.Commit], reply: Any = None
) -> Any:
    """Continues a search of `federation.sync.fork_search`. Returns its next question to the peer, or its outcome."""
    try:
        wanted = search.send(reply)
        while isinstance(wanted, int):
            wanted = search.send(read(wanted))
    except StopIteration as done:
        return done.value
    return wanted


def sign_test_genesis(
    root_signer: Ed25519Signer, controller: str, signer: Ed25519Signer, domain: str = ROOT
) -> records_pb2.Genesis:
    """Returns the signed bootstrap record of a federation."""
    genesis = records_pb2.Genesis(
        domain=domain,
        authority=authority_pb2.AuthorityRecord(
            domain=domain,
            level=authority_pb2.AUTHORITY_LEVEL_GLOBAL,
            master_of_record=controller,
            term=1,
            since=[1],
            controller=controller,
            autonomy=full_autonomy(),
        ),
        key=records_pb2.KeyGrant(
            controller=controller, domain=domain, key_id=signer.key_id, public_key=signer.public_key
        ),
    )
    genesis.signature = root_signer.sign(genesis_message(genesis))
    return genesis


def sign_planned_genesis(root_signer: Ed25519Signer, state: FederationState, public_key: bytes) -> records_pb2.Genesis:
    """Returns the genesis that grants the root controller's next key."""
    previous = [write.body() for write in state.siblings(get_genesis_key(ROOT))]
    return create_later_genesis(root_signer, public_key, previous, START_MS, revokes_former_keys=False)


class MemoryController:
    """A controller whose log is a list of commits. Its time changes only when a test changes `now_ms`."""

    def __init__(
        self,
        name: str,
        domain: str,
        root_signer: Ed25519Signer,
        incarnation: str = "1",
        root_chain: Sequence[signing_key_pb2.RootKeyRotation] = (),
    ) -> None:
        self.signer = Ed25519Signer.generate()
        self.identity = Identity(name, domain, incarnation)
        self.root_chain = root_chain
        self.state = FederationState(name, Ed25519Verifier(), root_signer.public_key, root_chain=root_chain)
        self.clock = HybridClock()
        self.now_ms = START_MS
        self._rollback_count = 0
        self.commits: list[event_pb2.Commit] = []
        self.root_signer = root_signer
        self.last_applied: AppliedCommit | None = None
        #: Whether its writes carry stamps, as they do if no recipient lags.
        self.may_stamp = False

    @property
    def name(self) -> str:
        """The id of the controller."""
        return self.identity.controller

    def submit[T](self, decide: Callable[[Proposal], T]) -> T:
        """Commits what `decide` drafts. If `decide` raises, nothing is committed."""
        proposal = Proposal(
            self.state, self.identity, self.clock, self.signer, self.now_ms, may_stamp=lambda _: self.may_stamp
        )
        value = decide(proposal)
        if not proposal.is_empty:
            nonce = self._rollback_count.to_bytes(EPOCH_NONCE_BYTES, "big")
            built = proposal.build(len(self.commits).to_bytes(16, "big"), "r1", 1, nonce)
            self.last_applied = self.state.apply(built.commit.offset, built.commit, built.prepared)
            self.commits.append(built.commit)
            if self.state.validity.needs_rebuild:
                self.state = self.replayed()
        return value

    def read(self, offset: int) -> event_pb2.Commit:
        """Returns a commit of the log."""
        return self.state.validity.truncations.filter_commit(self.commits[offset])

    def set_back(self, end: int) -> None:
        """Restores an earlier copy of the log, with the commits before `end`."""
        del self.commits[end:]
        self._rollback_count += 1
        self.state = self.replayed()
        self.clock = HybridClock(self.state.clock)

    def continue_after_incarnation(self, incarnation: str) -> None:
        """Continues with a later incarnation, which is new unless the log prescribes one."""
        later = self.state.get_own_incarnation()
        if later <= incarnation:
            later = choose_restored_incarnation(incarnation, self.now_ms, b"")
        self.start_incarnation(later)

    def start_incarnation(self, incarnation: str) -> None:
        """Continues with the given incarnation, after re-appending the events that only this log had."""
        self.identity = Identity(self.name, self.identity.domain, incarnation)
        while due := self.state.reappend_queue.next_offsets(2):
            commits = [self.commits[offset] for offset in due]
            self.submit(lambda proposal, commits=commits: reappend(proposal, commits))

    def set_strategy(self, domain: str, strategy: domain_pb2.ConflictStrategy) -> None:
        """Writes the conflict strategy of a domain."""
        key = Key(domain, f"domains/{domain}", DOMAIN_SPEC)
        spec = key.read(self.state) or domain_pb2.DomainSpec()
        spec.conflict_strategy = strategy
        self.submit(lambda p: p.write(*key, spec, principal="user:test"))

    def receive_from(self, other: MemoryController) -> None:
        """Receives all batches of the other controller's log that are missing here, in one commit each."""
        for commit in other.commits:
            for batch in commit.batches:
                if batch.stream.controller != self.name:
                    self.receive(other.name, batch)

    def receive(self, peer: str, batch: event_pb2.EventBatch) -> None:
        """Receives one batch."""
        result = self.submit(lambda proposal: proposal.receive(peer, batch))
        assert result in (ReceiveResult.ACCEPTED, ReceiveResult.DUPLICATE), result

    def write_policy(self, domain: str, version: str, *, subject: str = "policies/p1", **claims: Any) -> Write:
        """Writes a version of a policy. `claims` are arguments of `Proposal.write`."""
        claims.setdefault("principal", "user:test")
        if "request_id" in claims:
            claims.setdefault("request_digest", b"8 bytes.")
        spec = policy_pb2.PolicySpec(version=version)
        return self.submit(lambda p: p.write(domain, subject, POLICY, spec, **claims))

    def replayed(self) -> FederationState:
        """Returns a new state, rebuilt from the bytes of the log, as after a restart."""
        known_invalidations = KnownInvalidations()
        for _ in range(MAX_REPLAYS):
            root_key = self.root_signer.public_key
            state = FederationState(self.name, Ed25519Verifier(), root_key, known_invalidations, self.root_chain)
            for commit in self.commits:
                again = event_pb2.Commit.FromString(commit.SerializeToString())
                state.apply(commit.offset, again)
            if state.validity.is_final:
                return state
            known_invalidations = state.validity.invalidations_to_preload()
        raise AssertionError(f"the state does not stand after {MAX_REPLAYS} folds")

    def rotate_root(self, new: Ed25519Signer, old: Ed25519Signer | None = None) -> None:
        """Replaces the root key. `old` is the current key, by default the first."""
        roots = self.state.keys.roots
        old = old or self.root_signer
        self.state_rotation(sign_rotation(roots.rotations, roots.genesis_hash, old, new))

    def state_rotation(self, rotation: signing_key_pb2.RootKeyRotation, domain: str = ROOT) -> None:
        """Writes rotations of the root key, without checking them."""
        self.submit(lambda p: p.write(domain, f"domains/{domain}", ROOT_KEY_ROTATION, rotation, principal="user:test"))

    def grant_next_key(self, owner: MemoryController, key: Ed25519Signer) -> None:
        """Grants a key for a planned change. The root controller grants its own key with the root key."""
        name, domain = owner.name, owner.identity.domain
        if owner is self:
            genesis = sign_planned_genesis(self.root_signer, self.state, key.public_key)
            self.submit(lambda p: write_planned_genesis(p, genesis, "user:test"))
            return
        grant = self.submit(lambda p: build_planned_grant(p, name, domain, key.public_key))
        self.submit(lambda p: p.write(domain, f"controllers/{name}", KEY_GRANT, grant, principal="user:test"))

    def change_key(self, parent: MemoryController | None = None) -> None:
        """Performs a planned key change. Only the root controller needs no `parent`."""
        key = Ed25519Signer.generate()
        (parent or self).grant_next_key(self, key)
        if parent is not None:
            self.receive_from(parent)
        self.signer = key
        self.retire_keys()

    def retire_keys(self) -> None:
        """Records the final positions of the keys that the current key replaces, as if any recovery had ended."""
        with mock.patch.object(RecoveryStatus, "forbids", return_value=False):
            while key_id := find_key_to_retire(self.state, self.identity, self.signer.key_id):
                self.submit(partial(write_key_retirement, old_key_id=key_id))

    def revoke_controller(
        self, controller: str, positions: Mapping[StreamId, Position] | None = None
    ) -> records_pb2.StreamRevocation:
        """Revokes a downstream controller. Its streams end at `positions`, by default the currently valid ones."""
        state = self.state
        domain = require_downstream_domain(state, self.identity.domain, controller)
        if positions is None:
            positions = {
                stream: last_valid_position(state.streams[stream])
                for stream in streams_in_subtree(state, controller, domain)
            }
        revocation = build_revocation(state, controller, domain, positions, "compromised")
        self.submit(
            lambda p: p.write(domain, f"controllers/{controller}", STREAM_REVOKED, revocation, principal="user:test")
        )
        return revocation

    def grant_key(self, controller: str, public_key: bytes) -> None:
        """Grants a new key to a downstream controller."""
        domain = require_downstream_domain(self.state, self.identity.domain, controller)
        grant = build_key_grant(self.state, controller, domain, public_key, self.now_ms)
        self.submit(lambda p: p.write(domain, f"controllers/{controller}", KEY_GRANT, grant, principal="user:test"))

    def start_next_incarnation(self) -> None:
        """Continues with the next incarnation and the current key."""
        incarnation = self.state.get_own_incarnation()
        self.identity = Identity(self.name, self.identity.domain, incarnation)

    def declare(
        self,
        domain: str,
        parent: str,
        controller: MemoryController | None = None,
        master: str = "",
        autonomy: authority_pb2.Autonomy | None = None,
        level: authority_pb2.AuthorityLevel = authority_pb2.AUTHORITY_LEVEL_LOCAL,
    ) -> None:
        """Declares a child of a domain for which this controller is the master-of-record."""
        served_by = controller.name if controller is not None else ""
        declaration = DomainDeclaration(
            domain=domain,
            spec=domain_pb2.DomainSpec(parent=parent),
            master_of_record=master or served_by or self.name,
            level=level,
            controller=served_by,
            public_key=controller.signer.public_key if controller is not None else b"",
            autonomy=autonomy or full_autonomy(),
        )

        def decide(proposal: Proposal) -> None:
            declare_domain(
                lambda d, s, a, body: proposal.write(d, s, a, body, principal="user:test"),
                declaration,
                self.state.authority.get_term(parent),
                self.now_ms,
            )

        self.submit(decide)


def root_controller(name: str = "global-control") -> MemoryController:
    """Returns the root's controller of a new federation, with the bootstrap record committed."""
    root = MemoryController(name, ROOT, Ed25519Signer.generate())
    genesis = sign_test_genesis(root.root_signer, name, root.signer)
    root.submit(
        lambda proposal: proposal.write(ROOT, f"domains/{ROOT}", GENESIS, genesis, principal=f"controller:{name}")
    )
    return root


def child_controller(
    parent: MemoryController, name: str, domain: str, autonomy: authority_pb2.Autonomy | None = None
) -> MemoryController:
    """Returns a child controller that has received its domain's declaration from its parent."""
    child = MemoryController(name, domain, parent.root_signer)
    parent.declare(domain, parent.identity.domain, child, autonomy=autonomy)
    child.receive_from(parent)
    return child
