"""SigningKeyService: manages the keys with which controllers sign events.

The service prepares this controller's next key, grants and revokes the keys of downstream controllers, and publishes
root key rotations. It never needs a root private key.
"""

from collections.abc import Sequence

from controller.auth.caller import Caller
from controller.auth.methods import method_for_request
from controller.auth.scope import UNKNOWN_DOMAIN, find_root_domain
from controller.errors.exceptions import partial_write
from controller.features.peers.key_change import store_genesis
from controller.features.peers.surviving_writes import list_surviving_writes
from controller.fleet.audit.entries import write_audit
from controller.fleet.state_view import StateView
from controller.fleet.trust import build_revoked_record, read_domain_trust, trust_key
from controller.pki.root_of_trust import rotation_key
from controller.pki.signing import check_public_key
from controller.replica.retention import get_effective_retention
from controller.replica.writes import WriteContext
from controller.rpc.services import ServicePart
from controller.rpc.writes import require_parent, write_as_parent
from controller.sync.log_search import search_log
from federation.errors import InvalidField, InvalidWrite, WrongState
from federation.events.aspects import KEY_GRANT, STREAM_REVOKED
from federation.events.chain import compute_key_id
from federation.events.identifiers import StreamId
from federation.limits.values import check_id, check_text
from federation.rules.keys import KEY_SUPERSEDED, KEY_UNKNOWN
from federation.rules.root_key_rotation import InvalidRootChain, RootChain, RootChainMismatch, check_chain
from federation.state.recovery import Action
from federation.sync.arrivals import find_positions_before
from federation.writes.key_change import check_planned_genesis, write_planned_genesis
from federation.writes.root_replacement import list_later_genesis_records
from federation.writes.signing_blocked import signing_blocked_error
from federation.writes.stream_revocation import (
    Position,
    build_planned_grant,
    build_revocation,
    count_voided_events,
    decide_revocation,
    require_downstream_domain,
)
from souverix.formats.bundle.root_chain import InvalidRootFile, read_genesis
from souverix.internal.v1 import records_pb2
from souverix.trust.errors import TrustError
from souverix.v1 import signing_key_pb2


