"""Drives recovery mode after a restore (see `controller.fleet.recovery`), and implements ConfirmMembership."""

import hashlib
import logging
from collections import Counter
from collections.abc import Iterable, Sequence

from controller.auth.caller import Caller
from controller.features.domains.governance import write_retirement
from controller.fleet import log_rollback, recovery
from controller.fleet.audit.entries import write_audit
from controller.fleet.secret_keys import lost_exclusion_count, published_key
from controller.fleet.state_view import ETAG_DIGITS
from controller.replica.losses import list_losses
from controller.replica.node_rules import OPERATE, check_autonomy, check_etag
from controller.replica.reconciler import MEMBERSHIP_RETRY_S, Reconciler, ReconcileResult
from controller.replica.replica import Replica
from controller.replica.writes import WriteContext
from controller.rpc.services import ServicePart
from controller.rpc.writes import write
from controller.sync.links import Links
from controller.sync.log_search import search_log
from controller.sync.pending_grants import find_lost_children
from federation.errors import InvalidField, NotFound, WrongState
from federation.events.aspects import (
    CATCH_UP_TARGET,
    LOG_ROLLED_BACK,
    NAME_COLLISION,
    REVOCATION_TARGET,
    SECRET_KEY,
    STREAM_REVOKED,
)
from federation.events.identifiers import Lane
from federation.limits.values import check_id, check_text
from federation.state.applied import AppliedCommit
from federation.state.recovery import PREVIEW_COMMAND
from federation.state.state import FederationState
from federation.sync.arrivals import find_positions_before
from federation.sync.grants import Grant, admit
from federation.writes.deferred_revocations import list_own_deferred
from federation.writes.proposal import FULL_BYTES
from federation.writes.stream_revocation import build_revocation
from federation.writes.transfers import authority_key
from souverix.formatting import enum_field_name
from souverix.internal.v1.records_pb2 import StreamRevocation
from souverix.v1 import controller_pb2
from souverix.v1.controller_pb2 import Member

_log = logging.getLogger(__name__)

#: Maximum number of losses in a preview, which keeps it below the message size limit.
MAX_LISTED_LOSSES = 1000


class RecoveryReconciler(Reconciler[str]):
    """Ends this controller's recovery once it has caught up, and replies to restored children. Uses a single
    queue key.
    """

    _is_catching_up = False
    _was_recovery_mode = False
    #: The controllers whose streams this controller must catch up with before it ends them.
    _revoked_controllers: frozenset[str] = frozenset()

    def enqueue_initial(self) -> None:
        """Queues a reconciliation."""
        self.queue.add(self.controller_id)

    def on_commit(self, applied: AppliedCommit) -> None:
        """Queues a reconciliation if a commit may require a new recovery record."""
        if (
            applied.authority_changed
            or applied.select_keys(LOG_ROLLED_BACK, CATCH_UP_TARGET, REVOCATION_TARGET, NAME_COLLISION)
            or any(stream.origin.controller in self._revoked_controllers for stream in applied.streams)
            or published_key(self.replica.identity.domain) in applied.select_keys(SECRET_KEY)
            or (self._is_catching_up and any(stream.lane is Lane.CONTROL for stream in applied.streams))
        ):
            self.enqueue_initial()

    async def reconcile(self, key: str) -> ReconcileResult:
        """Writes any recovery records that are due, after pending membership copies have been written."""
        state, identity = self.state, self.replica.identity
        self._is_catching_up = recovery.unfinished_recovery_record(state, identity.domain) is not None
        self._revoked_controllers = frozenset(revocation.controller for revocation in list_own_deferred(state))
        self._log_mode_change()
        if not recovery.has_due_records(state, identity):
            return None
        if self.replica.membership_copies.has_work():
            return MEMBERSHIP_RETRY_S
        return recovery.write_due_records

    def _log_mode_change(self) -> None:
        is_recovery_mode = self.replica.recovery.is_recovery_mode
        if is_recovery_mode and not self._was_recovery_mode:
            _log.warning("in recovery mode after a restore", extra={"next_step": PREVIEW_COMMAND})
        elif self._was_recovery_mode and not is_recovery_mode:
            _log.info("recovery mode ended")
        self._was_recovery_mode = is_recovery_mode


