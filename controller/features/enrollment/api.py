"""EnrollmentService: lets operators manage join tokens and approve or reject enrollments.

The RPCs that joining machines call are in `controller/features/enrollment/join.py`.
"""

import contextlib
import hashlib
import os
import shlex
from collections.abc import Callable, Iterable, Iterator
from functools import partial
from typing import Any

from google.protobuf.message import Message

from controller.auth.caller import Caller
from controller.auth.roles import Role
from controller.features.enrollment.children import check_can_delegate
from controller.features.enrollment.replacement import find_replacement_blocker
from controller.features.enrollment.replicas import require_shared_etcd
from controller.features.enrollment.token_encryption import decrypt_record, encrypt_record
from controller.features.enrollment.token_validity import predates_revocation, required_role, why_orphaned
from controller.fleet.awaiting_domains import describe_join
from controller.fleet.enrollment import enrollments, tokens
from controller.fleet.enrollment.enrollments import EnrollmentIndex
from controller.fleet.enrollment.errors import CaUnavailable, QueueFull
from controller.fleet.enrollment.stages import EnrollmentStep, evaluate_stage
from controller.fleet.log_rollback import restored_incarnation
from controller.fleet.resource import ResourceKind
from controller.fleet.state_view import StateView, get_subject_domains, timestamp
from controller.pki.issuing import Issuer
from controller.replica.children import check_child_level, id_conflict_reason
from controller.replica.declared_children import check_can_attach, is_declared_child, require_parent_authority
from controller.replica.directory import ReplicaDirectory
from controller.replica.node_rules import NEW_ID_HINT, OPERATE, check_autonomy, check_not_retired
from controller.replica.replica import Replica
from controller.replica.writes import WriteContext
from controller.rpc.paging import paginate, parse_page
from controller.rpc.resources import ResourceMethods
from controller.rpc.scopes import DomainScope
from controller.rpc.writes import generate_id
from controller.scheduling.sliced_scan import iter_in_slices, sort_in_slices
from controller.scheduling.steady_clock import wall_clock_ms
from controller.sync.pending_grants import PendingGrants, require_no_lost_child
from controller.sync.revocation_notice import require_not_revoked
from federation.errors import AlreadyExists, InvalidField, NotFound, WrongState
from federation.events.aspects import ENROLLMENT, JOIN_TOKEN
from federation.events.identifiers import get_controller_id_for_domain
from federation.limits.nodes import check_node_spec
from federation.limits.values import check_id, check_text
from federation.state.scan import StateScan
from souverix.agent.v1 import join_pb2
from souverix.formatting import enum_field_name
from souverix.join.token import Token
from souverix.trust.errors import NameInvalid
from souverix.trust.identity import check_identity_name
from souverix.v1 import enrollment_pb2, node_pb2

#: Maximum length of the `reason` field, in bytes.
MAX_REASON_BYTES = 1024


class _IssuerMethods[M: Message](ResourceMethods[M]):
    """Base class for resources that may only be written by the controller that has the domain's CA.

    A single writer is needed to enforce a token's usage limit. Other controllers serve reads and forward writes.
    """

    def __init__(self, replica: Replica, issuer: Issuer | None) -> None:
        super().__init__(replica)
        self._issuer = issuer

    async def write(
        self,
        request: Any,
        caller: Caller,
        domain: str,
        subject: str,
        decide: Callable[[WriteContext], None],
        *,
        needs_authority: bool = True,
    ) -> Any:
        """Performs a write on the controller that has the domain's CA.

        Arguments are as for `ResourceMethods.write`, except that `needs_authority` is ignored on that controller.
        Raises `CaUnavailable` if the write is handled by a controller without the CA.
        """

        def decide_at_issuer(context: WriteContext) -> None:
            if self._issuer is None or domain != self._own_domain:
                raise self._ca_unavailable_error(domain)
            self._issuer.current_ca()
            decide(context)

        if self._issuer is not None and domain == self._own_domain:
            needs_authority = False
        return await super().write(request, caller, domain, subject, decide_at_issuer, needs_authority=needs_authority)

    def _ca_unavailable_error(self, domain: str) -> CaUnavailable:
        record = self._state.authority.get_record(domain)
        if domain == self._own_domain:
            cause = f"the controller for domain {domain} has no CA, so it cannot enroll machines"
            next_step = "add [tls], [ca] and listen.enrollment_address to the controller's configuration file"
        elif awaiting_domain := self._state.authority.find_awaiting_domain(domain):
            cause = f"domain {awaiting_domain} awaits its controller, so it cannot enroll machines yet"
            next_step = describe_join(self._state.authority, awaiting_domain)
        elif record is not None and not record.controller:
            cause = f"domain {domain} has no controller of its own, so it cannot enroll machines"
            next_step = "enroll the machine in the nearest parent domain that has a controller, then move the node"
        else:
            cause = (
                f"only the controller for domain {domain} can enroll its machines, and the request cannot "
                "be forwarded there"
            )
            next_step = "send the request directly to that controller, which works even while it is disconnected"
        return CaUnavailable(cause, domain=domain, next_step=next_step)