class SigningKeyService(ServicePart):
    """Implements the SigningKeyService RPCs."""

    async def prepare_signing_key(
        self, request: signing_key_pb2.PrepareSigningKeyRequest, caller: Caller
    ) -> signing_key_pb2.PrepareSigningKeyResponse:
        """Returns this controller's next signing key, and generates it if necessary.

        This also works if a restore has lost the current key or its grant. Raises `SigningKeyNotActive` if the
        controller is revoked or moving, and `WrongState` if the key cannot be stored.
        """
        replica, journal = self._replica, self._replica.journal()
        if replica.signing_blocked not in ("", KEY_SUPERSEDED, KEY_UNKNOWN):
            raise signing_blocked_error(replica.signing_blocked)
        reply = signing_key_pb2.PrepareSigningKeyResponse(
            controller=replica.config.controller.id, old_key_id=replica.signer.key_id
        )
        key = replica.keys.get_key_to_grant()
        if not request.validate_only:
            try:
                key = await replica.keys.prepare_next_key(journal)
            except TrustError as error:
                raise WrongState(f"failed to store the next signing key: {error}") from error
            with partial_write("the next signing key"):
                await self._audit_key("key.prepared", key.key_id, caller)
        if key is not None:
            reply.key_id, reply.public_key = key.key_id, key.public_key
        return reply

    async def _audit_key(self, action: str, key_id: str, caller: Caller) -> None:
        """Audits a step of this controller's key change, unless it has no key that could sign the entry."""
        replica = self._replica
        record = caller.audit_record(
            action,
            resource=f"controllers/{replica.config.controller.id}",
            changes=[{"field": "key_id", "old_value": replica.signer.key_id, "new_value": key_id}],
        )
        if not replica.signing_blocked:
            await replica.journal().submit(lambda proposal: write_audit(proposal, record, domain=self._own_domain))

    async def revoke_controller(
        self, request: signing_key_pb2.RevokeControllerRequest, caller: Caller
    ) -> signing_key_pb2.RevokeControllerResponse:
        """Revokes a downstream controller's event streams.

        Raises `InvalidWrite` for an invalid request, and propagates errors from `write_as_parent`.
        """
        state, controller = self._state, request.controller
        domain = self._authorize_target(request, caller)
        subject = f"controllers/{controller}"
        since_ms = request.void_since.ToMilliseconds() if request.HasField("void_since") else None
        if since_ms is not None and since_ms <= 0:
            raise InvalidWrite("void_since must be after 1970-01-01; omit it to keep all applied events valid")
        cut_positions: dict[StreamId, Position] = {}
        surviving_writes: signing_key_pb2.SurvivingWrites | None = None
        if since_ms is not None:
            search = find_positions_before(state, controller, domain, since_ms)
            cut_positions = await search_log(self._replica, search)
            is_visible = self._replica.authorizer.build_visibility_predicate(caller)
            surviving_writes = await list_surviving_writes(
                self._replica, controller, since_ms, cut_positions, is_visible
            )
        # A retry is answered from the stored revocation.
        revocation = STREAM_REVOKED.read(state, domain, subject) or records_pb2.StreamRevocation()
        lacks_events = self._replica.recovery.forbids_ending_streams(controller)

        def decide(context: WriteContext) -> None:
            nonlocal revocation
            is_deferred, reason = context.proposal.recovery.forbids_ending_streams(controller), request.reason
            if since_ms is None:
                revocation = decide_revocation(state, controller, domain, reason, is_deferred=is_deferred)
            else:
                self._check_retention(domain, context.proposal.wall_ms - since_ms)
                revocation = build_revocation(state, controller, domain, cut_positions, reason)
                revocation.voids_writes = True
            if (trust := read_domain_trust(context.proposal, domain)) is not None:
                now_ms = context.proposal.wall_ms
                ca_record = build_revoked_record(trust, min(since_ms or now_ms, now_ms), now_ms)
                context.write(*trust_key(domain), ca_record)
            context.write(domain, subject, STREAM_REVOKED, revocation)

        def fill_reply(_: StateView, reply: signing_key_pb2.RevokeControllerResponse) -> None:
            reply.recovering = bool(revocation.deferred_by) if since_ms is None else lacks_events
            if surviving_writes is not None:
                reply.surviving_writes.CopyFrom(surviving_writes)
            reply.stream_count = len(revocation.streams)
            reply.voided_event_count = count_voided_events(state, revocation)

        parent, resource = require_parent(state, domain), f"domains/{domain}/{subject}"
        return await write_as_parent(self._replica, request, caller, parent, resource, decide, fill_reply)

    def _check_retention(self, domain: str, age_ms: int) -> None:
        """Raises `InvalidField` if a subtree's values from `age_ms` ago may have been pruned."""
        for subdomain in self._state.authority.list_subtree(domain):
            retention = get_effective_retention(self._replica.config.history, self._state, subdomain)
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
        """Grants the next signing key in a planned change. Raises `WrongState` if the controller is revoked."""
        if request.genesis:
            return await self._grant_root_key(request, caller)
        domain = self._authorize_target(request, caller)
        subject = f"controllers/{request.controller}"

        def decide(context: WriteContext) -> None:
            check_public_key("public_key", request.public_key)
            # The restore may have lost the controller's revocation.
            self._replica.recovery.require(Action.GRANT_SIGNING_KEY)
            caller.require_restore_proof("grant a signing key")
            grant = build_planned_grant(context.proposal, request.controller, domain, request.public_key)
            context.write(domain, subject, KEY_GRANT, grant)

        def fill_reply(_: StateView, reply: signing_key_pb2.GrantSigningKeyResponse) -> None:
            reply.key_id = compute_key_id(request.public_key)

        parent, resource = require_parent(self._state, domain), f"domains/{domain}/{subject}"
        return await write_as_parent(self._replica, request, caller, parent, resource, decide, fill_reply)

    async def _grant_root_key(
        self, request: signing_key_pb2.GrantSigningKeyRequest, caller: Caller
    ) -> signing_key_pb2.GrantSigningKeyResponse:
        """Publishes the genesis in which the offline root key grants this controller's next key."""
        replica, domain = self._replica, self._own_domain
        replica.require_leader()
        replica.authorizer.check_domain(method_for_request(request), caller, domain)
        check_text(request.reason, "reason")
        try:
            genesis = read_genesis(request.genesis)
        except InvalidRootFile as error:
            raise InvalidField("genesis", f"is invalid: {error}") from error
        key = genesis.key
        if (key.controller, key.public_key, genesis.domain) != (request.controller, request.public_key, domain):
            raise InvalidField("genesis", "must grant this key, and be sent to the root controller")

        def check() -> None:
            replica.recovery.require(Action.CHANGE_OWN_KEY)
            next_key = replica.keys.get_key_to_grant()
            if next_key is None or next_key.key_id != key.key_id:
                raise WrongState(f"key {key.key_id} is not waiting for a grant", field="public_key")
            check_planned_genesis(self._state, replica.identity, replica.signer.key_id, genesis)

        def decide(context: WriteContext) -> None:
            check()
            write_planned_genesis(context.proposal, genesis, caller.principal)

        def fill_reply(_: StateView, reply: signing_key_pb2.GrantSigningKeyResponse) -> None:
            reply.key_id = key.key_id

        if key.key_id == replica.signer.key_id and not replica.signing_blocked:  # A retry.
            return signing_key_pb2.GrantSigningKeyResponse(key_id=key.key_id)
        check()
        if not request.validate_only:
            await store_genesis(replica, genesis)
        resource = f"domains/{domain}/controllers/{key.controller}"
        return await write_as_parent(replica, request, caller, domain, resource, decide, fill_reply)

    async def get_root_chain(
        self, request: signing_key_pb2.GetRootChainRequest, caller: Caller
    ) -> signing_key_pb2.GetRootChainResponse:
        """Returns the root key configured at this replica, and its chain of successors."""
        roots = self._state.keys.roots
        return signing_key_pb2.GetRootChainResponse(
            configured_public_key=roots.root_key,
            current_public_key=roots.current,
            chain=signing_key_pb2.RootChain(rotations=roots.rotations),
            genesis_hash=roots.genesis_hash,
        )

    async def publish_root_chain(
        self, request: signing_key_pb2.PublishRootChainRequest, caller: Caller
    ) -> signing_key_pb2.PublishRootChainResponse:
        """Publishes the root key rotations in a chain that have not been published yet."""
        domain = find_root_domain(self._state, self._replica.config.controller.domain)
        published_count = 0

        def decide(context: WriteContext) -> None:
            nonlocal published_count
            self._check_chain(request.chain.rotations)
            key = rotation_key(domain)
            last_published = context.proposal.winner(key)
            unpublished_rotations = request.chain.rotations[
                last_published.body().number if last_published is not None else 0 :
            ]
            for rotation in unpublished_rotations:
                context.write(*key, rotation)
            published_count = len(unpublished_rotations)

        def fill_reply(_: StateView, reply: signing_key_pb2.PublishRootChainResponse) -> None:
            reply.published_count = published_count

        return await write_as_parent(self._replica, request, caller, domain, f"domains/{domain}", decide, fill_reply)

    def _check_chain(self, rotations: Sequence[signing_key_pb2.RootKeyRotation]) -> None:
        """Validates a root chain. Raises `InvalidWrite` or `WrongState`.

        Other controllers would quarantine an invalid chain together with all later events in its stream.
        """
        if not rotations:
            raise InvalidField("chain", "must contain at least one key rotation")
        roots = self._state.keys.roots
        try:
            check_chain(roots.verifier, rotations)
        except InvalidRootChain as error:
            raise InvalidWrite(str(error), field="chain", why=error.rejection.value) from error
        mismatch = roots.find_mismatch(rotations)
        if mismatch is RootChainMismatch.FORKED:
            raise WrongState(
                "the chain diverges from the active root chain, which ends with root "
                f"{compute_key_id(roots.current)}; published rotations cannot be replaced",
                field="chain",
            )
        if mismatch is not None:
            raise InvalidWrite(
                "the chain belongs to another federation: its genesis or root keys do not match this controller's",
                field="chain",
            )
        if len(rotations) > len(roots.rotations):
            extended_roots = RootChain(roots.verifier, roots.root_key, rotations)
            for genesis in list_later_genesis_records(self._state):
                if not extended_roots.is_genesis_valid(genesis):
                    raise InvalidField(
                        "chain",
                        f"omits the genesis that granted key {genesis.key.key_id} to the root "
                        "controller; create the chain again with the latest genesis record",
                    )

    def _authorize_target(
        self, request: signing_key_pb2.RevokeControllerRequest | signing_key_pb2.GrantSigningKeyRequest, caller: Caller
    ) -> str:
        """Validates and authorizes a request, and returns the domain of its target controller. Raises
        `FederationError`.
        """
        check_id(request.controller, "controller")
        check_text(request.reason, "reason")
        state, controller = self._state, request.controller
        served_domain = state.authority.find_domain_served_by(controller) or state.keys.find_domain(controller)
        self._replica.authorizer.check_domain(method_for_request(request), caller, served_domain or UNKNOWN_DOMAIN)
        return require_downstream_domain(state, find_root_domain(state, self._own_domain), controller)