class MembershipConfirmation(ServicePart):
    """Implements ConfirmMembership."""

    def __init__(self, replica: Replica, links: Links) -> None:
        super().__init__(replica)
        self._links = links
        self._grants = links.grants

    async def confirm_membership(
        self, request: controller_pb2.ConfirmMembershipRequest, caller: Caller
    ) -> controller_pb2.ConfirmMembershipResponse:
        """Applies an administrator's membership decisions for the subtree and ends recovery mode, in a single commit.

        The write is never forwarded, and needs no autonomy in recovery mode, because it is intended for a controller
        that cannot reach its parent.

        Raises:
            InvalidField: If the request is invalid.
            NotFound: If a controller is unknown.
            RestoreProofRequired: If the recovery is unfinished, and the caller did not present the restore proof.
            EtagMismatch: If the membership has changed since the preview.
            InsufficientAutonomy: If the change requires autonomy that this controller does not have.
            WrongState: If `void_writes` is set but no restore was detected, a child cannot be admitted, or a replaced
                child is neither admitted nor excluded.
        """
        _check_request(request)
        replica, domain = self._replica, self._own_domain
        replica.require_leader()
        resource = f"domains/{domain}"
        reason = request.reason or "preview"
        preview = self._build_preview()
        excluded_members = _find_members(preview.members, request.exclude, "exclude")
        for member in preview.members:
            member.excluded = any(
                self._state.authority.is_within(member.domain, ancestor.domain) for ancestor in excluded_members
            )
        for member in _find_members(preview.members, request.admit, "admit"):
            if member.excluded:
                raise InvalidField("admit", f"includes {member.controller}, which is also excluded")
            member.admitted = True
        if not request.validate_only:
            caller.require_restore_proof("confirm the membership")
            _check_replacements_decided(preview.members)
        revocations = await self._build_revocations(preview, excluded_members, reason) if request.void_writes else []

        def decide(context: WriteContext) -> None:
            check_etag(request.etag or preview.etag, self._compute_etag(self._list_members()), "the membership")
            if (excluded_members or request.admit) and not replica.recovery.is_recovery_mode:
                check_autonomy(context, OPERATE)
            self._restore_children(context, caller, preview.members)
            for excluded_member in excluded_members:
                write_retirement(context, excluded_member.domain, reason)
            for revocation in revocations:
                context.write(revocation.domain, f"controllers/{revocation.controller}", STREAM_REVOKED, revocation)
            replace_key = request.replace_key or bool(excluded_members)
            recovery.confirm(context.write, context.proposal, replace_key=replace_key)

        reply: controller_pb2.ConfirmMembershipResponse = await write(
            replica, request, caller, domain, resource, decide, needs_authority=False
        )
        reply.MergeFrom(preview)
        if preview.recovery_mode:
            reply.unsynced_children.extend(self._unsynced_children(preview))
        if request.validate_only:
            is_visible = replica.authorizer.build_visibility_predicate(caller)
            losses = [loss for loss in await list_losses(replica) if is_visible(loss.domain)]
            reply.losses.extend(losses[:MAX_LISTED_LOSSES])
            reply.omitted_loss_count = len(losses) - len(reply.losses)
        return reply

    def _unsynced_children(self, preview: controller_pb2.ConfirmMembershipResponse) -> list[str]:
        """Returns the trusted children that have not synced since the restore, and may have changes missing from the
        backup.
        """
        restore_ms = preview.restore_time.ToMilliseconds()
        unsynced_controllers = {
            peer.controller
            for peer in self._links.peers()
            if peer.last_in_sync_ms is None or peer.last_in_sync_ms < restore_ms
        }
        return [
            member.controller
            for member in preview.members
            if member.controller in unsynced_controllers
            and member.state == controller_pb2.MEMBERSHIP_STATE_TRUSTED
            and not member.excluded
        ]

    def _build_preview(self) -> controller_pb2.ConfirmMembershipResponse:
        state, members = self._state, self._list_members()
        preview = controller_pb2.ConfirmMembershipResponse(
            recovery_mode=self._replica.recovery.is_recovery_mode,
            members=members,
            lost_exclusion_count=lost_exclusion_count(state, self._own_domain),
            etag=self._compute_etag(members),
            deferred_revocations=sorted({revocation.controller for revocation in list_own_deferred(state)}),
        )
        record = log_rollback.get_latest_record(state, self._own_domain)
        if record is not None and record.HasField("start_time"):
            preview.restore_time.CopyFrom(record.start_time)
            counts = _count_events_since(state, record.start_time.ToMilliseconds())
            for member in preview.members:
                member.events_since_restore = counts[member.controller]
        return preview

    def _compute_etag(self, members: Iterable[Member]) -> str:
        lines = [f"{member.domain} {member.controller} {member.state} {member.grant_presented}" for member in members]
        lines.append(str(lost_exclusion_count(self._state, self._own_domain)))
        return hashlib.sha256("\n".join(lines).encode()).hexdigest()[:ETAG_DIGITS]

    def _restore_children(self, context: WriteContext, caller: Caller, members: Sequence[Member]) -> None:
        """Restores the admitted children to the domain tree. Excluded children are restored too, so that they can be
        retired.
        """
        pending_grants, start_size = self._grants.pending(), context.proposal.size
        lost_records = {record.domain: record for record in find_lost_children(self._replica)}
        for member in members:
            is_missing = member.state == controller_pb2.MEMBERSHIP_STATE_MISSING
            if not (member.admitted or (member.excluded and is_missing)):
                continue
            if member.grant_presented:
                grant = pending_grants[member.controller]
                admit(context.proposal, grant)
                if member.admitted:
                    self._audit_confirmation(context, caller, grant)
            elif member.excluded:
                context.write(*authority_key(member.domain), lost_records[member.domain])
            elif member.state != controller_pb2.MEMBERSHIP_STATE_TRUSTED:
                raise _confirmation_error(member)
        if context.proposal.size - start_size > FULL_BYTES:
            raise InvalidField("admit", "lists too many children for one commit; admit fewer children at a time")

    def _audit_confirmation(self, context: WriteContext, caller: Caller, grant: Grant) -> None:
        record = caller.audit_record(
            "controller.admitted",
            resource=f"domains/{grant.domain}",
            details={"controller": grant.controller, "key_id": grant.key.key_id},
        )
        write_audit(context.proposal, record, domain=self._own_domain)

    def _list_members(self) -> list[Member]:
        """Returns all downstream controllers and their membership states, including children lost in a restore."""
        state, members = self._state, []
        revoked_incarnation = state.validity.restrictions.revoked_incarnation
        pending_grants = self._grants.pending()
        replaced_controllers = {
            name
            for name, pending_grant in pending_grants.items()
            if pending_grant.revoked_incarnation > revoked_incarnation(name)
        }
        rekeyed_controllers = {
            grant.controller
            for grant in state.keys.grants()
            if grant.first_incarnation > revoked_incarnation(grant.controller)
        }
        for record in recovery.descendant_controllers(state.authority, self._own_domain):
            member = Member(controller=record.controller, domain=record.domain, parent=record.parent)
            if record.domain in state.authority.retired:
                member.state = controller_pb2.MEMBERSHIP_STATE_RETIRED
            elif revoked_incarnation(record.controller) and record.controller not in rekeyed_controllers:
                member.state = controller_pb2.MEMBERSHIP_STATE_REVOKED
            elif record.controller in replaced_controllers:
                member.state = controller_pb2.MEMBERSHIP_STATE_REPLACED
            else:
                member.state = controller_pb2.MEMBERSHIP_STATE_TRUSTED
            members.append(member)
        lost_controllers = {child.domain: child.controller for child in find_lost_children(self._replica)}
        lost_controllers |= {grant.domain: grant.controller for grant in pending_grants.values()}
        missing_state = controller_pb2.MEMBERSHIP_STATE_MISSING
        members += [
            Member(controller=controller, domain=domain, parent=self._own_domain, state=missing_state)
            for domain, controller in lost_controllers.items()
            if domain not in state.authority.records or not state.authority.has_controller(domain)
        ]
        for member in members:
            member.grant_presented = member.controller in pending_grants
        return sorted(members, key=lambda member: member.domain)

    async def _build_revocations(
        self, preview: controller_pb2.ConfirmMembershipResponse, excluded_members: Sequence[Member], reason: str
    ) -> list[StreamRevocation]:
        """Builds the revocations that invalidate the events received from the excluded controllers since the
        restore.
        """
        if not preview.HasField("restore_time"):
            raise WrongState(
                "cannot invalidate writes since the restore: this controller has not detected a restore",
                next_step="use `souverixctl federation revoke-controller --void-since TIME`",
            )
        state, since_ms, revocations = self._state, preview.restore_time.ToMilliseconds(), []
        # A subdomain created after the restore needs no revocation, because its creation is invalidated.
        restored_domains = {
            stream.domain for stream, stream_state in state.streams.items() if stream_state.index.last_before(since_ms)
        }
        for member in preview.members:
            if member in excluded_members or (member.excluded and member.domain in restored_domains):
                positions = await search_log(
                    self._replica, find_positions_before(state, member.controller, member.domain, since_ms)
                )
                revocations.append(build_revocation(state, member.controller, member.domain, positions, reason))
        return revocations


