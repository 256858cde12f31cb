"""PolicyService. See `controller/fleet/desired/effective.py` for how a node's policies are selected."""

from collections.abc import AsyncGenerator, Callable, Collection, Iterator, Sequence
from contextlib import aclosing
from functools import partial
from typing import Any

from controller.auth.caller import Caller
from controller.auth.methods import method_for_request
from controller.auth.roles import Role
from controller.features.nodes.reads import take_node_snapshot
from controller.features.policies.artifacts import assume_artifacts, select_artifacts
from controller.features.policies.effects import PlanAccess, PlanInputs, PolicyEffects
from controller.features.policies.hidden_values import build_hidden_values_response
from controller.features.policies.policy_sets import PolicySet
from controller.features.policies.preview import build_node_preview
from controller.features.policies.restarts import FindPayload
from controller.features.policies.revisions import (
    add_revisions,
    build_revision_message,
    iter_revision_blockers,
    order_warnings,
    removal_warnings,
    secret_warnings,
)
from controller.features.policies.sampling import CandidateNodes
from controller.features.policies.vulnerabilities import (
    compare_vulnerabilities,
    downstream_severity_warnings,
    severity_rejections,
)
from controller.features.policies.watch_tokens import add_policy_digest, digest_policy_names, split_policy_digest
from controller.features.rollouts.groups import group_warnings
from controller.features.rollouts.plan import (
    coverage_warnings,
    describe_observe_only,
    filter_warnings,
    list_observed_domains,
    plan_rollout,
    site_warnings,
    soak_warnings,
)
from controller.features.rollouts.waves import check_strategy_filters
from controller.features.supply.verifier import ArtifactVerifier
from controller.fleet.assignment.partial_changes import measure_change
from controller.fleet.desired.effective import PolicyAtRevision, list_domain_policies, select_node_policies
from controller.fleet.gate.changes import Change, ChangeKind
from controller.fleet.resource import POLICY
from controller.fleet.revisions.history import (
    HISTORY_COLLECTIONS,
    PolicyHistory,
    get_policy_for_key,
    read_policy_history,
)
from controller.fleet.revisions.revision import Revision
from controller.fleet.state_view import StateView, is_retired
from controller.fleet.twin.domain import check_domain
from controller.fleet.twin.fields import check_policy_spec, parse_resource_id
from controller.readmodel.filter import compile_filter
from controller.readmodel.snapshot import ALL_ROWS
from controller.replica.node_rules import get_current_freshness, require_node
from controller.replica.replica import Replica
from controller.rpc.admission.value_checks import check_previewed_values
from controller.rpc.inheritance import is_inherited, remove_filters
from controller.rpc.paging import paginate
from controller.rpc.request_fields import check_enums, check_selections
from controller.rpc.resources import ResourceMethods
from controller.rpc.scopes import DomainScope, find_roots
from controller.rpc.watches import build_token_expired_error, to_watch_response
from controller.scheduling.sliced_scan import iter_in_slices
from federation.errors import InvalidField, NotFound
from federation.events import aspects
from federation.events.identifiers import Key
from souverix.v1 import advice_pb2, policy_pb2

#: Maximum number of hypothetical policies in a preview. Merging them blocks the event loop.
MAX_ASSUMED_POLICIES = 256

#: The collections that determine a release's digest. A changed digest pauses a revision that is not stable yet.
_RELEASE_COLLECTIONS = ("artifacts", "releases")


