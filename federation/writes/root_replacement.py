"""Activates a signing key that the offline root key has granted to the root controller.

The root controller has no parent that could revoke it. After a theft, it is restored from a backup with a new key, and
revokes its own former key generations:

1. It writes the *later genesis* that grants the new key, as the first event of the new key generation.
2. In each subdomain in which it has streams, it lists their positions. A single list would exceed the event size limit
   in a large fleet, and would reveal each domain's siblings.
3. It writes the revocation in the root domain. Every unlisted event of an earlier generation is then void.

Invariant: the controller receives no events until step 3 is complete, so the positions are those of the backup. Each
step is derived from the state, so a new leader continues the procedure.
"""

from collections import defaultdict

from federation.errors import WrongState
from federation.events.aspects import GENESIS, STREAM_REVOKED
from federation.events.identifiers import Key, StreamId
from federation.events.incarnations import get_generation, get_preceding_incarnation
from federation.rules.streams import get_own_stream
from federation.state.state import FederationState
from federation.writes.proposal import Proposal
from federation.writes.stream_revocation import Position, get_valid_positions
from souverix.internal.v1.records_pb2 import Genesis, StreamRevocation

#: Number of domains whose positions share a commit. Each domain needs a signature.
DOMAINS_PER_COMMIT = 64


def is_genesis_pending(state: FederationState, genesis: Genesis) -> bool:
    """Returns whether `write_genesis_step` has anything to write for a later genesis."""
    key = genesis.key
    if not state.keys.has_key(key.controller, key.key_id):
        return True
    revoked = state.validity.restrictions.revoked_incarnation(key.controller)
    return genesis.revokes_former_keys and revoked < get_preceding_incarnation(key.first_incarnation)


def write_genesis_step(proposal: Proposal, genesis: Genesis) -> None:
    """Writes the next step for a later genesis. The proposal must use the granted key and its generation.

    Raises `WrongState` if peers would reject the genesis.
    """
    state, controller = proposal.state, genesis.key.controller
    if not state.keys.has_key(controller, genesis.key.key_id):
        _write_genesis(proposal, genesis)
        return
    incarnation = get_preceding_incarnation(genesis.key.first_incarnation)
    positions: dict[str, dict[StreamId, Position]] = defaultdict(dict)
    for stream, position in get_valid_positions(state, controller, genesis.domain).items():
        if stream.origin.incarnation <= incarnation and position[0]:
            positions[stream.domain][stream] = position
    subject = f"controllers/{controller}"
    subdomains = [
        domain
        for domain in positions
        if domain != genesis.domain
        and all(
            write.body().incarnation != incarnation for write in state.siblings(Key(domain, subject, STREAM_REVOKED))
        )
    ]
    for domain in subdomains[:DOMAINS_PER_COMMIT] or [genesis.domain]:
        record = StreamRevocation(
            controller=controller,
            domain=domain,
            incarnation=incarnation,
            reason="the root controller's keys were replaced",
            positions_only=bool(subdomains),
            voids_writes=True,
        )
        for stream, (last_sequence, chain_hash) in positions[domain].items():
            record.streams.add(
                domain=domain,
                incarnation=stream.origin.incarnation,
                lane=int(stream.lane),
                last_sequence=last_sequence,
                chain_hash=chain_hash,
            )
        proposal.write(domain, subject, STREAM_REVOKED, record, principal=f"controller:{controller}")


def get_genesis_key(root_domain: str) -> Key[Genesis]:
    """Returns the key of the genesis records. No genesis supersedes another, so they are concurrent values."""
    return Key(root_domain, f"domains/{root_domain}", GENESIS)


def list_later_genesis_records(state: FederationState) -> list[Genesis]:
    """Returns the applied genesis records other than the first."""
    path = state.authority.get_path(state.keys.find_domain(state.controller) or "")
    records = (write.body() for write in state.siblings(get_genesis_key(path[0]))) if path else ()
    return [genesis for genesis in records if genesis.previous_hashes]


def find_later_genesis(state: FederationState, key_id: str) -> Genesis | None:
    """Returns the later genesis that grants a key, or None."""
    records = list_later_genesis_records(state)
    return next((genesis for genesis in records if genesis.key.key_id == key_id), None)


def _write_genesis(proposal: Proposal, genesis: Genesis) -> None:
    state, origin = proposal.state, proposal.identity.origin
    if not state.keys.roots.is_genesis_valid(genesis):
        raise WrongState(f"the genesis is not signed by the current root key, {state.keys.roots.current.hex()}")
    if get_generation(origin.incarnation) != genesis.key.first_incarnation or state.received(
        get_own_stream(genesis.domain, origin, GENESIS)
    ):
        raise WrongState(
            f"the genesis grants key generation {genesis.key.first_incarnation}, which cannot start "
            f"in incarnation {origin.incarnation}"
        )
    proposal.signing_blocked = ""  # The genesis itself grants the key that signs it.
    principal = f"controller:{origin.controller}"
    proposal.write(*get_genesis_key(genesis.domain), genesis, principal=principal, context=())
    proposal.close()
