"""How machines join: the token for a new node, and the decision about those that wait for approval."""

from __future__ import annotations

from collections.abc import Mapping

from souverix.client import AsyncClient
from souverix.console.display import label
from souverix.console.forms.action import (
    Action,
    Field,
    Form,
    Outcome,
    Panel,
    denial_reasons,
    pinned,
)
from souverix.console.lists import Columns, paged, sliced
from souverix.console.view import View
from souverix.formatting import counted
from souverix.v1 import domain_pb2, enrollment_pb2

COLUMNS: Columns = {
    "Node": lambda each: each.node,
    "Domain": lambda each: each.domain,
    "Kind": lambda each: label(each, "kind"),
    "Stage": lambda each: label(each, "stage"),
    "Key": lambda each: each.tpm.endorsement_key or each.key_fingerprint,
    "From": lambda each: each.source,
    "Asked": lambda each: each.request_time,
    "Decided by": lambda each: each.decide_principal,
    "Reason": lambda each: each.reason,
}


async def list_enrollments(
    client: AsyncClient, path: Mapping[str, str], query: Mapping[str, str]
) -> View:
    """Shows the machines that wait for approval, the oldest request first; or all enrollments, by name."""
    domain, shows_all = path["domain"], query.get("show") == "all"
    request = enrollment_pb2.ListEnrollmentsRequest(domain=domain, include_subtree=True)
    if shows_all:
        found = await paged(client, request, query, COLUMNS)
    else:
        request.stages.append(enrollment_pb2.ENROLLMENT_STAGE_PENDING)
        waiting = (await client.fetch_all(request)).enrollments
        found = sliced(sorted(waiting, key=lambda each: each.request_time.seconds), query, COLUMNS)
    domains = {domain, *(each.domain for each in found.rows)}
    denied = await denial_reasons(client, "EnrollmentService/ApproveEnrollment", domain, domains)
    allowed = domains - denied.keys()
    values = {
        "domain": domain,
        "enrollments": found,
        "shows_all": shows_all,
        "may_add": domain in allowed,
        "decidable": [each.name for each in found.rows if each.domain in allowed and not shows_all],
    }
    return View("enrollments", "Enrollments", values, (domain,))


async def _domains(client: AsyncClient, form: Form) -> dict[str, str]:
    request = domain_pb2.ListDomainsRequest(domain=form["domain"], include_subtree=True)
    return {each.id: each.id for each in (await client.fetch_all(request)).domains}


async def _decided(client: AsyncClient, outcome: Outcome) -> str:
    is_approval = isinstance(outcome.request, enrollment_pb2.ApproveEnrollmentRequest)
    return f"{'Approved' if is_approval else 'Rejected'} {counted(len(outcome.writes), 'machine')}."


ACTIONS = {
    "add-node": Action(
        "Add a node",
        "Creates a token, and shows the line to run on the new machine.",
        "create token {domain}",
        (
            Field("domain", "Domain", choices=_domains, is_required=True),
            Field(
                "node",
                "Name of the node",
                hint="If empty, the machine takes its host name. Named like an existing node, it becomes that node.",
            ),
            Field("needs-approval", "An administrator must approve the machine"),
            Field("uses", "Number of machines", hint="Several only without a name.", is_rare=True),
            Field("valid-for", "Valid for", hint="Such as 2h. If empty, a day.", is_rare=True),
        ),
        result=Panel("join-token"),
    ),
    "approve-enrollment": Action(
        "Approve",
        "Each machine gets its certificate. First compare its key with the one that it shows.",
        "pki approve {name}",
        (Field("name", is_required=True),),
        prepare=pinned(enrollment_pb2.GetEnrollmentRequest),
        preview=Panel("enrollment-decision"),
        notice=_decided,
        is_for_many=True,
    ),
    "reject-enrollment": Action(
        "Reject",
        "Each machine is told the reason, and gets no certificate.",
        "pki reject {name}",
        (Field("name", is_required=True),),
        prepare=pinned(enrollment_pb2.GetEnrollmentRequest),
        needs_reason=True,
        preview=Panel("enrollment-decision"),
        notice=_decided,
        is_for_many=True,
    ),
}