class JoinTokenMethods(_IssuerMethods[enrollment_pb2.JoinToken]):
    """Implements the join token RPCs."""

    kind = ResourceKind(enrollment_pb2.JoinToken, tokens.COLLECTION, JOIN_TOKEN, deletable=False)

    def __init__(
        self,
        replica: Replica,
        issuer: Issuer | None,
        get_enrollment_index: Callable[[], EnrollmentIndex],
        grants: PendingGrants,
    ) -> None:
        super().__init__(replica, issuer)
        self._enrollment_index = get_enrollment_index
        self._grants = grants

    async def create(self, request: Any, caller: Caller) -> Any:
        """Creates a join token and returns its secret, of which only a hash is stored.

        Raises `NotFound` if the domain does not exist.
        """
        domain = check_id(request.domain or self._own_domain, "domain")
        spec = request.spec
        check_spec(spec)
        authorizer = self._replica.authorizer
        if required_role(spec) is Role.FLEET_ADMIN:
            action = f"creating a {enum_field_name(spec, 'kind').lower()} token"
            authorizer.require(Role.FLEET_ADMIN, action, caller, domain)
        if domain != self._own_domain and domain not in self._state.authority.records:
            raise NotFound(f"domain {domain} not found", domain=domain)
        if spec.kind == enrollment_pb2.ENROLLMENT_KIND_CONTROLLER:
            # Check before forwarding, because an upstream controller knows more domain IDs than the parent does.
            self._check_child_id(spec, domain)
            await require_not_revoked(self._replica)
        elif spec.node:
            check_not_retired(self._state, f"nodes/{spec.node}", domain)
        if spec.kind not in enrollments.KINDS:
            # This includes a child controller, whose CA can issue user certificates.
            caller.require_restore_proof(f"create a {enum_field_name(spec, 'kind').lower()} token")
        directory = ReplicaDirectory(self._replica)
        addresses = await directory.addresses()
        replicas = await directory.read() if spec.kind == enrollment_pb2.ENROLLMENT_KIND_REPLICA else {}
        is_reachable = bool(addresses.controllers and addresses.enrollment)
        secret = os.urandom(tokens.SECRET_BYTES)
        token_id = generate_id(caller, request.request_id, 2 * tokens.ID_BYTES)
        subject = self.kind.subject(token_id)
        is_decided_here = False

        def decide(context: WriteContext) -> None:
            nonlocal is_decided_here
            now_ms = context.proposal.wall_ms
            self._check_quota(domain, now_ms)
            if spec.HasField("node_spec") and get_subject_domains(context.proposal, f"nodes/{spec.node}"):
                raise AlreadyExists(
                    f"node {spec.node} already exists, and a token sets attributes only on new nodes",
                    subject=f"nodes/{spec.node}",
                    next_step=f"create the token without attributes, and use `souverixctl set node {spec.node}`",
                )
            if not is_reachable and spec.kind not in enrollments.KINDS:
                raise WrongState(
                    f"the controller for domain {domain} has no address to advertise; set "
                    "listen.enrollment_address, and also listen.host if it listens on all interfaces",
                    domain=domain,
                )
            if spec.kind == enrollment_pb2.ENROLLMENT_KIND_REPLICA:
                if not authorizer.enforced:
                    raise WrongState(
                        "replica tokens require RBAC, because otherwise any node could create a "
                        f"replica token and obtain the private keys of {domain}; set access.mode = "
                        '"enforce" first',
                        domain=domain,
                    )
                require_shared_etcd(self._replica)
                if spec.name in replicas:
                    raise AlreadyExists(
                        f"replica {spec.name} already exists in domain {domain}; choose another ID, "
                        f"or run `souverixctl delete replica {spec.name}` if that replica is "
                        "permanently gone",
                        domain=domain,
                    )
            if spec.kind == enrollment_pb2.ENROLLMENT_KIND_CONTROLLER and self._issuer is not None:
                check_autonomy(context, OPERATE)
                check_can_delegate(self._issuer, spec.name)
            record = tokens.Record(
                spec=request.spec,
                secret_hash=tokens.hash_secret(secret),
                create_principal=caller.principal,
                create_time=timestamp(now_ms),
                needs_role=authorizer.enforced and authorizer.allows(required_role(spec), caller, domain),
                create_groups=caller.groups,
                creator_certificate=caller.certificate,
                incarnation=restored_incarnation(context.proposal, domain),
            )
            record.spec.expire_time.CopyFrom(timestamp(_expiry_ms(request.spec, now_ms)))
            context.write(domain, subject, JOIN_TOKEN, self._prepare_for_storage(context, record))
            is_decided_here = True

        reply = await self.write(request, caller, domain, subject, decide)
        if not is_decided_here or self._issuer is None:
            return reply
        if not request.validate_only:
            reply.secret = tokens.format_token(domain, token_id, secret)
            reply.root_fingerprint = self._issuer.root_fingerprint()
            if is_reachable:
                credentials = self._replica.credentials
                details = join_pb2.JoinTokenDetails(
                    kind=spec.kind,
                    name=spec.node or spec.name,
                    path=self._issuer.current_ca().path,
                    ca_generations=credentials.current.generations if credentials else (),
                    root_sha256=bytes.fromhex(reply.root_fingerprint),
                    addresses=addresses.controllers,
                    enrollment_addresses=addresses.enrollment,
                    runs_etcd=spec.kind == enrollment_pb2.ENROLLMENT_KIND_REPLICA
                    and bool(self._replica.config.log.member_address),
                )
                reply.full_token = Token(reply.secret, details).text
        elif is_reachable:
            reply.tpm_join_command = (
                f"souverix-node join --tpm --controller {shlex.quote(','.join(addresses.controllers))}"
                f" --enrollment {shlex.quote(','.join(addresses.enrollment))}"
                f" --root-fingerprint {self._issuer.root_fingerprint()}"
            )
        return reply

    async def revoke_join_token(
        self, request: enrollment_pb2.RevokeJoinTokenRequest, caller: Caller
    ) -> enrollment_pb2.RevokeJoinTokenResponse:
        """Revokes a join token."""

        def revoke(context: WriteContext, join_token_record: tokens.Record) -> tokens.Record:
            if not tokens.is_revocable(join_token_record, context.proposal.wall_ms):
                raise WrongState(
                    f"cannot revoke {request.name}: the token is already used, expired or revoked", subject=request.name
                )
            record = tokens.Record(revoked=True)
            record.MergeFrom(join_token_record)
            return record

        return await self.replace(request, caller, request, revoke)

    def fill_computed_fields(self, resource: enrollment_pb2.JoinToken, state_view: StateView, subject: str) -> None:
        """Fills in the token's current state, and its encrypted fields if this controller can decrypt them."""
        record = JOIN_TOKEN.require(state_view, resource.domain, subject)
        if decrypted_record := decrypt_record(record, self._replica.signer):
            resource.spec.CopyFrom(decrypted_record.spec)
            resource.used_by = decrypted_record.used_by
        resource.state = tokens.evaluate_state(record, wall_clock_ms())
        if resource.domain == self._own_domain and why_orphaned(self._replica, record):
            resource.state = enrollment_pb2.JOIN_TOKEN_STATE_REVOKED
        is_open = resource.state == enrollment_pb2.JOIN_TOKEN_STATE_OPEN
        if is_open and (
            record.incarnation < restored_incarnation(state_view, resource.domain)
            or predates_revocation(self._state, resource.domain, subject)
        ):
            resource.state = enrollment_pb2.JOIN_TOKEN_STATE_REVOKED
        resource.use_count = tokens.use_count(record)

    def matches(self, request: Any, resource: enrollment_pb2.JoinToken) -> bool:
        """Returns whether a token matches the list request's state filter."""
        return not request.states or resource.state in request.states

    def _prepare_for_storage(self, context: WriteContext, record: tokens.Record) -> tokens.Record:
        """Returns the token record to store.

        For a child controller's token, the child's details are added to the audit entry and encrypted in the record.
        """
        spec = record.spec
        if spec.kind == enrollment_pb2.ENROLLMENT_KIND_CONTROLLER:
            context.add_audit_details({"child": spec.name, "replace": str(spec.replace).lower()})
        if spec.level:
            context.add_audit_details({"level": enum_field_name(spec, "level")})
        return encrypt_record(record, self._replica.signer)

    def _check_child_id(self, spec: enrollment_pb2.JoinTokenSpec, parent: str) -> None:
        """Raises `AlreadyExists` if a new child's ID is in use, or `WrongState` if it cannot join as requested."""
        child, controller = spec.name, get_controller_id_for_domain(spec.name)
        subject, blocker = f"domains/{child}", find_replacement_blocker(self._state, child, parent)
        if parent == self._own_domain:
            require_no_lost_child(self._replica, self._grants, child)
        if is_declared_child(self._state, child, parent):
            if spec.replace:
                problem = f"domain {child} has no controller to replace"
                raise WrongState(problem, subject=subject, next_step="run the command again without --replace")
            check_can_attach(self._state, child, controller, spec.level)
            if parent == self._own_domain:  # An upstream controller only forwards the request.
                require_parent_authority(self._state, child)
        elif spec.replace:
            if blocker:
                next_step = (
                    "check the domain and its parent with `souverixctl federation status`; to join as a new domain, "
                    f"omit --replace and {NEW_ID_HINT}"
                )
                raise WrongState(blocker, subject=subject, next_step=next_step)
        elif reason := id_conflict_reason(self._state, child, controller, parent):
            rebuild_hint = f"{NEW_ID_HINT}. If {child} has lost its host and its backups, rebuild it with --replace"
            raise AlreadyExists(reason, subject=subject, next_step=NEW_ID_HINT if blocker else rebuild_hint)

    def _check_quota(self, domain: str, now_ms: int) -> None:
        open_count = self._enrollment_index().count_usable_tokens(domain, now_ms)
        if open_count >= tokens.MAX_OPEN:
            raise QueueFull(
                f"too many open join tokens in domain {domain} ({open_count}); revoke unused tokens, "
                "or wait until they are used or expire",
                domain=domain,
            )


