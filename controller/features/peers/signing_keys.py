"""Signing keys: rotates this controller's key, revokes or grants keys of controllers below, and publishes successors of
the root key. Root private keys are never needed here.
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence

from controller.auth.caller import Caller
from controller.auth.methods import method_for_request
from controller.auth.scope import UNKNOWN_DOMAIN, find_root_domain
from controller.eventlog.errors import LogError
from controller.features.peers.key_rotation import KeyRotation
from controller.fleet.facts import Facts
from controller.fleet.recovery import require_not_recovering
from controller.fleet.twin.fields import check_id, check_text
from controller.pki.root_of_trust import succession_key
from controller.pki.signing import Ed25519Signer, check_public_key
from controller.replica.replica import Replica
from controller.replica.writes import WriteContext
from controller.rpc.services import ServicePart
from controller.rpc.writes import require_parent, write_as_parent
from federation.errors import InvalidField, InvalidWrite, WrongState
from federation.events.aspects import KEY_GRANT, STREAM_SEALED
from federation.events.chain import compute_key_id
from federation.events.codec import stream_from_message
from federation.events.identifiers import StreamId
from federation.rules.root_succession import InvalidRootChain, RootChainMismatch, check_chain
from federation.writes.stream_revocation import (
    Position,
    build_key_grant,
    build_revocation,
    last_valid_position,
    require_downstream_domain,
    streams_in_subtree,
)
from souverix.internal.v1 import facts_pb2
from souverix.trust.errors import TrustError
from souverix.v1 import signing_key_pb2


class SigningKeyService(ServicePart):
    """The service of one replica."""

    def __init__(self, replica: Replica, rotation: KeyRotation) -> None:
        super().__init__(replica)
        self._rotation = rotation

    async def rotate_signing_key(
        self, request: signing_key_pb2.RotateSigningKeyRequest, caller: Caller
    ) -> signing_key_pb2.RotateSigningKeyResponse:
        """Replaces this controller's signing key by the next one. Creates the next key if none is prepared.

        Raises `WrongState` if signing is blocked, or if the file of the next key is unusable, and `InRecoveryMode`.
        """
        replica, keys = self._replica, self._replica.signer
        replica.require_leader()
        me = replica.config.controller.id
        reply = signing_key_pb2.RotateSigningKeyResponse(controller=me, old_key_id=keys.key_id)
        if replica.signing_blocked:
            raise WrongState(
                f"{me} may sign nothing with the key it has ({replica.signing_blocked}), so it cannot name "
                "another; its parent grants it one (souverixctl federation grant-key)",
                why=replica.signing_blocked,
            )
        # Peers may still return another version of this log, which could not be merged once its key is replaced.
        require_not_recovering(self._state, replica.identity, "rotate its signing key")
        try:
            await asyncio.to_thread(keys.reload)
            offered = keys.offered(self._state, me)
            if request.validate_only:
                if offered is not None:
                    reply.key_id, reply.public_key = offered.key_id, offered.public_key
                return reply
            key = offered or Ed25519Signer.generate()
            reply.old_key_id = await self._rotation.rotate(key, caller)
        except (OSError, TrustError) as error:
            raise WrongState(f"the file of the next signing key cannot be used: {error}") from error
        reply.key_id, reply.public_key = key.key_id, key.public_key
        return reply

    async def revoke_controller(
        self, request: signing_key_pb2.RevokeControllerRequest, caller: Caller
    ) -> signing_key_pb2.RevokeControllerResponse:
        """Revokes the streams of a controller below, and grants it a new key if the request has one.

        Raises `InvalidWrite` for an invalid request, and the errors of `write_as_parent`.
        """
        state, controller = self._state, request.controller
        domain = self._domain_of(request, caller)
        subject = f"controllers/{controller}"
        since_ms = request.void_since.ToMilliseconds() if request.HasField("void_since") else None
        if since_ms is not None and since_ms <= 0:
            raise InvalidWrite(
                "void_since is before 1970; leave it out to void nothing that is in effect"
            )
        positions = await valid_positions(self._replica, controller, domain, since_ms)

        def decide(context: WriteContext) -> None:
            sealed = build_revocation(state, controller, domain, positions, request.reason)
            context.write(domain, subject, STREAM_SEALED, sealed)
            if request.public_key:
                check_public_key("public_key", request.public_key)
                first = sealed.incarnation + 1
                grant = build_key_grant(state, controller, domain, request.public_key, first)
                _write_grant(context, grant)

        received = sum(state.streams[stream].received for stream in positions)
        voided = received - sum(last for last, _ in positions.values())

        def show(_: Facts, reply: signing_key_pb2.RevokeControllerResponse) -> None:
            reply.stream_count = sum(last > 0 for last, _ in positions.values())
            reply.voided_event_count = voided

        parent, resource = require_parent(state, domain), f"domains/{domain}/{subject}"
        return await write_as_parent(self._replica, request, caller, parent, resource, decide, show)

    async def grant_signing_key(
        self, request: signing_key_pb2.GrantSigningKeyRequest, caller: Caller
    ) -> signing_key_pb2.GrantSigningKeyResponse:
        """Grants a key to a controller below."""
        domain = self._domain_of(request, caller)
        subject = f"controllers/{request.controller}"

        def decide(context: WriteContext) -> None:
            check_public_key("public_key", request.public_key)
            grant = build_key_grant(self._state, request.controller, domain, request.public_key)
            _write_grant(context, grant)

        def show(_: Facts, reply: signing_key_pb2.GrantSigningKeyResponse) -> None:
            reply.key_id = compute_key_id(request.public_key)

        parent, resource = require_parent(self._state, domain), f"domains/{domain}/{subject}"
        return await write_as_parent(self._replica, request, caller, parent, resource, decide, show)

    async def get_root_chain(
        self, request: signing_key_pb2.GetRootChainRequest, caller: Caller
    ) -> signing_key_pb2.GetRootChainResponse:
        """Returns the root key configured at this replica, and its chain of successors."""
        roots = self._state.keys.roots
        return signing_key_pb2.GetRootChainResponse(
            configured_public_key=roots.root_key,
            current_public_key=roots.current,
            chain=signing_key_pb2.RootChain(successions=roots.successions),
            genesis_hash=roots.genesis_hash,
        )

    async def publish_root_chain(
        self, request: signing_key_pb2.PublishRootChainRequest, caller: Caller
    ) -> signing_key_pb2.PublishRootChainResponse:
        """Publishes the successors in a chain that are not published yet."""
        domain = find_root_domain(self._state, self._replica.config.controller.domain)
        published_count = 0

        def decide(context: WriteContext) -> None:
            nonlocal published_count
            self._check_chain(request.chain.successions)
            key = succession_key(domain)
            newest = context.proposal.winner(key)
            new = request.chain.successions[newest.body().number if newest is not None else 0 :]
            for succession in new:
                context.write(*key, succession)
            published_count = len(new)

        def show(_: Facts, reply: signing_key_pb2.PublishRootChainResponse) -> None:
            reply.published_count = published_count

        return await write_as_parent(
            self._replica, request, caller, domain, f"domains/{domain}", decide, show
        )

    def _check_chain(self, successions: Sequence[signing_key_pb2.RootSuccession]) -> None:
        """Refuses a chain that others would quarantine with all that follows. Raises `InvalidWrite`, `WrongState`."""
        if not successions:
            raise InvalidField("chain", "is required: at least one succession")
        roots = self._state.keys.roots
        try:
            check_chain(roots.verifier, successions)
        except InvalidRootChain as error:
            raise InvalidWrite(str(error), field="chain", why=error.rejection.value) from error
        difference = roots.difference(successions)
        if difference is RootChainMismatch.FORKED:
            raise WrongState(
                "the chain names another root after one that is known here than the chain in force, which ends with "
                f"root {compute_key_id(roots.current)}; what was published is not taken back",
                field="chain",
            )
        if difference is not None:
            raise InvalidWrite(
                "the chain is of another federation: its genesis or its roots are not those known here",
                field="chain",
            )

    def _domain_of(
        self,
        request: signing_key_pb2.RevokeControllerRequest | signing_key_pb2.GrantSigningKeyRequest,
        caller: Caller,
    ) -> str:
        """Returns the domain that the controller in a request serves. Raises core errors."""
        check_id(request.controller, "controller")
        check_text(request.reason, "reason")
        state, controller = self._state, request.controller
        served = state.authority.domain_served_by(controller) or state.keys.domain_of(controller)
        self._replica.authorizer.check_domain(
            method_for_request(request), caller, served or UNKNOWN_DOMAIN
        )
        return require_downstream_domain(
            state, find_root_domain(state, self._own_domain), controller
        )


async def valid_positions(
    replica: Replica, controller: str, domain: str, void_since_ms: int | None
) -> dict[StreamId, Position]:
    """Returns the last event of each stream that stays valid when `controller`, which serves `domain`, is revoked.

    That is the last valid event here, or the last one that arrived before `void_since_ms`. Raises `LogError`.
    """
    positions: dict[StreamId, Position] = {}
    for stream in streams_in_subtree(replica.state, controller, domain):
        stream_state = replica.state.streams[stream]
        positions[stream] = last_valid_position(stream_state)
        limit = replica.state.limit(stream)
        if limit is not None and stream_state.applied == limit.last:
            # Only the earlier revocation still knows the chain hash at which the valid events end.
            positions[stream] = (limit.last, limit.chain_hash)
        if void_since_ms is not None:
            before = stream_state.index.last_before(void_since_ms)
            if before < positions[stream][0]:
                positions[stream] = (before, await _chain_hash(replica, stream, before))
    return positions


async def _chain_hash(replica: Replica, stream: StreamId, last: int) -> bytes:
    """Returns the chain hash after the last event of a run, read from the log. Raises `LogError`."""
    if last == 0:
        return b""
    offset = replica.state.streams[stream].index.offset_of(last)
    commits = await replica.read_commits(offset, 1) if offset is not None else []
    for run in commits[0].runs if commits else ():
        if run.seal.sequence == last and stream_from_message(run.stream) == stream:
            return run.seal.chain_hash
    raise LogError(f"event {last} of {stream} is not where the index says")


def _write_grant(context: WriteContext, grant: facts_pb2.KeyGrant) -> None:
    """Drafts a grant with an endorsement, which proves the key to the controller's air-gapped children."""
    endorsement = context.proposal.endorse(grant.controller, grant.domain, grant.public_key)
    grant.endorsement.CopyFrom(endorsement)
    context.write(grant.domain, f"controllers/{grant.controller}", KEY_GRANT, grant)
