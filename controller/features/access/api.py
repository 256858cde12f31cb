"""AccessService: role bindings, and what they allow a caller to do. `controller/auth/authorizer.py` enforces it."""

from __future__ import annotations

from typing import Any, cast

from controller.auth.bindings import ROLE_BINDING, Principal
from controller.auth.caller import Caller
from controller.auth.client_identity import current_identity
from controller.auth.identities import ClientIdentity, TokenIdentity
from controller.auth.methods import METHODS
from controller.auth.roles import BINDABLE_ROLES, Role
from controller.errors.exceptions import AccessDenied
from controller.features.access.link_check import check_link
from controller.fleet.twin.fields import check_id, check_text
from controller.replica.replica import Replica
from controller.rpc.resources import ResourceMethods
from controller.rpc.services import ServicePart
from controller.scheduling.steady_clock import utc_now
from federation.errors import InvalidField
from souverix.trust.principals import SIGNS, is_member
from souverix.v1 import access_pb2, options_pb2

#: Maximum number of members in one binding. For more, use a group.
MAX_MEMBERS = 256

#: Maximum length of a reason, in bytes.
MAX_REASON_BYTES = 1024


class RoleBindingMethods(ResourceMethods[access_pb2.RoleBinding]):
    """The role bindings of one replica."""

    kind = ROLE_BINDING

    def check(self, spec: Any) -> None:
        """Checks a spec. Raises `InvalidWrite`."""
        if spec.role not in BINDABLE_ROLES:
            raise InvalidField("spec.role", "is required: viewer, operator, …")
        if not 1 <= len(spec.members) <= MAX_MEMBERS:
            raise InvalidField("spec.members", f"needs 1 to {MAX_MEMBERS}")
        for number, member in enumerate(spec.members):
            if not is_member(member):
                raise InvalidField(
                    f"spec.members[{number}]",
                    "must be written like user:alice, oidc:alice@corp or group:noc@corp; names "
                    f"take letters, digits and {SIGNS}",
                )
        check_text(spec.reason, "spec.reason", MAX_REASON_BYTES)

    def matches(self, request: Any, resource: access_pb2.RoleBinding) -> bool:
        """Tells whether a list shows a binding."""
        return not request.member or request.member in resource.spec.members


class AccessChecks(ServicePart):
    """Tells callers who they are, and what they may do."""

    def __init__(self, replica: Replica) -> None:
        super().__init__(replica)
        self._authorizer = replica.authorizer

    async def check_access(
        self, request: access_pb2.CheckAccessRequest, caller: Caller
    ) -> access_pb2.CheckAccessResponse:
        """Tells whether a call is allowed. Raises `InvalidField` if the method or the principal is invalid."""
        method = f"/{request.method.lstrip('/')}"
        rule = METHODS.get(method)
        if rule is not None and rule.machines and rule.role is Role.ANYBODY:
            return access_pb2.CheckAccessResponse(
                reason=f"{method.lstrip('/')} is for machines ({', '.join(sorted(rule.machines))}); no binding gives it"
            )
        if rule is None:
            raise InvalidField(
                "method",
                f"{request.method[:160]!r} is none; write it as souverix.v1.NodeService/UpdateNode",
            )
        domain = check_id(request.domain or self._own_domain, "domain")
        principal = self._authorizer.principal_of(caller)
        if request.principal and request.principal != caller.principal:
            if not is_member(request.principal):
                raise InvalidField("principal", "is not one such as user:bob")
            self._check_may_ask(caller, domain)
            principal = Principal(request.principal)
        denial = self._authorizer.denial(method, rule.role, principal, {domain}, {domain})
        return access_pb2.CheckAccessResponse(
            allowed=denial is None or not self._authorizer.enforced,
            role=_in_message(rule.role),
            reason=str(denial) if denial is not None and self._authorizer.enforced else "",
        )

    async def who_am_i(
        self, request: access_pb2.WhoAmIRequest, caller: Caller
    ) -> access_pb2.WhoAmIResponse:
        """Tells who the caller is."""
        proof = current_identity()
        grants = self._authorizer.grants().of(self._authorizer.principal_of(caller))
        standby = link = None
        if not self._replica.is_leader:
            standby = access_pb2.Standby(leader_address=await self._replica.leader_hint.address())
        elif isinstance(proof, ClientIdentity):
            link = check_link(self._replica, proof.identity)
        return access_pb2.WhoAmIResponse(
            clock=utc_now(),
            link=link,
            standby=standby,
            principal=caller.principal,
            issued_by=caller.issued_by,
            groups=caller.groups,
            token_issuer=proof.issuer if isinstance(proof, TokenIdentity) else "",
            expire_time=proof.not_after if proof is not None else None,
            grants=[
                access_pb2.RoleGrant(
                    role=_in_message(grant.role), domain=grant.domain, binding=grant.binding
                )
                for grant in sorted(grants)
            ],
            enforced=self._authorizer.enforced,
        )

    def _check_may_ask(self, caller: Caller, domain: str) -> None:
        principal = self._authorizer.principal_of(caller)
        if self._authorizer.enforced and not self._authorizer.grants().covers(
            principal, Role.DOMAIN_ADMIN, domain
        ):
            raise AccessDenied(
                f"what others may do in domain {domain} is told to its domain-admins",
                principal=caller.principal,
                role=Role.DOMAIN_ADMIN.label,
                domain=domain,
            )


def _in_message(role: Role) -> options_pb2.Role:
    return cast(options_pb2.Role, role.value)