class EnrollmentMethods(_IssuerMethods[enrollment_pb2.Enrollment]):
    """Implements the RPCs that list, approve and reject enrollments."""

    kind = ResourceKind(enrollment_pb2.Enrollment, enrollments.COLLECTION, ENROLLMENT, deletable=False)

    def __init__(self, replica: Replica, issuer: Issuer | None, get_index: Callable[[], EnrollmentIndex]) -> None:
        super().__init__(replica, issuer)
        self._get_index = get_index

    async def list_enrollments(
        self, request: enrollment_pb2.ListEnrollmentsRequest, caller: Caller
    ) -> enrollment_pb2.ListEnrollmentsResponse:
        """Returns a page of enrollments, ordered by name. Evicted enrollments stay evicted."""
        page, found = parse_page(request), dict[str, enrollment_pb2.Enrollment]()
        for domain_names in self._iter_names_by_domain(request, caller):
            sorted_names = await sort_in_slices(domain_names, page.after)
            async with contextlib.aclosing(iter_in_slices(sorted_names)) as names:
                async for name in names:
                    _, domain, subject = name.split("/", 2)
                    enrollment = self.read(StateScan(self._state), domain, subject)
                    if enrollment and self.matches(request, enrollment):
                        found[name] = enrollment
                    if len(found) > page.size:
                        return paginate(request, found, found.get)
        return paginate(request, found, found.get)

    def _iter_names_by_domain(
        self, request: enrollment_pb2.ListEnrollmentsRequest, caller: Caller
    ) -> Iterator[Iterable[str]]:
        """Yields the unsorted enrollment names of each domain that a page may cover, in the order of the list."""
        scope, after = DomainScope(self._replica, request, caller), parse_page(request).after
        is_pending_only = set(request.stages) == {enrollment_pb2.ENROLLMENT_STAGE_PENDING}
        undecided = self._get_index().list_undecided() if is_pending_only else None
        domains = scope.domains() if undecided is None else undecided.keys() & scope.domains()
        for prefix, domain in sorted((self.kind.name(domain_id, ""), domain_id) for domain_id in domains):
            if prefix < after[: len(prefix)] or scope.hides(domain):
                continue
            subjects: Iterable[str] = (
                self._state.iter_subjects(domain, self.kind.collection)
                if undecided is None
                else undecided.get(domain, [])
            )
            yield map(partial(self.kind.name, domain), subjects)

    async def approve_enrollment(
        self, request: enrollment_pb2.ApproveEnrollmentRequest, caller: Caller
    ) -> enrollment_pb2.ApproveEnrollmentResponse:
        """Approves a pending enrollment. The machine receives its certificate on its next attempt."""
        return await self._apply_step(EnrollmentStep.APPROVE, request, caller)

    async def reject_enrollment(
        self, request: enrollment_pb2.RejectEnrollmentRequest, caller: Caller
    ) -> enrollment_pb2.RejectEnrollmentResponse:
        """Rejects an enrollment. Raises `InvalidField` if the reason is empty."""
        if not request.reason:
            raise InvalidField("reason", "is required; it is shown to the person enrolling the machine")
        return await self._apply_step(EnrollmentStep.REJECT, request, caller)

    async def _apply_step(self, step: EnrollmentStep, request: Any, caller: Caller) -> Any:
        check_text(request.reason, "reason", MAX_REASON_BYTES)

        def decide(context: WriteContext, enrollment_record: enrollments.Record) -> enrollments.Record:
            now_ms = context.proposal.wall_ms
            return enrollments.apply_decision(
                enrollment_record, step, now_ms, context.principal, request.reason, request.name
            )

        return await self.replace(request, caller, request, decide)

    def fill_computed_fields(self, resource: enrollment_pb2.Enrollment, state_view: StateView, subject: str) -> None:
        """Fills in the node ID, the current stage, and the key and certificate fingerprints."""
        record: enrollments.Record = ENROLLMENT.require(state_view, resource.domain, subject)
        resource.node = record.tpm.node or subject.partition("/")[2]
        resource.stage = evaluate_stage(record, wall_clock_ms())  # type: ignore[assignment]
        resource.key_fingerprint = record.key_hash.hex()
        if record.certificate:
            resource.certificate_fingerprint = hashlib.sha256(record.certificate).hexdigest()

    def matches(self, request: Any, resource: enrollment_pb2.Enrollment) -> bool:
        """Returns whether an enrollment matches the list request's stage filter."""
        return not request.stages or resource.stage in request.stages