class PolicyMethods(ResourceMethods[policy_pb2.Policy]):
    """Implements PolicyService on one replica."""

    kind = POLICY
    input_collections = (*HISTORY_COLLECTIONS, *_RELEASE_COLLECTIONS)

    def __init__(
        self, replica: Replica, find_payload: FindPayload, get_verifier: Callable[[], ArtifactVerifier]
    ) -> None:
        super().__init__(replica)
        self._find_payload = find_payload
        self._get_verifier = get_verifier

    def check(self, spec: policy_pb2.PolicySpec) -> None:
        """Validates a policy spec. Raises `InvalidWrite` with the path of the invalid field."""
        check_policy_spec(spec)
        check_strategy_filters(spec.strategy, "spec.strategy")

    def fill_computed_fields(self, resource: policy_pb2.Policy, state_view: StateView, subject: str) -> None:
        """Adds the policy's revision status."""
        add_revisions(resource, state_view, read_policy_history(state_view, resource.domain, resource.id))

    def find_dependents(self, keys: Sequence[Key]) -> Iterator[tuple[str, str]]:
        """Yields the policies whose revision status depends on any of `keys`, such as an approval or a pause."""
        policies = [(owner, self.kind.subject(policy)) for owner, policy in filter(None, map(get_policy_for_key, keys))]
        release_domains = {key.domain for key in keys if key.subject.partition("/")[0] in _RELEASE_COLLECTIONS}
        for domain in sorted(release_domains):
            policies += self._iter_unstable_policies(domain)
        return (policy for policy in policies if self.kind.exists(self._state, *policy))

    def _iter_unstable_policies(self, root: str) -> Iterator[tuple[str, str]]:
        for domain in self._state.authority.list_subtree(root):
            for subject in self._state.iter_subjects(domain, self.kind.collection):
                current = read_policy_history(self._state, domain, subject.partition("/")[2]).current
                if current and not current.is_stable:
                    yield domain, subject

    def restrict(self, resource: policy_pb2.Policy, caller: Caller) -> policy_pb2.Policy | None:
        """Hides an ancestor's policy that the caller does not inherit, and what an inherited one says about others."""
        if self._is_viewer(caller, resource.domain):
            return resource
        if not self._inherits(caller, resource.domain, resource.spec):
            return None
        remove_filters(resource.spec.strategy)
        resource.ClearField("apply_status")
        if resource.degraded_reason:
            resource.degraded_reason = f"revision {resource.current_revision} was aborted"
        return resource

    async def get(self, request: Any, caller: Caller) -> Any:
        """Returns a policy that the caller may read or inherits. Raises `InvalidWrite` or `NotFound`."""
        return policy_pb2.GetPolicyResponse(policy=await self._get_visible(request.name, caller))

    async def watch(self, request: Any, caller: Caller) -> AsyncGenerator[Any]:
        """Yields the policies that the caller may read or inherits, then every change.

        Raises `InvalidWrite` or `NotFound` for an invalid request, and `ServiceError` if the resume token has expired.
        """
        await self._prepare_inheritance(caller, request.domain)
        scope = DomainScope(self._replica, request, caller, include_deleted=bool(request.resume_token))
        token, tagged_digest = split_policy_digest(request.resume_token)
        tagged_names: set[str] = set()
        if tagged_digest:
            candidates = iter_in_slices(self.candidates(request, scope))
            tagged_names = {name async for name in candidates if self._inherits_through_tags(caller, name)}
            if digest_policy_names(tagged_names) != tagged_digest:
                raise build_token_expired_error("the policies that you inherit have changed")
        sent_names = set(tagged_names)
        polled_offset = 0

        async def find_inheritance_changes() -> list[str]:
            nonlocal polled_offset
            if polled_offset == self._state.next_offset:
                return []
            lag = await self._replica.nodes.catch_up()
            polled_offset = 0 if lag.pending else lag.next_offset
            names = iter_in_slices(self.candidates(request, scope))
            return [name async for name in names if self._is_inheritance_outdated(caller, name, sent_names)]

        depends_on_tags = request.domain and not self._is_viewer(caller, request.domain)
        watch = self.create_watch(request, caller, find_inheritance_changes if depends_on_tags else None)
        async with aclosing(watch.events(token)) as events:
            async for event in events:
                if event.resource is not None:
                    sent_names.add(event.item)
                elif event.item in sent_names:
                    sent_names.remove(event.item)
                elif event.item and not self._may_know_name(caller, event.item):
                    continue  # A change to a hidden policy appears as a deletion, which would reveal its name.
                is_tagged = event.resource is not None and self._depends_on_tags(caller, event.resource)
                if is_tagged != (event.item in tagged_names):
                    tagged_names ^= {event.item}
                    tagged_digest = digest_policy_names(tagged_names)
                reply = to_watch_response(event, policy_pb2.WatchPoliciesResponse)
                reply.resume_token = add_policy_digest(event.token, tagged_digest)
                yield reply

    def _is_inheritance_outdated(self, caller: Caller, name: str, sent_names: Collection[str]) -> bool:
        """Returns whether node tags reveal a policy that a watch has not sent, or hide a policy that it has sent."""
        is_inherited_now = self._inherits_through_tags(caller, name)
        return is_inherited_now is not None and is_inherited_now != (name in sent_names)

    def _inherits_through_tags(self, caller: Caller, name: str) -> bool | None:
        """Returns whether node tags reveal a policy to the caller, or None if they do not decide its visibility."""
        _, domain, subject = name.split("/", 2)
        policy = self.kind.read(self._state, domain, subject)
        if policy is None or not self._depends_on_tags(caller, policy):
            return None
        return self._inherits(caller, domain, policy.spec)

    def _depends_on_tags(self, caller: Caller, policy: policy_pb2.Policy) -> bool:
        return bool(policy.spec.tags) and not self._is_viewer(caller, policy.domain)

    async def list_policy_revisions(self, request: policy_pb2.ListPolicyRevisionsRequest, caller: Caller) -> Any:
        """Returns a page of a policy's revisions, newest first. Raises `InvalidWrite`, `NotFound`."""
        domain, subject = self.kind.parse_name(request.name)
        history = read_policy_history(self._state, domain, subject.partition("/")[2])
        await self._prepare_inheritance(caller, domain)
        is_viewer = self._is_viewer(caller, domain)
        revisions = history.revisions if is_viewer else self._list_inherited(caller, history)
        if not revisions or is_retired(self._state, domain):
            raise self.kind.not_found_error(domain, subject)
        revisions_by_position = {f"{position:06}": revision for position, revision in enumerate(revisions)}

        def show(position: str) -> policy_pb2.PolicyRevision:
            message = build_revision_message(self._state, history, revisions_by_position[position])
            if not is_viewer:
                remove_filters(message.spec.strategy)
                message.ClearField("undo_spec")  # It can contain secrets from revisions that are not inherited.
                message.cause, message.reason = message.cause.partition(":")[0], ""
            return message

        return paginate(request, revisions_by_position, show)

    async def list(self, request: Any, caller: Caller) -> Any:
        """Returns a page of policies, and the ancestor domains from which more policies are inherited."""
        await self._prepare_inheritance(caller, request.domain)
        reply = await super().list(request, caller)
        if not request.page_token:
            paths = map(self._state.authority.get_path, find_roots(self._replica, request, caller) or ())
            ancestors = dict.fromkeys(ancestor for path in paths for ancestor in (path or ())[:-1])
            reply.inherited_from.extend(
                ancestor for ancestor in ancestors if list_domain_policies(self._state, ancestor)
            )
        return reply

    async def find_hidden_values(
        self, request: policy_pb2.FindHiddenValuesRequest, caller: Caller
    ) -> policy_pb2.FindHiddenValuesResponse:
        """Returns the managed values that unmanaged declarations hide on the nodes that the caller may read."""
        can_read = self._replica.authorizer.build_visibility_predicate(caller)
        return await build_hidden_values_response(self._replica, request, can_read)

    async def explain_policy(
        self, request: policy_pb2.ExplainPolicyRequest, caller: Caller
    ) -> policy_pb2.ExplainPolicyResponse:
        """Returns advice on whether it is safe to apply a policy to more nodes, based on those that the caller sees."""
        policy = await self._get_visible(request.name, caller)
        subtree = [
            domain
            for root in self._replica.authorizer.find_subtrees(Role.VIEWER, caller, policy.domain)
            for domain in self._state.authority.list_subtree(root)
        ]
        pending_count = (await self._replica.nodes.catch_up()).pending
        freshness = get_current_freshness(self._replica)
        snapshot = take_node_snapshot(self._replica, freshness, subtree)
        has_policy = compile_filter(f'policy = "{policy.id}"')(snapshot, ALL_ROWS)
        is_selected = snapshot.columns.in_domains(set(subtree)) & has_policy

        def count(node_filter: str) -> int:
            matches = compile_filter(node_filter, for_change=True)(snapshot, ALL_ROWS)
            return int((is_selected & matches).sum())

        reply = policy_pb2.ExplainPolicyResponse(
            node_count=int(is_selected.sum()),
            following_count=count("drift.state = IN_SPEC"),
            failed_count=count("health = FAILED"),
        )
        stale_reasons = freshness.explain_unreachable(subtree)
        # A node that connects on a schedule is never current, so its last report counts until it is overdue.
        if not stale_reasons and (offline_count := count("last_known_time:* AND mode != EDGE_CACHED")):
            stale_reasons = [f"{offline_count} of {reply.node_count} nodes have no current report"]
        if pending_count:
            stale_reasons.append("this controller is still processing changes to nodes")
        reply.advice, reasons = _advise(reply, stale_reasons, count("health = OK"))
        if scheduled_count := count("last_known_time:* AND mode = EDGE_CACHED"):
            reasons.append(
                f"the state of {scheduled_count} of {reply.node_count} nodes is from their last scheduled connection"
            )
        reply.reasons.extend(reasons)
        return reply

    async def preview_policy(
        self, request: policy_pb2.PreviewPolicyRequest, caller: Caller
    ) -> policy_pb2.PreviewPolicyResponse:
        """Previews the effects of editing or deleting a policy. Raises `AccessDenied`, `InvalidWrite`, `NotFound`."""
        state = self._state
        domain, subject = self.kind.parse_name(request.name)
        check_enums(request)
        check_selections(request)
        self._validate(request.spec)
        check_domain(state, domain)
        preceding = self._preceding_edits(request, domain)
        artifacts = select_artifacts(state, domain, request.artifacts)
        owners = {domain, *preceding.domains, *(owner for owner, _ in artifacts)}
        access = self.authorize_plan(method_for_request(request), caller, owners)
        self._check_values(request.name, request.spec)
        for preceding_edit in request.preceding:
            if self.kind.parse_name(preceding_edit.name)[0] in owners:
                self._check_values(preceding_edit.name, preceding_edit.spec)
        supply_view = await assume_artifacts(state, self._get_verifier(), artifacts) if artifacts else state
        edit = PolicyAtRevision(domain, subject.partition("/")[2], request.spec) if request.HasField("spec") else None
        inputs = PlanInputs(state, supply_view)
        return await self.plan_edit(request.name, edit, preceding, access, inputs, is_thorough=request.thorough)

    async def plan_edit(
        self,
        name: str,
        edited_policy: PolicyAtRevision | None,
        preceding: PolicySet,
        access: PlanAccess,
        inputs: PlanInputs,
        *,
        is_thorough: bool,
    ) -> policy_pb2.PreviewPolicyResponse:
        """Previews a valid edit of the policy `name`. See `PolicyEffects` for the arguments. Raises `AccessDenied`."""
        state, nodes = self._state, self._replica.nodes
        domain, subject = self.kind.parse_name(name)
        await nodes.catch_up()
        freshness, subtree = get_current_freshness(self._replica), state.authority.list_subtree(domain)
        history = read_policy_history(state, domain, subject.partition("/")[2])
        stored_spec = history.spec or policy_pb2.PolicySpec()
        new_spec = edited_policy.spec if edited_policy else policy_pb2.PolicySpec()

        candidates = CandidateNodes(state, nodes, history, edited_policy)
        effects = PolicyEffects(
            state,
            history.name,
            edited_policy,
            change=measure_change(history, edited_policy.spec if edited_policy else None),
            preceding=preceding,
            candidates=candidates,
            access=access,
            inputs=inputs,
        )
        await effects.examine(nodes.columns, self._find_payload, is_thorough=is_thorough)
        reply = effects.build_response()
        reply.warnings.extend(order_warnings(new_spec))
        reply.warnings.extend(secret_warnings(history, new_spec))

        spec = edited_policy.spec if edited_policy else stored_spec  # A deletion rolls out under the last strategy.
        snapshot = take_node_snapshot(self._replica, freshness, subtree)
        rows = effects.updated_rows()
        if spec.HasField("strategy"):
            change = Change(ChangeKind.STEP, tuple(sorted(spec.components)) or None, source=name)
            partial_rows = effects.partial_rows()
            plan, blockers = plan_rollout(state, nodes.groups, snapshot, change, spec.strategy, rows, partial_rows)
            reply.plan.CopyFrom(plan)
            reply.blockers.extend(blockers)
            reply.warnings.extend(site_warnings(plan))
            reply.warnings.extend(filter_warnings(state, domain, spec.strategy))
        else:
            is_observed = nodes.columns.in_domains(list_observed_domains(state, domain), rows)
            reply.unstaged_update_count = int((~is_observed).sum())
            reply.warnings.extend(removal_warnings(history))
        reply.warnings.extend(group_warnings(state, nodes.groups, snapshot, name, rows, set(spec.components) or None))
        reply.warnings.extend(soak_warnings(state, snapshot, {*spec.components, *stored_spec.components}, rows))
        reply.warnings.extend(filter(None, [describe_observe_only(state, domain)]))
        reply.blockers.extend(iter_revision_blockers(state, history, edited_policy.spec if edited_policy else None))
        if (review := self._replica.release_review) is not None:
            if rejections := await severity_rejections(review, inputs.supply_policy, domain, stored_spec, spec):
                reply.blockers.extend(rejections)
            else:
                reply.warnings.extend(await downstream_severity_warnings(review, domain, effects.releases))
            reply.vulnerability_changes.extend(await compare_vulnerabilities(review, effects.releases))

        reply.warnings.extend(coverage_warnings(self._replica, domain))
        return reply

    async def _get_visible(self, name: str, caller: Caller) -> policy_pb2.Policy:
        """Returns a policy as the caller may read it. A hidden policy raises `NotFound`, like a missing one."""
        domain, subject = self.kind.parse_name(name)
        if self._is_viewer(caller, domain):
            return self.get_or_raise(name)
        await self._prepare_inheritance(caller, domain)
        stored = self.read(self._state, domain, subject)
        if stored is None or (policy := self.restrict(stored, caller)) is None:
            raise NotFound(
                f"{name} not found, or it applies to none of the domains that you may read", subject=name, domain=domain
            )
        return policy

    async def _prepare_inheritance(self, caller: Caller, domain: str) -> None:
        """Updates the node index if its tags decide which policies of `domain` the caller may read."""
        if domain and not self._is_viewer(caller, domain):
            await self._replica.nodes.catch_up()

    def _is_viewer(self, caller: Caller, domain: str) -> bool:
        return self._replica.authorizer.allows(Role.VIEWER, caller, domain)

    def _inherits(self, caller: Caller, owner: str, spec: policy_pb2.PolicySpec) -> bool:
        roots = self._replica.authorizer.find_subtrees(Role.VIEWER, caller, owner)
        return is_inherited(self._replica, spec, roots)

    def _list_inherited(self, caller: Caller, history: PolicyHistory) -> Sequence[Revision]:
        """Returns the revisions that the caller inherits. A deletion has no tags, so it needs another such revision."""
        revisions = [revision for revision in history.revisions if self._inherits(caller, history.owner, revision.spec)]
        return () if all(revision.is_deletion for revision in revisions) else revisions

    def _may_know_name(self, caller: Caller, name: str) -> bool:
        domain, subject = self.kind.parse_name(name)
        if self._is_viewer(caller, domain):
            return True
        history = read_policy_history(self._state, domain, subject.partition("/")[2])
        return bool(self._list_inherited(caller, history))

    def _preceding_edits(self, request: policy_pb2.PreviewPolicyRequest, domain: str) -> PolicySet:
        """Returns the preceding edits that can affect nodes in the subtree of `domain`. Raises `InvalidWrite`."""
        tree, edits = self._state.authority, PolicySet()
        for edit in request.preceding:
            owner, subject = self.kind.parse_name(edit.name)
            if not (tree.is_within(domain, owner) or tree.is_within(owner, domain)):
                continue
            check_policy_spec(edit.spec)
            policy = PolicyAtRevision(owner, subject.partition("/")[2], edit.spec)
            if policy.name in edits.by_name or policy.name == request.name:
                raise InvalidField("preceding", f"contains a duplicate edit of {policy.name}")
            if len(edits.by_name) == MAX_ASSUMED_POLICIES:
                raise InvalidField("preceding", f"has more than {MAX_ASSUMED_POLICIES} related edits")
            edits.put(policy.name, policy if edit.HasField("spec") else None)
        return edits

    def authorize_plan(self, method: str, caller: Caller, domains: set[str]) -> PlanAccess:
        """Returns the caller's permissions for a plan. Raises `AccessDenied` unless all `domains` are readable."""
        authorizer = self._replica.authorizer
        require_viewer = partial(authorizer.require, Role.VIEWER, method, caller)
        for domain in sorted(domains):
            require_viewer(domain)
        may_write = all(authorizer.allows(Role.DOMAIN_ADMIN, caller, domain) for domain in domains)
        return PlanAccess(authorizer.build_visibility_predicate(caller), require_viewer, may_write)

    async def preview_node(
        self, request: policy_pb2.PreviewNodeRequest, caller: Caller
    ) -> policy_pb2.PreviewNodeResponse:
        """Returns the input values for a node's templates. Raises `AccessDenied`, `InvalidField`, `NotFound`."""
        state, authorizer = self._state, self._replica.authorizer
        request.name = f"nodes/{parse_resource_id(request.name, 'nodes')}"
        domain = require_node(state, request.name).placement.domain
        if len(request.policies) > MAX_ASSUMED_POLICIES:
            raise InvalidField("policies", f"has more than {MAX_ASSUMED_POLICIES} entries")
        hypothetical_policies = []
        for policy in request.policies:
            owner, subject = self.kind.parse_name(policy.name)
            if state.authority.is_within(domain, owner):
                check_policy_spec(policy.spec)
                hypothetical_policies.append(PolicyAtRevision(owner, subject.partition("/")[2], policy.spec))
        effective, reply = build_node_preview(state, domain, request, hypothetical_policies)
        if hypothetical_policies or request.HasField("spec") or request.HasField("desired_state"):
            # A hypothetical change can reveal values that are currently overridden. Operators may see them, because
            # they could also reveal them with a real write.
            is_operator = authorizer.allows(Role.OPERATOR, caller, domain)
            visible_policies = select_node_policies(state, domain, request.name) if is_operator else []
            for revealed_policy in (
                *hypothetical_policies,
                *(
                    effective_policy
                    for effective_policy in effective.policies
                    if effective_policy not in visible_policies
                ),
            ):
                authorizer.require(Role.VIEWER, method_for_request(request), caller, revealed_policy.domain)
        for assumed_policy in hypothetical_policies:
            self._check_values(assumed_policy.name, assumed_policy.spec)
        check_previewed_values(state, Key(domain, request.name, aspects.NODE_SPEC), request.spec)
        check_previewed_values(state, Key(domain, request.name, aspects.DESIRED_STATE), request.desired_state)
        return reply

    def _check_values(self, name: str, spec: policy_pb2.PolicySpec) -> None:
        """Applies a write's value rules. The result depends on the stored policy, so authorize the caller first."""
        check_previewed_values(self._state, Key(*self.kind.parse_name(name), aspects.POLICY), spec)


