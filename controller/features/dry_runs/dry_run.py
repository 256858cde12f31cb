"""Predicts the outcomes of a sequence of writes, by passing each request to its real handler on a `DryRunState`.

A write is first tried as the caller's own. If the caller may not make it here and now, that is reported as a denial,
and the write is tried again without restrictions. A viewer, or a user at a disconnected site, therefore still learns
whether the write is valid, and the later writes can depend on it.

The state has only the domains that the caller may read, and their ancestors without nodes. No outcome can
therefore depend on another branch of the tree.
"""

from copy import deepcopy
from functools import cache
from typing import Any, Final

from google.protobuf.message import DecodeError

from controller.auth.authorizer import Authorizer
from controller.auth.caller import Caller
from controller.auth.methods import METHODS, method_for_request
from controller.auth.roles import Role
from controller.auth.scope import affected_domains, find_root_domain, updated_resource
from controller.errors.exceptions import AccessDenied, ServiceError
from controller.features.nodes.batches import to_item_status
from controller.features.policies.api import PolicyMethods
from controller.features.policies.sequences import EditSequence
from controller.features.supply.verifier import ArtifactVerifier
from controller.fleet.named_fields import is_update
from controller.fleet.state_view import exists, get_resource_name
from controller.replica.dry_run import DryRunReplica
from controller.replica.replica import Replica
from controller.rpc.calls import validate_request
from controller.rpc.host import Host
from federation.errors import (
    AuthorityError,
    FederationError,
    InsufficientAutonomy,
    InvalidField,
    InvalidWrite,
    RestoreProofRequired,
    SigningKeyNotActive,
    WrongState,
)
from federation.events import aspects
from federation.events.codec import Write
from federation.events.identifiers import StreamId
from federation.state.dry_run import DryRunState, SubjectFilter
from souverix.v1 import access_pb2, artifact_pb2, attestation_pb2, domain_pb2, graph_pb2, node_pb2, policy_pb2
from souverix.v1.dry_run_pb2 import PlannedOutcome, PlannedWrite

_POLICY_REQUESTS: Final = (
    policy_pb2.CreatePolicyRequest,
    policy_pb2.UpdatePolicyRequest,
    policy_pb2.DeletePolicyRequest,
)

#: The requests of the resources that files declare. Their handlers have no effect besides their events.
_REQUEST_TYPES: Final[dict[str, Any]] = {
    request_type.DESCRIPTOR.full_name: request_type
    for request_type in (
        domain_pb2.CreateDomainRequest,
        domain_pb2.UpdateDomainRequest,
        domain_pb2.ChangeAuthorityRequest,
        domain_pb2.DeleteDomainRequest,
        artifact_pb2.UpdateSupplyPolicyRequest,
        artifact_pb2.CreateArtifactRequest,
        artifact_pb2.UpdateArtifactRequest,
        artifact_pb2.DeleteArtifactRequest,
        attestation_pb2.UpdateAttestationPolicyRequest,
        *_POLICY_REQUESTS,
        node_pb2.CreateNodeRequest,
        node_pb2.UpdateNodeRequest,
        node_pb2.DeleteNodeRequest,
        graph_pb2.CreateRelationshipRequest,
        graph_pb2.UpdateRelationshipRequest,
        graph_pb2.DeleteRelationshipRequest,
        access_pb2.CreateRoleBindingRequest,
        access_pb2.UpdateRoleBindingRequest,
        access_pb2.DeleteRoleBindingRequest,
    )
}

#: The errors that concern the caller or this controller, rather than the write.
_DENIALS: Final = (AccessDenied, AuthorityError, InsufficientAutonomy, RestoreProofRequired, SigningKeyNotActive)

_Events = list[tuple[StreamId, Write]]