def _check_machine_spec(spec: enrollment_pb2.JoinTokenSpec) -> None:
    if spec.node:
        check_id(spec.node, "spec.node")
    if spec.max_uses > (1 if spec.node else tokens.MAX_USES):
        raise InvalidField(
            "spec.max_uses", f"must be at most {tokens.MAX_USES}, or 1 if the token is for a specific node"
        )
    check_node_spec(spec.node_spec, "spec.node_spec")
    is_relay_token = spec.kind == enrollment_pb2.ENROLLMENT_KIND_RELAY
    if spec.node_spec.kind and (spec.node_spec.kind == node_pb2.NODE_KIND_RELAY) != is_relay_token:
        raise InvalidField(
            "spec.node_spec.kind", "must be relay for a relay token (--relay), and must not be relay otherwise"
        )


def _check_child_spec(spec: enrollment_pb2.JoinTokenSpec) -> None:
    check_id(spec.name, "spec.name")
    check_id(get_controller_id_for_domain(spec.name), "spec.name")
    check_child_level(spec.level, "spec.level")
    if spec.replace and spec.level:
        raise InvalidField("spec.level", "does not apply to a replacement: the domain keeps its level")
    if spec.replace and not spec.reason:
        raise InvalidField("spec.reason", "is required when replacing a controller")


