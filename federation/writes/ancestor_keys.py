"""Keeps a stolen controller from occupying the stream positions that will carry its revocation.

A batch with an unknown key is normally stored until its grant arrives. A stolen region could thus append a batch with
an invented key to the root's stream at a zone, which would then reject the root's next event: the region's revocation.
A stolen parent could do the same to the streams of its replacement. The sender keeps such batches until the key is
known, or until an operator has accepted or discarded them.
"""

from federation.events.chain import signature_message
from federation.events.identifiers import Lane, StreamId
from federation.events.incarnations import FIRST_INCARNATION, get_generation
from federation.rules.acceptance import read_valid_genesis
from federation.rules.streams import ReceivedBatch
from federation.state.recovery import Action, RecoveryStatus
from federation.state.state import FederationState
from federation.writes.receive import StreamHead, is_decided_range


class AncestorKeys:
    """Checks the keys of the batches in one commit, which can contain both a genesis and the batches that need it."""

    def __init__(self, state: FederationState, recovery: RecoveryStatus) -> None:
        self._state = state
        self._recovery = recovery
        #: The public keys that this commit's genesis records grant, by key generation and key ID.
        self._granted: dict[tuple[str, str], bytes] = {}

    def admit(self, peer: str, stream: StreamId, batch: ReceivedBatch, *, peer_is_parent: bool) -> bool:
        """Returns whether a batch may be stored, and remembers the root keys that it grants.

        `peer_is_parent` comes from the link, because a stolen parent can truncate the records that make it an ancestor.
        """
        state, writer = self._state, stream.origin.controller
        if writer == state.controller or state.limit(stream) is not None:
            return True  # A revocation's chain hash decides between the versions of a stream.
        domain = state.keys.find_domain(writer) or ""
        if state.authority.get_path(domain) == (domain,):
            return self._admit_from_root(peer, stream, batch)
        if state.keys.has_key(writer, batch.signature.key_id):
            return True
        end = StreamHead(batch.signature.sequence, batch.signature.chain_hash)
        if is_decided_range(peer, stream, end.received - len(batch.writes) + 1, end, state):
            return True
        is_ancestor = writer in state.authority.list_upstream_controllers(state.controller)
        if writer == peer and (is_ancestor or peer_is_parent):
            # A parent without any known grant may be the root, whose genesis is in this commit.
            return self._is_generation_known(stream) or self._admit_from_root(peer, stream, batch)
        if writer == peer and state.validity.restrictions.revoked_incarnation(writer):
            # A revoked child must not escape its revocation with an invented key and a later generation. After
            # a restore, such a batch is kept unapplied, because it can be the only trace of a forgotten replacement.
            return self._recovery.forbids(Action.ASSUME_COMPLETE_LOG) or self._is_generation_known(stream)
        return not is_ancestor

    def _is_generation_known(self, stream: StreamId) -> bool:
        """Returns whether an upstream controller has granted or revoked the stream's generation, or a later one."""
        controller, incarnation = stream.origin
        return get_generation(incarnation) <= self._state.keys.get_latest_generation(controller)

    def _admit_from_root(self, peer: str, stream: StreamId, batch: ReceivedBatch) -> bool:
        keys, signature, writer = self._state.keys, batch.signature, stream.origin.controller
        generation = get_generation(stream.origin.incarnation)
        if writer == peer and generation == FIRST_INCARNATION:
            return True
        for write in batch.writes if stream.lane is Lane.CONTROL else ():
            if genesis := read_valid_genesis(write, stream, keys):
                self._granted[generation, genesis.key.key_id] = genesis.key.public_key
        if keys.has_key(writer, signature.key_id):
            return any(
                (entitlement.first_incarnation or FIRST_INCARNATION) == generation
                for entitlement in keys.entitlements(writer, signature.key_id)
            )
        public_key = self._granted.get((generation, signature.key_id))
        message = signature_message(stream, signature.sequence, signature.chain_hash)
        return public_key is not None and keys.verifier.verify(public_key, message, signature.value)