def _confirmation_error(member: Member) -> WrongState:
    if member.state == controller_pb2.MEMBERSHIP_STATE_MISSING:
        return WrongState(
            f"{member.controller} has not presented its grant to this replica",
            next_step="wait until it connects, or import one of its bundles",
        )
    state = enum_field_name(member, "state").lower()
    return WrongState(f"cannot admit {member.controller}: it is {state}")


def _check_replacements_decided(members: Iterable[Member]) -> None:
    """Raises `WrongState` if a controller that was replaced after the backup is neither admitted nor excluded."""
    for member in members:
        is_decided = member.admitted or member.excluded
        if member.state == controller_pb2.MEMBERSHIP_STATE_REPLACED and not is_decided:
            raise WrongState(
                f"{member.controller} was replaced after the backup was taken, so confirming the "
                "membership would trust its old host again",
                next_step=f"add --admit {member.controller} to trust only the new host, or exclude the controller",
            )


def _check_request(request: controller_pb2.ConfirmMembershipRequest) -> None:
    check_text(request.reason, "reason")
    if not (request.reason or request.validate_only):
        raise InvalidField("reason", "is required for the audit log")
    if request.void_writes and not request.exclude:
        raise InvalidField("void_writes", "requires at least one excluded controller")


def _find_members(members: Sequence[Member], names: Iterable[str], field: str) -> list[Member]:
    """Returns the members with the given controller IDs or domain IDs. Raises `InvalidField` or `NotFound`."""
    members_by_domain = {}
    for name in names:
        check_id(name, field)
        matches = [member for member in members if name in (member.controller, member.domain)]
        if not matches:
            raise NotFound(
                f"controller {name} not found downstream of this controller",
                field=field,
                next_step=f"list the members: {PREVIEW_COMMAND}",
            )
        if len(matches) > 1:
            raise InvalidField(field, f"is ambiguous: {name} is both a controller ID and a domain ID")
        members_by_domain[matches[0].domain] = matches[0]
    return list(members_by_domain.values())


def _count_events_since(state: FederationState, since_ms: int) -> Counter[str]:
    """Counts the events received since `since_ms`, by originating controller."""
    counts: Counter[str] = Counter()
    for stream, stream_state in state.streams.items():
        counts[stream.origin.controller] += stream_state.received - stream_state.index.last_before(since_ms)
    return counts
