"""Recomputes the test vectors in docs/design/sync-protocol.md, using fixed keys and a fixed clock."""

import functools
import re
from pathlib import Path

from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

from controller.eventlog.port import EMPTY_HASH, hash_after
from controller.pki.signing import Ed25519Signer
from controller.replica.genesis import create_genesis
from federation.events import aspects
from federation.events.aspects import GENESIS
from federation.events.chain import chain_start, signature_message
from federation.events.clock import HybridClock, hlc_to_ms
from federation.events.codec import Write
from federation.events.identifiers import Aspect, Identity, Key, Lane, Origin, StreamId
from federation.events.merge import compute_etag
from federation.rules.root_key_rotation import genesis_message
from federation.state.conflicts import UnrecordedConflict, build_conflict_record
from federation.state.state import FederationState
from federation.writes.domains import DomainDeclaration, declare_domain
from federation.writes.proposal import Proposal
from federation.writes.receive import ReceiveResult
from souverix.internal.v1 import event_pb2, records_pb2
from souverix.trust.keys import Ed25519Verifier
from souverix.v1 import authority_pb2, domain_pb2, policy_pb2

PAGE = Path(__file__).resolve().parents[2] / "docs" / "design" / "sync-protocol.md"

ZONE, GLOBAL = "edge-zone-a1", "global"
BEGIN_MS = 1_800_000_000_000
POLICY = Key(ZONE, "policies/p1", aspects.POLICY)


def key_of(byte: int) -> Ed25519Signer:
    return Ed25519Signer(Ed25519PrivateKey.from_private_bytes(bytes([byte]) * 32))


ROOT_KEY, GLOBAL_KEY, ZONE_KEY = key_of(1), key_of(2), key_of(3)


class Controller:
    """A controller without a log: its state, and what it committed."""

    def __init__(self, domain: str, signer: Ed25519Signer) -> None:
        self.identity = Identity(f"{domain}-control", domain, "1")
        self.signer = signer
        self.state = FederationState(self.identity.controller, Ed25519Verifier(), ROOT_KEY.public_key)
        self.clock = HybridClock()
        self.commits: list[tuple[event_pb2.Commit, bytes]] = []

    def proposal(self, wall_ms: int) -> Proposal:
        return Proposal(self.state, self.identity, self.clock, self.signer, wall_ms)

    def commit(self, proposal: Proposal) -> None:
        commit_id = len(self.commits).to_bytes(16, "big")
        built = proposal.build(commit_id, "r1", 7)
        self.state.apply(built.commit.offset, built.commit, built.prepared)
        self.commits.append((built.commit, built.data))

    def write_policy(self, version: str, wall_ms: int, *, unconfirmed: bool = False) -> Write:
        proposal = self.proposal(wall_ms)
        spec = policy_pb2.PolicySpec(version=version)
        write = proposal.write(*POLICY, spec, principal="user:alice", unconfirmed=unconfirmed)
        self.commit(proposal)
        return write

    def send_all(self, receiver: Controller, wall_ms: int) -> None:
        proposal = receiver.proposal(wall_ms)
        for commit, _ in list(self.commits):
            for batch in commit.batches:
                if batch.stream.controller != receiver.identity.controller:
                    receipt = proposal.receive(self.identity.controller, batch)
                    assert receipt in (ReceiveResult.ACCEPTED, ReceiveResult.DUPLICATE)
        receiver.commit(proposal)


def begin_federation(root: Controller) -> records_pb2.Genesis:
    genesis = create_genesis(ROOT_KEY, GLOBAL_KEY, root.identity.controller, GLOBAL)
    proposal = root.proposal(BEGIN_MS)
    proposal.write(GLOBAL, f"domains/{GLOBAL}", GENESIS, genesis, principal="controller:root")
    root.commit(proposal)
    proposal = root.proposal(BEGIN_MS + 1)

    def write(domain: str, subject: str, aspect: Aspect, body: object, /) -> Write:
        return proposal.write(domain, subject, aspect, body, principal="controller:root")

    declaration = DomainDeclaration(
        ZONE,
        domain_pb2.DomainSpec(parent=GLOBAL, kind=domain_pb2.DOMAIN_KIND_EDGE_ZONE),
        "edge-zone-a1-control",
        authority_pb2.AUTHORITY_LEVEL_LOCAL,
        "edge-zone-a1-control",
        ZONE_KEY.public_key,
    )
    declare_domain(write, declaration, root.state.authority.get_term(GLOBAL), BEGIN_MS + 1)
    root.commit(proposal)
    return genesis


