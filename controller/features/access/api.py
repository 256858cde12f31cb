"""AccessService: manages role bindings and answers permission queries.

RBAC itself is enforced in `controller/auth/authorizer.py`.
"""

from collections.abc import Collection
from typing import Any, cast

from controller.auth.bindings import ROLE_BINDING, Principal
from controller.auth.caller import Caller
from controller.auth.client_identity import get_current_identity
from controller.auth.identities import ClientIdentity, TokenIdentity
from controller.auth.methods import METHODS, READ_METHODS
from controller.auth.roles import BINDABLE_ROLES, Role
from controller.errors.exceptions import AccessDenied
from controller.features.access.former_operators import may_include
from controller.features.access.link_check import check_link
from controller.features.access.pending_work import IssuedWork, find_pending_work
from controller.replica.replica import Replica
from controller.rpc.resources import ResourceMethods
from controller.rpc.services import ServicePart
from controller.scheduling.steady_clock import utc_now
from federation.errors import InvalidField
from federation.limits.bindings import MEMBER_COUNT_RULE, check_binding_limits
from federation.limits.values import check_id
from souverix.trust.principals import NAME_PUNCTUATION, is_member
from souverix.v1 import access_pb2, options_pb2


class RoleBindingMethods(ResourceMethods[access_pb2.RoleBinding]):
    """Implements the standard resource RPCs for role bindings."""

    kind = ROLE_BINDING

    def check(self, spec: Any) -> None:
        """Validates a role binding spec. Raises `InvalidWrite` if it is invalid."""
        if spec.role not in options_pb2.Role.values():
            raise InvalidField("spec.role", f"is {spec.role}, an unknown role that may need a newer controller")
        if spec.role not in BINDABLE_ROLES:
            raise InvalidField("spec.role", "must be set to a role, such as viewer or operator")
        if not spec.members:
            raise InvalidField("spec.members", MEMBER_COUNT_RULE)
        check_binding_limits(spec)
        for index, member in enumerate(spec.members):
            if not is_member(member):
                raise InvalidField(
                    f"spec.members[{index}]",
                    "must have the form user:alice, oidc:alice@corp or group:noc@corp; names may "
                    f"contain letters, digits and {NAME_PUNCTUATION}",
                )

    def matches(self, request: Any, resource: access_pb2.RoleBinding) -> bool:
        """Returns whether a role binding matches the list request's member filter."""
        return not request.member or request.member in resource.spec.members

    async def update(self, request: Any, caller: Caller) -> Any:
        """Updates a role binding, and names the unfinished commands and jobs of members who stop being operators."""
        domain, subject = self.kind.parse_name(request.binding.name)
        old_spec = self.kind.aspect.read(self._state, domain, subject)
        reply: access_pb2.UpdateRoleBindingResponse = await super().update(request, caller)
        if old_spec is not None:
            former_operators = _list_operators(old_spec) - _list_operators(reply.binding.spec)
            await self._add_pending_work(reply, caller, domain, Role(old_spec.role), former_operators)
        return reply

    async def delete(self, request: Any, caller: Caller) -> Any:
        """Deletes a role binding, and names the unfinished commands and jobs of its members."""
        domain, subject = self.kind.parse_name(request.name)
        # A deleted binding keeps its last value, so a retry also finds the members.
        spec = self.kind.aspect.read(self._state, domain, subject)
        reply: access_pb2.DeleteRoleBindingResponse = await super().delete(request, caller)
        if spec is not None:
            await self._add_pending_work(reply, caller, domain, Role(spec.role), spec.members)
        return reply

    async def _add_pending_work(
        self, reply: Any, caller: Caller, domain: str, role: Role, members: Collection[str]
    ) -> None:
        """Fills in `reply.pending_work` for the members who have lost a role in a domain."""
        # The controller that the client called fills in the response.
        if caller.via or not members or self._replica.is_dry_run:
            return

        def is_affected(work: IssuedWork) -> bool:
            is_covered = role is Role.FLEET_ADMIN or self._state.authority.is_within(work.domain, domain)
            return is_covered and any(may_include(member, work.principal) for member in members)

        pending_work = await find_pending_work(self._replica, caller, is_affected)
        if pending_work.items:
            reply.pending_work.CopyFrom(pending_work)


