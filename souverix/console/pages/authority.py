"""The authority details of the domain that is selected in the graph, and the authority transfer forms."""

from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

from souverix.client import AsyncClient, BadInput
from souverix.console.forms.action import FormAction, FormOutcome, Panel, get_denial_reason
from souverix.console.forms.effects import poll_until
from souverix.v1 import authority_pb2, domain_pb2


class AuthorityDetails(NamedTuple):
    """The claims to a domain's authority, and the transfers that the user can start."""

    claims: Sequence[authority_pb2.AuthorityClaim]
    #: The IDs of the other controllers that could become the master-of-record.
    candidates: Sequence[str]
    #: Why the user cannot transfer the authority, or empty if they can.
    blocker: str


async def load_authority(client: AsyncClient, domain_id: str) -> AuthorityDetails:
    """Loads a domain's current authority details."""
    domain_reply = await client.call(
        domain_pb2.GetDomainRequest(name=f"domains/{domain_id}", view=domain_pb2.DOMAIN_VIEW_SUMMARY)
    )
    domain = domain_reply.domain
    ancestors = [
        await _get_domain(client, ancestor_id)
        for ancestor_id in reversed(domain.path[:-1])
        if not await get_denial_reason(client, "DomainService/GetDomain", ancestor_id)
    ]
    # Only the controller of the domain or of an ancestor can become its master-of-record.
    controllers = (candidate.authority.record.controller for candidate in (domain, *ancestors))
    excluded = ("", domain.authority.record.master_of_record)
    return AuthorityDetails(
        domain.authority.claims,
        [controller for controller in dict.fromkeys(controllers) if controller not in excluded],
        await _get_transfer_blocker(client, domain, ancestors),
    )


async def _get_transfer_blocker(
    client: AsyncClient, domain: domain_pb2.Domain, ancestors: Sequence[domain_pb2.Domain]
) -> str:
    """Returns why the user cannot transfer a domain's authority, or an empty string if they can."""
    if not domain.parent:
        return "Authority over the root domain cannot be transferred."
    if await get_denial_reason(client, "DomainService/TransferAuthority", domain.parent):
        return f"Only an administrator of {domain.parent} can transfer authority over {domain.id}."
    master_of_record = ancestors[0].authority.record.master_of_record if ancestors else None
    if master_of_record and master_of_record in map(_get_unreachable_controller, ancestors):
        return f"Only {master_of_record} can transfer authority over {domain.id}, and that controller is unreachable."
    return ""


async def _get_domain(client: AsyncClient, domain: str) -> domain_pb2.Domain:
    return (await client.call(domain_pb2.GetDomainRequest(name=f"domains/{domain}"))).domain


def _get_unreachable_controller(domain: domain_pb2.Domain) -> str:
    return domain.authority.record.controller if domain.unreachable_since_time.seconds else ""


async def _load_transfer_preview(client: AsyncClient, outcome: FormOutcome) -> Mapping[str, Any]:
    domain = await _get_domain(client, outcome.request.domain)
    return {
        "current_master": domain.authority.record.master_of_record,
        "unreachable_controller": _get_unreachable_controller(domain),
    }


async def _load_cancel_preview(client: AsyncClient, outcome: FormOutcome) -> Mapping[str, Any]:
    """Loads the preview for cancelling a transfer. Raises `BadInput` if the command would start a new transfer."""
    preview_values = await _load_transfer_preview(client, outcome)
    if preview_values["current_master"] != outcome.request.to_controller:
        raise BadInput(
            f"cannot cancel the transfer, because {preview_values['current_master']} is already the master-of-record"
        )
    return preview_values


async def _build_transfer_notice(client: AsyncClient, outcome: FormOutcome) -> str:
    record, recipient = outcome.reply.domain.authority.record, outcome.request.to_controller
    if record.next_master:
        _, is_complete = await poll_until(
            client,
            domain_pb2.GetDomainRequest(name=f"domains/{record.domain}"),
            lambda reply: reply.domain.authority.record.master_of_record == recipient,
        )
        if not is_complete:
            return f"The transfer to {recipient} is pending until {record.master_of_record} releases {record.domain}."
    return f"Transfer complete: {recipient} is the master-of-record for {record.domain}."


async def _build_cancel_notice(client: AsyncClient, outcome: FormOutcome) -> str:
    return (
        f"Transfer cancelled: {outcome.request.to_controller} remains the master-of-record for "
        f"{outcome.request.domain}."
    )


_TRANSFER = FormAction(
    "Transfer authority",
    "Makes another controller the master-of-record for this domain. Nodes stay connected to their current controller.",
    "federation transfer-authority {domain} --to {to}",
    preview=Panel("transfer-preview", _load_transfer_preview),
    notice=_build_transfer_notice,
)

ACTIONS = {
    "transfer-authority": _TRANSFER,
    "force-transfer": _TRANSFER._replace(
        title="Force authority transfer",
        description="Transfers authority without waiting for the current master-of-record. Use this "
        "only if that controller is lost. Any further writes from it lose to those of the "
        "new master-of-record.",
        command=f"{_TRANSFER.command} --force",
        needs_reason=True,
    ),
    "cancel-transfer": _TRANSFER._replace(
        title="Cancel transfer",
        description="The current master-of-record keeps its authority over the domain.",
        preview=Panel("transfer-preview", _load_cancel_preview),
        notice=_build_cancel_notice,
    ),
}