def _advise(
    counts: policy_pb2.ExplainPolicyResponse, stale_reasons: Collection[str], healthy_count: int
) -> tuple[advice_pb2.Advice, list[str]]:
    """Returns the advice for a policy, and the reasons for it.

    Args:
        counts: The numbers of selected, in-spec and failed nodes.
        stale_reasons: Why the current state of some nodes is unknown.
        healthy_count: The number of selected nodes that report being healthy.
    """
    if counts.failed_count:
        return advice_pb2.ADVICE_UNSAFE, [f"{counts.failed_count} of {counts.node_count} selected nodes are unhealthy"]
    if stale_reasons:
        return advice_pb2.ADVICE_UNKNOWN, list(stale_reasons)
    if not counts.node_count:
        return advice_pb2.ADVICE_WAIT, [
            "the policy applies to no nodes: its selector matches no nodes, or other policies override it"
        ]
    out_of_spec_count = counts.node_count - counts.following_count
    if out_of_spec_count:
        return advice_pb2.ADVICE_WAIT, [
            f"{out_of_spec_count} of {counts.node_count} nodes have not reported the desired state"
        ]
    if unconfirmed_count := counts.node_count - healthy_count:
        return advice_pb2.ADVICE_WAIT, [
            f"{unconfirmed_count} of {counts.node_count} nodes have not reported that they are healthy"
        ]
    return advice_pb2.ADVICE_SAFE, [f"{counts.node_count} nodes are in the desired state and healthy"]