class DryRun:
    """One caller's sequence of writes."""

    def __init__(self, host: Host, caller: Caller) -> None:
        replica = host.replica
        self._host, self._caller = host, caller
        self._state = state = DryRunState(replica.state, _build_subject_filter(replica, caller))
        self._as_caller = DryRunReplica(replica, state, is_unrestricted=False)
        self._unrestricted = DryRunReplica(replica, state, is_unrestricted=True)
        authorizer = self._as_caller.authorizer
        self._own_bindings = {
            grant.binding for grant in authorizer.grants().for_principal(authorizer.resolve_principal(caller))
        }
        #: The roles that remain after the last write of one of `_own_bindings`. A write needs its role here too.
        self._remaining_roles: Authorizer | None = None
        self._root = find_root_domain(state, replica.identity.domain)
        self._policy_edits = EditSequence(host.get(PolicyMethods), replica.state, state, caller)

    async def run(self, write: PlannedWrite) -> tuple[PlannedOutcome, list[Write]]:
        """Returns a write's outcome, and the events that later writes will see."""
        outcome = PlannedOutcome()
        try:
            request = _unpack(write)
            events = await self._run_request(request, outcome)
        except (FederationError, ServiceError) as error:
            outcome.error.CopyFrom(to_item_status(error))
            return outcome, []
        if any(get_resource_name(stream.domain, event.subject) in self._own_bindings for stream, event in events):
            self._remaining_roles = DryRunReplica(self._host.replica, self._state, is_unrestricted=False).authorizer
        if is_update(request):
            _add_stored_spec(request, events, outcome)
        if isinstance(request, _POLICY_REQUESTS):
            await self._add_preview(write, request, outcome, is_accepted=bool(events))
        await self._verify_artifacts(events)
        return outcome, [event for _, event in events]

    async def _run_request(self, request: Any, outcome: PlannedOutcome) -> _Events:
        """Returns a write's events, or none if it sets the outcome's error. Raises the errors of an invalid request."""
        try:
            try:
                if self._remaining_roles is not None:
                    self._remaining_roles.authorize(method_for_request(request), request, self._caller)
                return await self._call_handler(self._as_caller, request, self._caller)
            except _DENIALS as denial:
                outcome.denial.CopyFrom(to_item_status(denial))
            if self._may_read(request):
                return await self._call_handler(self._unrestricted, request, self._caller._replace(unproven_at=""))
        except WrongState as error:
            refusal = self._redact(error, request) if outcome.HasField("denial") else error
            outcome.error.CopyFrom(to_item_status(refusal))
        return []

    async def _call_handler(self, replica: DryRunReplica, request: Any, caller: Caller) -> _Events:
        method = method_for_request(request)
        replica.authorizer.authorize(method, request, caller)
        # Handlers may modify their request.
        await self._host.listeners.services.bind(method, replica)(deepcopy(request), caller)
        return replica.writer.last_events

    def _may_read(self, request: Any) -> bool:
        scope, replica = METHODS[method_for_request(request)].scope, self._as_caller
        domains = affected_domains(scope, request, self._state, replica.identity.domain)
        return all(map(replica.authorizer.build_visibility_predicate(self._caller), domains))

    def _redact(self, error: WrongState, request: Any) -> WrongState:
        """Withholds a message that could quote an ancestor's policy from a caller that may neither write nor read it.

        The errors with a reason of their own reveal no more than PreviewPolicy does.
        """
        may_quote_ancestor = type(error) is WrongState and not isinstance(request, node_pb2.DeleteNodeRequest)
        if not may_quote_ancestor or self._as_caller.authorizer.allows(Role.VIEWER, self._caller, self._root):
            return error
        return WrongState(
            "the current state of the fleet does not allow this write",
            next_step=f"to see the reason, ask a user who may make the write, or a viewer of {self._root}",
        )

    async def _add_preview(
        self, write: PlannedWrite, request: Any, outcome: PlannedOutcome, *, is_accepted: bool
    ) -> None:
        if not (is_accepted or outcome.HasField("error")):
            return
        try:
            preview = await self._policy_edits.preview(
                request, write.awaited_policies, is_accepted=is_accepted, is_thorough=write.thorough
            )
        except (FederationError, ServiceError) as error:
            outcome.preview_error.CopyFrom(to_item_status(error))
            return
        if preview is not None:
            outcome.preview.CopyFrom(preview)

    async def _verify_artifacts(self, events: _Events) -> None:
        """Adds the verdicts that the verifier would write after `events`. They decide what policies may use."""
        state, artifacts = self._state, set[tuple[str, str]]()
        for stream, event in events:
            if event.aspect == aspects.ARTIFACT:
                artifacts.add((stream.domain, event.subject))
            elif event.aspect == aspects.SUPPLY_POLICY:
                subtree = state.authority.list_subtree(stream.domain)
                artifacts.update(
                    (domain, name) for domain in subtree for name in state.iter_subjects(domain, "artifacts")
                )
        for domain, subject in sorted(artifacts):
            if not exists(state, domain, subject) or (spec := aspects.ARTIFACT.read(state, domain, subject)) is None:
                continue
            proposal, verifier = self._unrestricted.writer.propose(), self._host.get(ArtifactVerifier).with_state(state)
            verdict = await verifier.compute_verdict(domain, spec, proposal.wall_ms, subject=subject)
            proposal.signing_blocked = ""  # The artifact's write has already reported that as a denial.
            start = proposal.mark()
            proposal.write(domain, subject, aspects.ARTIFACT_VERDICT, verdict, principal=verifier.principal)
            state.assume(proposal.drafts_since(start))
        if any(event.subject.startswith(("artifacts/", "domains/")) for _, event in events):
            self._policy_edits.reload_supply()


def _build_subject_filter(replica: Replica, caller: Caller) -> SubjectFilter:
    can_read, tree = replica.authorizer.build_visibility_predicate(caller), replica.state.authority
    roots = (*replica.authorizer.list_visible_roots(caller), replica.identity.domain)
    ancestors = {ancestor for root in roots for ancestor in tree.get_path(root) or ()}
    return cache(lambda domain, kind: can_read(domain) or (domain in ancestors and kind != "nodes"))


def _unpack(write: PlannedWrite) -> Any:
    """Returns a write's request as a dry run. Raises `InvalidWrite` or `ServiceError`, as its own RPC would."""
    request_type = _REQUEST_TYPES.get(write.request.TypeName())
    if request_type is None:
        raise InvalidField("request", f"is of type {write.request.TypeName()[:80]!r}, which has no dry run here")
    try:
        request = request_type.FromString(write.request.value)
    except DecodeError as error:
        raise InvalidWrite("failed to parse the request", field="request") from error
    validate_request(request)
    request.validate_only, request.request_id, request.durable_at = True, "", ""
    return request


def _add_stored_spec(request: Any, events: _Events, outcome: PlannedOutcome) -> None:
    spec_type = updated_resource(request).spec.DESCRIPTOR
    for _, event in events:
        if (body := event.body()).DESCRIPTOR is spec_type:
            outcome.stored_spec.Pack(body)
