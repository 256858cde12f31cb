"""For which domain an upload is made, and the record that this domain owns the content."""

from __future__ import annotations

from collections.abc import Iterable

import grpc
from google.protobuf.message import Message

from controller.auth.caller import Caller
from controller.errors.exceptions import ServiceError
from controller.fleet.twin.domain import check_domain
from controller.fleet.twin.fields import check_id
from controller.replica.owners import ContentClaim, OwnerIndex
from controller.replica.replica import Replica
from controller.rpc.audited_calls import audit_call


def owner_of_upload(replica: Replica, domain: str) -> str:
    """Returns the domain that will own an upload for `domain`: at most the controller's own. Raises `InvalidWrite`,
    `NotFound`.
    """
    own_domain = replica.config.controller.domain
    if not domain or replica.state.authority.is_within(own_domain, check_id(domain, "domain")):
        return own_domain
    check_domain(replica.state, domain)
    return domain


async def record_owner(owners: OwnerIndex, domain: str, digests: Iterable[str]) -> None:
    """Records that a domain owns some content. Raises `ServiceError`."""
    try:
        await owners.add(ContentClaim(domain, digest) for digest in digests)
    except OSError as error:
        raise ServiceError(
            grpc.StatusCode.RESOURCE_EXHAUSTED,
            "BLOB_STORE_FULL",
            f"the owner of the content cannot be recorded ({error.strerror}); make room on the disk of the blobs",
        ) from error


async def audit_upload(
    replica: Replica, caller: Caller, request: Message, owner: str, resource: str
) -> None:
    """Audits that a domain has got some content. Raises journal errors and `LogError`."""
    changes = [{"field": "owner", "new_value": owner}]
    await audit_call(replica, caller, request, domain=owner, resource=resource, changes=changes)