def _list_operators(spec: access_pb2.RoleBindingSpec) -> set[str]:
    """Returns the members whom a binding allows to issue commands."""
    return set(spec.members) if Role(spec.role).includes(Role.OPERATOR) else set()


class AccessChecks(ServicePart):
    """Implements the CheckAccess and WhoAmI RPCs."""

    def __init__(self, replica: Replica) -> None:
        super().__init__(replica)
        self._authorizer = replica.authorizer

    async def check_access(
        self, request: access_pb2.CheckAccessRequest, caller: Caller
    ) -> access_pb2.CheckAccessResponse:
        """Checks whether a principal may call an RPC. Raises `InvalidField` if the method or principal is invalid."""
        method = f"/{request.method.lstrip('/')}"
        rule = METHODS.get(method)
        if rule is not None and rule.machines and rule.role is Role.ANYBODY:
            return access_pb2.CheckAccessResponse(
                reason=f"{method.lstrip('/')} is restricted to machine identities "
                f"({', '.join(sorted(rule.machines))}) and cannot be granted by a role binding"
            )
        if rule is None:
            raise InvalidField(
                "method",
                f"{request.method[:160]!r} is not a known RPC; use the form souverix.v1.NodeService/UpdateNode",
            )
        domain = check_id(request.domain or self._own_domain, "domain")
        principal = self._authorizer.resolve_principal(caller)
        if request.principal and request.principal != caller.principal:
            if not is_member(request.principal):
                raise InvalidField("principal", "must be a valid principal, such as user:bob")
            self._require_domain_admin(caller, domain)
            principal = Principal(request.principal)
        denial = self._authorizer.find_denial(method, rule.role, principal, {domain}, {domain})
        # A write from a descendant would apply to that subtree, not to the domain in question.
        if rule.admits_descendants and method in READ_METHODS:
            roots = self._authorizer.grants().subtrees_with_role(principal, rule.role)
            if any(self._state.authority.is_within(root, domain) for root in roots):
                denial = None
        return access_pb2.CheckAccessResponse(
            allowed=denial is None or not self._authorizer.enforced,
            role=_role_to_proto(rule.role),
            reason=str(denial) if denial is not None and self._authorizer.enforced else "",
        )

    async def who_am_i(self, request: access_pb2.WhoAmIRequest, caller: Caller) -> access_pb2.WhoAmIResponse:
        """Returns the caller's identity, credential expiry and roles."""
        credential = get_current_identity()
        grants = self._authorizer.grants().for_principal(self._authorizer.resolve_principal(caller))
        standby = link = None
        if not self._replica.is_leader:
            standby = access_pb2.Standby(leader_address=await self._replica.leader_hint.address())
        elif isinstance(credential, ClientIdentity):
            link = check_link(self._replica, credential.identity)
        return access_pb2.WhoAmIResponse(
            clock=utc_now(),
            link=link,
            standby=standby,
            principal=caller.principal,
            issued_by=caller.issued_by,
            groups=caller.groups,
            token_issuer=credential.issuer if isinstance(credential, TokenIdentity) else "",
            expire_time=credential.not_after if credential is not None else None,
            grants=[
                access_pb2.RoleGrant(role=_role_to_proto(grant.role), domain=grant.domain, binding=grant.binding)
                for grant in sorted(grants)
            ],
            enforced=self._authorizer.enforced,
        )

    def _require_domain_admin(self, caller: Caller, domain: str) -> None:
        principal = self._authorizer.resolve_principal(caller)
        if self._authorizer.enforced and not self._authorizer.grants().has_role(principal, Role.DOMAIN_ADMIN, domain):
            raise AccessDenied(
                f"checking another principal's permissions in domain {domain} requires the domain-admin role",
                principal=caller.principal,
                role=Role.DOMAIN_ADMIN.label,
                domain=domain,
            )


def _role_to_proto(role: Role) -> options_pb2.Role:
    return cast(options_pb2.Role, role.value)