def dots(write: Write) -> str:
    return ", ".join(f"{d.origin.controller}:{d.sequence}" for d in write.context) or "nothing"


def describe(label: str, write: Write) -> dict[str, str]:
    return {
        f"{label}: sequence": str(write.sequence),
        f"{label}: timestamp": f"{write.hlc:#x}",
        f"{label}: milliseconds": str(hlc_to_ms(write.hlc)),
        f"{label}: context": dots(write),
        f"{label}: term": ".".join(map(str, write.term)),
    }


@functools.cache
def worked_example() -> dict[str, str]:
    """Returns the computed value for every label in the document."""
    root, zone = Controller(GLOBAL, GLOBAL_KEY), Controller(ZONE, ZONE_KEY)
    genesis = begin_federation(root)
    root.send_all(zone, BEGIN_MS + 10)
    stream = StreamId(ZONE, Origin("edge-zone-a1-control", "1"), Lane.CONTROL)
    first = zone.write_policy("v1", BEGIN_MS + 1_000)
    commit, data = zone.commits[-1]
    zone.send_all(root, BEGIN_MS + 1_010)

    mine = zone.write_policy("v2-zone", BEGIN_MS + 60_000)
    theirs = root.write_policy("v2-global", BEGIN_MS + 61_000, unconfirmed=True)
    zone.send_all(root, BEGIN_MS + 90_000)
    root.send_all(zone, BEGIN_MS + 90_000)
    siblings = zone.state.siblings(POLICY)
    winner = zone.state.winner(POLICY)
    assert winner is not None
    assert {s.dot for s in siblings} == {mine.dot, theirs.dot}
    assert root.state.winner(POLICY) == winner
    (due,) = zone.state.conflicts.ready_to_record()
    etag = compute_etag(siblings, winner)

    restored = zone.write_policy("v2-zone", BEGIN_MS + 120_000)
    assert zone.state.siblings(POLICY) == (restored,)
    batch = commit.batches[0]
    return {
        "root public key": ROOT_KEY.public_key.hex(),
        "global-control key ID": GLOBAL_KEY.key_id,
        "edge-zone-a1-control key ID": ZONE_KEY.key_id,
        "genesis message": f"{len(genesis_message(genesis))} bytes",
        "genesis signature": genesis.signature.hex(),
        "h_0": chain_start(stream).hex(),
        "first event": first.raw.hex(),
        "h_1": batch.signature.chain_hash.hex(),
        "signed message": signature_message(stream, 1, batch.signature.chain_hash).hex(),
        "batch signature": batch.signature.value.hex(),
        "hash after global's first commit": hash_after(EMPTY_HASH, root.commits[0][1]).hex(),
        "zone's second commit": f"{len(data)} bytes",
        **describe("zone's write", mine),
        **describe("global's write", theirs),
        "winner": f"{winner.origin.controller}:{winner.sequence}",
        "etag": etag,
        "conflict ID": due.conflict_id,
        "conflicting writes": record_siblings(zone, due),
        **describe("restored", restored),
        "restored: resolves": ", ".join(f"{d.origin.controller}:{d.sequence}" for d in restored.resolves),
    }


def record_siblings(zone: Controller, due: UnrecordedConflict) -> str:
    record = build_conflict_record(due, zone.state.rank, resolved=False)
    return ", ".join(f"{s.controller}:{s.sequence}" for s in record.siblings)


def shown_example() -> dict[str, str]:
    """The rows of the page's tables."""
    rows = re.findall(r"^\| ([^|`]+) \| `([^`|]*)` \|$", PAGE.read_text(), re.MULTILINE)
    assert len(rows) == len(dict(rows)), "duplicate label"
    return dict(rows)


def test_documented_vectors_match_the_code() -> None:
    shown, made = shown_example(), worked_example()
    assert {label: shown.get(label) for label in made} == made


def test_document_has_no_extra_vectors() -> None:
    assert set(shown_example()) == set(worked_example())
