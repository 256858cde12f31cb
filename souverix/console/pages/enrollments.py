"""The enrollments page, and the forms for creating join tokens and approving or rejecting enrollments."""

from collections.abc import Mapping

from souverix.client import AsyncClient
from souverix.console.display import enum_label
from souverix.console.forms.action import Field, Form, FormAction, FormOutcome, Panel, get_denial_reasons, pin_etags
from souverix.console.lists import Columns, fetch_page, paginate
from souverix.console.view import PageView
from souverix.formatting import format_count
from souverix.v1 import domain_pb2, enrollment_pb2

COLUMNS: Columns = {
    "Node": lambda enrollment: enrollment.node,
    "Domain": lambda enrollment: enrollment.domain,
    "Kind": lambda enrollment: enum_label(enrollment, "kind"),
    "Stage": lambda enrollment: enum_label(enrollment, "stage"),
    "Key": lambda enrollment: enrollment.tpm.endorsement_key or enrollment.key_fingerprint,
    "Source": lambda enrollment: enrollment.source,
    "Requested": lambda enrollment: enrollment.request_time,
    "Reviewed by": lambda enrollment: enrollment.decide_principal,
    "Reason": lambda enrollment: enrollment.reason,
}


async def list_enrollments(client: AsyncClient, path: Mapping[str, str], query: Mapping[str, str]) -> PageView:
    """Lists the pending enrollments, oldest first, or all enrollments by name."""
    domain, shows_all = path["domain"], query.get("show") == "all"
    request = enrollment_pb2.ListEnrollmentsRequest(domain=domain, include_subtree=True)
    if shows_all:
        listing = await fetch_page(client, request, query, COLUMNS)
    else:
        request.stages.append(enrollment_pb2.ENROLLMENT_STAGE_PENDING)
        pending_enrollments = (await client.fetch_all(request)).enrollments
        listing = paginate(
            sorted(pending_enrollments, key=lambda enrollment: enrollment.request_time.seconds), query, COLUMNS
        )
    domains = {domain, *(enrollment.domain for enrollment in listing.rows)}
    denials = await get_denial_reasons(client, "EnrollmentService/ApproveEnrollment", domain, domains)
    allowed_domains = domains - denials.keys()
    values = {
        "domain": domain,
        "enrollments": listing,
        "shows_all": shows_all,
        "may_add": domain in allowed_domains,
        "decidable": [
            enrollment.name for enrollment in listing.rows if enrollment.domain in allowed_domains and not shows_all
        ],
    }
    return PageView("enrollments", "Enrollments", values, domain)


async def _load_domain_choices(client: AsyncClient, form: Form) -> dict[str, str]:
    request = domain_pb2.ListDomainsRequest(domain=form["domain"], include_subtree=True)
    return {domain.id: domain.id for domain in (await client.fetch_all(request)).domains}


async def _build_decision_notice(client: AsyncClient, outcome: FormOutcome) -> str:
    is_approval = isinstance(outcome.request, enrollment_pb2.ApproveEnrollmentRequest)
    return f"{'Approved' if is_approval else 'Rejected'} {format_count(len(outcome.writes), 'machine')}."


ACTIONS = {
    "add-node": FormAction(
        "Add a node",
        "Creates a join token and shows the command to run on the new machine.",
        "create token {domain}",
        (
            Field("domain", "Domain", choices=_load_domain_choices, is_required=True),
            Field(
                "node",
                "Node name",
                hint="Defaults to the machine's hostname. If you enter an existing node's name, the "
                "machine enrolls as that node.",
            ),
            Field("needs-approval", "Require approval by an administrator"),
            Field(
                "uses",
                "Number of machines",
                hint="To enroll more than one machine, leave the node name empty.",
                is_advanced=True,
            ),
            Field("valid-for", "Valid for", hint="For example, 2h. Defaults to one day.", is_advanced=True),
        ),
        result=Panel("join-token"),
    ),
    "create-user-token": FormAction(
        "Create user token",
        "Creates a join token that a user exchanges for a certificate. Requires the fleet admin role.",
        "create token",
        (
            Field("user", "User name", is_required=True),
            Field("valid-for", "Valid for", hint="For example, 2h. Defaults to one day."),
        ),
        result=Panel("user-token"),
    ),
    "approve-enrollment": FormAction(
        "Approve",
        "Issues a certificate to each machine. First verify that each key matches the one displayed on the machine.",
        "pki approve {name}",
        (Field("name", is_required=True),),
        prepare=pin_etags(enrollment_pb2.GetEnrollmentRequest),
        preview=Panel("enrollment-decision"),
        notice=_build_decision_notice,
        allows_multiple=True,
    ),
    "reject-enrollment": FormAction(
        "Reject",
        "Rejects each enrollment request and sends the reason to the machine.",
        "pki reject {name}",
        (Field("name", is_required=True),),
        prepare=pin_etags(enrollment_pb2.GetEnrollmentRequest),
        needs_reason=True,
        preview=Panel("enrollment-decision"),
        notice=_build_decision_notice,
        allows_multiple=True,
    ),
}
