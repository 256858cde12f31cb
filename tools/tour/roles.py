"""Gives the users of the tour their roles."""

from __future__ import annotations

from collections.abc import Sequence

from souverix.client import AsyncClient
from souverix.v1 import access_pb2, options_pb2
from tools.tour.stage import GLOBAL, TourEnvironment, administrator, new_request_id

DOMAIN_ADMIN = options_pb2.ROLE_DOMAIN_ADMIN


async def grant_role(
    client: AsyncClient, domain: str, role: options_pb2.Role, members: Sequence[str], reason: str
) -> str:
    """Grants `role` to `members` in `domain` and its subtree, and returns the role binding's name."""
    reply = await client.call(
        access_pb2.CreateRoleBindingRequest(
            domain=domain,
            binding_id=new_request_id("role"),
            spec=access_pb2.RoleBindingSpec(role=role, members=members, reason=reason),
            request_id=new_request_id("role"),
        )
    )
    return reply.binding.name


async def grant_domain_admin(stage: TourEnvironment, domain: str) -> None:
    """Grants a domain administrator's role, as the federation's administrator. Raises `ApiError`."""
    chief = stage.client(domain, of=GLOBAL)
    await grant_role(chief, domain, DOMAIN_ADMIN, [administrator(domain)], "administers the domain")
