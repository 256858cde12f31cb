"""Completes a planned change of a controller's signing key.

1. The controller generates the next key, and keeps signing with the old one.
2. Its parent grants the next key in the current key generation, so that a revocation covers both keys. The
   root controller writes its own grant, as a genesis that the offline root key has signed.
3. When the grant arrives, the controller switches to the new key and destroys the old one.
4. It writes a `KeyRetirement` with the old key's final position in each stream. Peers accept nothing beyond those.

Invariant: the latest retirement covers all events in its writer's log that the old key signed. Step 4 depends on the
state, so any leader can perform it, and repeats it if the invariant no longer holds. For example, a controller that is
restored from an earlier backup signs with the old key until it learns of the change. Once it has a valid key again, a
second retirement covers those events.
"""

from federation.errors import InvalidField
from federation.events.aspects import KEY_RETIREMENT
from federation.events.identifiers import Identity, Origin, StreamId
from federation.events.incarnations import FIRST_INCARNATION, get_generation
from federation.rules.keys import compute_stream_digest
from federation.rules.root_key_rotation import genesis_hash
from federation.rules.streams import get_own_stream
from federation.state.recovery import Action, RecoveryStatus
from federation.state.state import FederationState
from federation.writes.proposal import Proposal
from federation.writes.root_replacement import get_genesis_key
from souverix.internal.v1.records_pb2 import Genesis, KeyRetirement


def find_key_to_retire(state: FederationState, identity: Identity, key_id: str) -> str:
    """Returns the ID of a key that the active key `key_id` must retire now, or an empty string.

    After a restore, a key's first retirement waits, because it would void the events that peers have yet to return.
    """
    keys, controller, domain = state.keys, identity.controller, identity.domain
    replaced = keys.find_replaced_keys(controller, domain, key_id)
    if not replaced:
        return ""
    for old_key_id in sorted(replaced):
        incarnations = keys.list_retiring_incarnations(controller, domain, old_key_id)
        if not incarnations and not RecoveryStatus(state, identity).forbids(Action.RETIRE_OWN_KEY):
            return old_key_id
        if incarnations and old_key_id in _find_blocking_keys(state, identity, incarnations[-1]):
            return old_key_id
    for stream in state.stream_directory.list_written_by(controller):
        if overrun_keys := replaced & _find_overrun_keys(state, stream, domain):
            return min(overrun_keys)
    return ""


def needs_new_incarnation(state: FederationState, identity: Identity) -> bool:
    """Returns whether peers reject the stream that would carry a retirement, because a retired key has extended it."""
    return bool(_find_blocking_keys(state, identity, identity.incarnation))


def write_key_retirement(proposal: Proposal, old_key_id: str) -> None:
    """Records the final positions of a replaced key. Errors from `Proposal.write` are propagated."""
    state, controller, domain = proposal.state, proposal.identity.controller, proposal.identity.domain
    ends = sorted(
        (compute_stream_digest(stream), last_sequence)
        for stream in state.stream_directory.list_written_by(controller)
        if (last_sequence := state.streams[stream].find_key_ends().get(old_key_id))
    )
    retirement = KeyRetirement(
        controller=controller,
        domain=domain,
        key_id=old_key_id,
        stream_digests=[digest for digest, _ in ends],
        last_sequences=[last_sequence for _, last_sequence in ends],
        time_ms=proposal.wall_ms,
        incarnation=proposal.identity.incarnation,
    )
    subject, principal = f"controllers/{controller}", f"controller:{controller}"
    proposal.write(domain, subject, KEY_RETIREMENT, retirement, principal=principal)


def check_planned_genesis(state: FederationState, identity: Identity, key_id: str, genesis: Genesis) -> None:
    """Raises `InvalidField` unless the root key grants a successor to the root controller's key `key_id`."""
    key, known = genesis.key, state.siblings(get_genesis_key(identity.domain))
    if not state.keys.roots.is_genesis_valid(genesis):
        raise InvalidField("genesis", "is not signed by this federation's current root key")
    if (
        key_id not in key.replaced_key_ids
        or (key.first_incarnation or FIRST_INCARNATION) != get_generation(identity.incarnation)
        or any(genesis_hash(write.body()) not in genesis.previous_hashes for write in known)
    ):
        raise InvalidField("genesis", "was not created from the latest genesis record")


def write_planned_genesis(proposal: Proposal, genesis: Genesis, principal: str) -> None:
    """Writes the grant of the root controller's next key. Errors from `Proposal.write` are propagated."""
    proposal.write(*get_genesis_key(genesis.domain), genesis, principal=principal, context=())
    proposal.close()


def _find_overrun_keys(state: FederationState, stream: StreamId, domain: str) -> set[str]:
    """Returns the retired keys that have signed events of `stream` beyond their latest final positions.

    An earlier incarnation's record does not suffice, because it can be behind events that the latest one keeps out.
    """
    return {
        key_id
        for key_id, sequence in state.streams[stream].find_key_ends().items()
        if state.keys.exceeds_latest_retirement(stream, domain, sequence, key_id)
    }


def _find_blocking_keys(state: FederationState, identity: Identity, incarnation: str) -> set[str]:
    """Returns the keys that have signed in an incarnation's control stream, although an earlier one retired them.

    Peers stop reading the stream at such an event, so they never see a retirement that follows it.
    """
    controller, domain = identity.controller, identity.domain
    stream_state = state.streams.get(get_own_stream(domain, Origin(controller, incarnation), KEY_RETIREMENT))
    return {
        key_id
        for key_id in (stream_state.find_key_ends() if stream_state else ())
        if any(retiring < incarnation for retiring in state.keys.list_retiring_incarnations(controller, domain, key_id))
    }
