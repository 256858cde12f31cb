"""Determines, records and audits which domain owns uploaded content."""

from collections.abc import Iterable

import grpc
from google.protobuf.message import Message

from controller.auth.caller import Caller
from controller.content.owners import ContentClaim, OwnerIndex
from controller.errors.exceptions import ServiceError
from controller.fleet.twin.domain import check_domain
from controller.replica.replica import Replica
from controller.rpc.audited_calls import audit_call
from federation.limits.values import check_id


def resolve_upload_owner(replica: Replica, domain: str) -> str:
    """Returns the domain that will own an upload. Raises `InvalidWrite` or `NotFound`.

    If `domain` is empty or is an ancestor, the controller's own domain is used instead.
    """
    own_domain = replica.config.controller.domain
    if not domain or replica.state.authority.is_within(own_domain, check_id(domain, "domain")):
        return own_domain
    check_domain(replica.state, domain)
    return domain


async def record_owner(owners: OwnerIndex, domain: str, digests: Iterable[str]) -> None:
    """Records that a domain owns the content with the given digests. Raises `ServiceError`."""
    try:
        await owners.add(ContentClaim(domain, digest) for digest in digests)
    except OSError as error:
        raise ServiceError(
            grpc.StatusCode.RESOURCE_EXHAUSTED,
            "BLOB_STORE_FULL",
            f"failed to record content ownership: {error.strerror}; free up space on the blob store's disk",
        ) from error


async def audit_upload(replica: Replica, caller: Caller, request: Message, owner: str, resource: str) -> None:
    """Writes the audit record for an upload. Raises journal errors and `LogError`.

    Args:
        replica: The leader replica.
        caller: The uploader.
        request: A request message, whose type identifies the RPC.
        owner: The domain that now owns the content.
        resource: The content's name, such as "payloads/sha256:...".
    """
    changes = [{"field": "owner", "new_value": owner}]
    await audit_call(replica, caller, request, domain=owner, resource=resource, changes=changes)
