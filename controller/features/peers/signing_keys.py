"""SigningKeyService: manages the keys with which controllers sign events.

The service rotates this controller's key, grants and revokes the keys of downstream controllers, and publishes root key
successions. It never needs a root private key.
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence

from controller.auth.caller import Caller
from controller.auth.methods import method_for_request
from controller.auth.scope import UNKNOWN_DOMAIN, find_root_domain
from controller.features.peers.key_rotation import KeyRotation
from controller.fleet.recovery import require_not_recovering
from controller.fleet.state_view import StateView
from controller.fleet.twin.fields import check_id, check_text
from controller.pki.root_of_trust import succession_key
from controller.pki.signing import Ed25519Signer, check_public_key
from controller.replica.replica import Replica
from controller.replica.retention import get_effective_retention
from controller.replica.writes import WriteContext
from controller.rpc.services import ServicePart
from controller.rpc.writes import require_parent, write_as_parent
from controller.sync.log_search import search_log
from federation.errors import InvalidField, InvalidWrite, WrongState
from federation.events.aspects import KEY_GRANT, STREAM_SEALED
from federation.events.chain import compute_key_id
from federation.events.identifiers import StreamId
from federation.rules.root_succession import (
    InvalidRootChain,
    RootChain,
    RootChainMismatch,
    check_chain,
)
from federation.sync.arrivals import find_positions_before
from federation.writes.root_replacement import list_later_genesis_records
from federation.writes.stream_revocation import (
    Position,
    build_key_grant,
    build_revocation,
    count_voided_events,
    decide_revocation,
    may_lack_events,
    require_downstream_domain,
)
from souverix.internal.v1 import facts_pb2
from souverix.trust.errors import TrustError
from souverix.v1 import signing_key_pb2


class SigningKeyService(ServicePart):
    """Implements the SigningKeyService RPCs."""

    def __init__(self, replica: Replica, rotation: KeyRotation) -> None:
        super().__init__(replica)
        self._rotation = rotation

    async def rotate_signing_key(
        self, request: signing_key_pb2.RotateSigningKeyRequest, caller: Caller
    ) -> signing_key_pb2.RotateSigningKeyResponse:
        """Rotates this controller's signing key, generating a new key unless one has been provided.

        Raises `WrongState` if signing is blocked or the next key file is unusable, and `InRecoveryMode` after a
        restore.
        """
        replica, keys = self._replica, self._replica.signer
        replica.require_leader()
        controller_id = replica.config.controller.id
        reply = signing_key_pb2.RotateSigningKeyResponse(
            controller=controller_id, old_key_id=keys.key_id
        )
        if replica.signing_blocked:
            raise WrongState(
                f"cannot rotate the signing key of {controller_id}: its current key is not allowed to sign "
                f"({replica.signing_blocked}); grant it a new key at its parent with `souverixctl "
                "federation grant-key`",
                why=replica.signing_blocked,
            )
        # Peers may still send back a diverged version of this log, which could not be merged after a key rotation.
        require_not_recovering(self._state, replica.identity, "rotate its signing key")
        try:
            await asyncio.to_thread(keys.reload)
            next_key = keys.find_offered_key(self._state, controller_id)
            if request.validate_only:
                if next_key is not None:
                    reply.key_id, reply.public_key = next_key.key_id, next_key.public_key
                return reply
            key = next_key or Ed25519Signer.generate()
            reply.old_key_id = await self._rotation.rotate(key, caller)
        except (OSError, TrustError) as error:
            raise WrongState(f"cannot use the next signing key file: {error}") from error
        reply.key_id, reply.public_key = key.key_id, key.public_key
        return reply

    async def revoke_controller(
        self, request: signing_key_pb2.RevokeControllerRequest, caller: Caller
    ) -> signing_key_pb2.RevokeControllerResponse:
        """Revokes a downstream controller's event streams, and grants it a new key if the request contains one.

        Raises `InvalidWrite` for an invalid request, and propagates errors from `write_as_parent`.
        """
        state, controller = self._state, request.controller
        domain = self._authorize_target(request, caller)
        subject = f"controllers/{controller}"
        since_ms = request.void_since.ToMilliseconds() if request.HasField("void_since") else None
        if since_ms is not None and since_ms <= 0:
            raise InvalidWrite(
                "void_since must be after 1970-01-01; omit it to keep all applied events valid"
            )
        cut_positions: dict[StreamId, Position] = {}
        if since_ms is not None:
            search = find_positions_before(state, controller, domain, since_ms)
            cut_positions = await search_log(self._replica, search)
        # A retry is answered from the stored revocation.
        revocation = STREAM_SEALED.read(state, domain, subject) or facts_pb2.StreamSealed()
        lacks_events = may_lack_events(state, controller, is_recovering=self._replica.is_recovering)

        def decide(context: WriteContext) -> None:
            nonlocal revocation
            is_recovering, reason = self._replica.is_recovering, request.reason
            if since_ms is None:
                revocation = decide_revocation(
                    state, controller, domain, reason, is_recovering=is_recovering
                )
            else:
                self._check_retention(domain, context.proposal.wall_ms - since_ms)
                revocation = build_revocation(state, controller, domain, cut_positions, reason)
            context.write(domain, subject, STREAM_SEALED, revocation)
            if request.public_key:
                check_public_key("public_key", request.public_key)
                grant = build_key_grant(
                    state,
                    controller,
                    domain,
                    request.public_key,
                    context.proposal.wall_ms,
                    is_replacement=True,
                )
                _write_grant(context, grant)

        def fill_reply(_: StateView, reply: signing_key_pb2.RevokeControllerResponse) -> None:
            reply.recovering = bool(revocation.deferred_by) if since_ms is None else lacks_events
            reply.stream_count = len(revocation.streams)
            reply.voided_event_count = count_voided_events(state, revocation)

        parent, resource = require_parent(state, domain), f"domains/{domain}/{subject}"
        return await write_as_parent(
            self._replica, request, caller, parent, resource, decide, fill_reply
        )

    def _check_retention(self, domain: str, age_ms: int) -> None:
        """Raises `InvalidField` if a subtree's values from `age_ms` ago may have been pruned."""
        for subdomain in self._state.authority.list_subtree(domain):
            retention = get_effective_retention(
                self._replica.config.history, self._state, subdomain
            )
            days = min(retention.reports_days, retention.state_days)
            if age_ms > days * 86_400_000 and not retention.hold:
                raise InvalidField(
                    "void_since",
                    f"is older than the {days:g}-day history retention of domain {subdomain}, so the "
                    "values from that time cannot be restored; choose a later time, and undo earlier "
                    "changes manually",
                )

    async def grant_signing_key(
        self, request: signing_key_pb2.GrantSigningKeyRequest, caller: Caller
    ) -> signing_key_pb2.GrantSigningKeyResponse:
        """Grants a signing key to a downstream controller."""
        domain = self._authorize_target(request, caller)
        subject = f"controllers/{request.controller}"

        def decide(context: WriteContext) -> None:
            check_public_key("public_key", request.public_key)
            grant = build_key_grant(
                self._state,
                request.controller,
                domain,
                request.public_key,
                context.proposal.wall_ms,
            )
            _write_grant(context, grant)

        def fill_reply(_: StateView, reply: signing_key_pb2.GrantSigningKeyResponse) -> None:
            reply.key_id = compute_key_id(request.public_key)

        parent, resource = require_parent(self._state, domain), f"domains/{domain}/{subject}"
        return await write_as_parent(
            self._replica, request, caller, parent, resource, decide, fill_reply
        )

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
        """Publishes the root key successions in a chain that have not been published yet."""
        domain = find_root_domain(self._state, self._replica.config.controller.domain)
        published_count = 0

        def decide(context: WriteContext) -> None:
            nonlocal published_count
            self._check_chain(request.chain.successions)
            key = succession_key(domain)
            last_published = context.proposal.winner(key)
            unpublished_successions = request.chain.successions[
                last_published.body().number if last_published is not None else 0 :
            ]
            for succession in unpublished_successions:
                context.write(*key, succession)
            published_count = len(unpublished_successions)

        def fill_reply(_: StateView, reply: signing_key_pb2.PublishRootChainResponse) -> None:
            reply.published_count = published_count

        return await write_as_parent(
            self._replica, request, caller, domain, f"domains/{domain}", decide, fill_reply
        )

    def _check_chain(self, successions: Sequence[signing_key_pb2.RootSuccession]) -> None:
        """Validates a root chain. Raises `InvalidWrite` or `WrongState`.

        Other controllers would quarantine an invalid chain together with all later events in its stream.
        """
        if not successions:
            raise InvalidField("chain", "must contain at least one key succession")
        roots = self._state.keys.roots
        try:
            check_chain(roots.verifier, successions)
        except InvalidRootChain as error:
            raise InvalidWrite(str(error), field="chain", why=error.rejection.value) from error
        mismatch = roots.find_mismatch(successions)
        if mismatch is RootChainMismatch.FORKED:
            raise WrongState(
                "the chain diverges from the active root chain, which ends with root "
                f"{compute_key_id(roots.current)}; published successions cannot be replaced",
                field="chain",
            )
        if mismatch is not None:
            raise InvalidWrite(
                "the chain belongs to another federation: its genesis or root keys do not match this "
                "controller's",
                field="chain",
            )
        if len(successions) > len(roots.successions):
            extended_roots = RootChain(roots.verifier, roots.root_key, successions)
            for genesis in list_later_genesis_records(self._state):
                if not extended_roots.is_genesis_valid(genesis):
                    raise InvalidField(
                        "chain",
                        f"omits the genesis that granted key {genesis.key.key_id} to the root "
                        "controller; create the chain again with the latest genesis record",
                    )

    def _authorize_target(
        self,
        request: signing_key_pb2.RevokeControllerRequest | signing_key_pb2.GrantSigningKeyRequest,
        caller: Caller,
    ) -> str:
        """Validates and authorizes a request, and returns the domain of its target controller. Raises
        `FederationError`.
        """
        check_id(request.controller, "controller")
        check_text(request.reason, "reason")
        state, controller = self._state, request.controller
        served_domain = state.authority.find_domain_served_by(controller) or state.keys.find_domain(
            controller
        )
        self._replica.authorizer.check_domain(
            method_for_request(request), caller, served_domain or UNKNOWN_DOMAIN
        )
        return require_downstream_domain(
            state, find_root_domain(state, self._own_domain), controller
        )


def _write_grant(context: WriteContext, grant: facts_pb2.KeyGrant) -> None:
    """Writes a key grant with an endorsement, which lets the controller's air-gapped children verify the key."""
    endorsement = context.proposal.endorse(grant.controller, grant.domain, grant.public_key)
    grant.endorsement.CopyFrom(endorsement)
    context.write(grant.domain, f"controllers/{grant.controller}", KEY_GRANT, grant)