def _check_user_spec(spec: enrollment_pb2.JoinTokenSpec) -> None:
    try:
        check_identity_name(spec.name)
    except NameInvalid as error:
        raise InvalidField("spec.name", str(error)) from error


def _check_replica_spec(spec: enrollment_pb2.JoinTokenSpec) -> None:
    check_id(spec.name, "spec.name")


_MACHINE_SPEC_RULES = (_check_machine_spec, ("node", "needs_approval", "max_uses", "node_spec"))

#: Maps each token kind to its validator and its kind-specific fields.
_SPEC_RULES: dict[int, tuple[Callable[[enrollment_pb2.JoinTokenSpec], None], tuple[str, ...]]] = {
    enrollment_pb2.ENROLLMENT_KIND_NODE: _MACHINE_SPEC_RULES,
    enrollment_pb2.ENROLLMENT_KIND_RELAY: _MACHINE_SPEC_RULES,
    enrollment_pb2.ENROLLMENT_KIND_CONTROLLER: (_check_child_spec, ("name", "level", "replace")),
    enrollment_pb2.ENROLLMENT_KIND_USER: (_check_user_spec, ("name",)),
    enrollment_pb2.ENROLLMENT_KIND_REPLICA: (_check_replica_spec, ("name",)),
}


def check_spec(spec: enrollment_pb2.JoinTokenSpec) -> None:
    """Raises `InvalidWrite` if the spec of a new token is not valid for its kind."""
    check_kind, fields = _SPEC_RULES.get(spec.kind, (None, ()))
    if check_kind is None:
        raise InvalidField("spec.kind", "is required")
    for field, _ in spec.ListFields():
        if field.name not in ("kind", "expire_time", "reason", *fields):
            kind = enum_field_name(spec, "kind").lower()
            raise InvalidField(f"spec.{field.name}", f"does not apply to a {kind} token")
    check_kind(spec)
    check_text(spec.reason, "spec.reason", MAX_REASON_BYTES)


def _expiry_ms(spec: enrollment_pb2.JoinTokenSpec, now_ms: int) -> int:
    if not spec.HasField("expire_time"):
        return now_ms + tokens.DEFAULT_LIFETIME_MS
    expiry_ms: int = spec.expire_time.ToMilliseconds()
    if not now_ms < expiry_ms <= now_ms + tokens.MAX_LIFETIME_MS:
        raise InvalidField("spec.expire_time", "must be in the future and within 30 days")
    return expiry_ms


class LazyEnrollmentIndex:
    """Builds the index of open join tokens and pending enrollments on first use."""

    def __init__(self, replica: Replica) -> None:
        self._replica = replica
        self._index: EnrollmentIndex | None = None
        self._subscriptions = contextlib.ExitStack()

    def get(self) -> EnrollmentIndex:
        """Returns the index, which is built on the first call and then updated with every commit."""
        if self._index is None:
            self._index = EnrollmentIndex(self._replica.state)
            self._subscriptions.enter_context(self._replica.changes.listen(self._index.on_commit))
        return self._index

    async def stop(self) -> None:
        """Stops updating the index."""
        self._subscriptions.close()
