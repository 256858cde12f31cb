"""Access: grants and revokes roles, lists them, and checks what they allow. A role binding is named DOMAIN/ID."""

from __future__ import annotations

import hashlib
from typing import Any

import click
from google.protobuf.message import Message

from souverix.cli import options
from souverix.cli.output.table import Minor, Wide
from souverix.cli.output.times import format_time
from souverix.cli.requests import fill, send
from souverix.cli.resources import Resource
from souverix.cli.results import Columns, labels, present, present_write, scoped_id, show_table
from souverix.cli.session import Session, Verbs
from souverix.formatting import enum_field_name
from souverix.settings.options import option
from souverix.v1 import access_pb2, options_pb2

ROLE = options.EnumChoice(options_pb2.Role)

#: Hexadecimal digits in the default id of a binding.
MADE_ID_DIGITS = 10


def role(message: Message) -> str:
    """Returns the name of the role in a message, such as domain-admin."""
    return options.plain(enum_field_name(message, "role"))


BINDINGS = Resource(
    message=access_pb2.RoleBinding,
    noun="role binding",
    plural="role bindings",
    names="domains/*/bindings/*",
    example="region-a/operator-52f7a1c09b",
    columns={
        "BINDING": scoped_id,
        "ROLE": lambda binding: role(binding.spec),
        "MEMBERS": "spec.members",
        Minor("WRITTEN BY"): "update_principal",
        Minor("AGE"): "update_time",
        "REASON": "spec.reason",
        Wide("LABELS"): labels,
    },
    listed_by="access list",
    filters=(option("--member MEMBER", "Only bindings of this member, such as user:alice."),),
    spec_options=(
        option("--role", "The role of all members.", type=ROLE),
        option(
            "--member MEMBER",
            "A member. Repeatable. Replaces all members that the binding had.",
            "members",
            multiple=True,
        ),
        option("--reason TEXT", "The reason, for people."),
    ),
)

GRANTS: Columns = {
    "ROLE": role,
    "DOMAIN": "domain",
    "BY": lambda grant: grant.binding or "configuration",
}

group = Verbs(
    "access",
    help="Permissions: grant and revoke roles, and check what they allow.\n\n"
    "The roles are viewer, operator, domain-admin and fleet-admin. Each one includes the permissions of those"
    " before it. A role applies to the domain in which it is granted, and to all domains below.\n\n"
    "\b\nsouverixctl access whoami\nsouverixctl access grant region-a operator user:alice",
)


@group.command("grant")
@click.argument("domain")
@click.argument("role", type=ROLE)
@click.argument("members", nargs=-1, required=True, metavar="MEMBER...")
@option("--id ID", "Id of the binding. Default: formed from the role and the members.")
@option("--reason TEXT", "The reason, for people.")
@options.write_options
def grant(session: Session, id: str | None, **given: Any) -> None:
    """Grant a role for a domain and all domains below, to users and groups.

    
    souverixctl access grant region-a operator user:alice group:noc@corp --reason "on call"
    souverixctl access grant region-a viewer 'oidc:auth0|5f3c@corp'
    """
    preimage = "\0".join((given["role"], *sorted(given["members"]))).encode()
    made = f"{given['role']}-{hashlib.sha256(preimage).hexdigest()[:MADE_ID_DIGITS]}"
    request = access_pb2.CreateRoleBindingRequest(binding_id=id or made)
    fill(request.spec, given)
    reply = send(session, request, given)
    present_write(session, reply, f"role binding {request.domain}/{request.binding_id} created")


BINDINGS.add_set(group, "update", "--member user:alice --member group:noc@corp")
BINDINGS.add_change(group, "revoke", "Delete", "All of its members lose the role.")
BINDINGS.add_list(group, "list")


@group.command("whoami", short_help="Show your identity and your roles.")
def whoami(session: Session) -> None:
    """Show your identity as the controller sees it, and your roles there.

    \b
    souverixctl access whoami
    """
    reply = session.connection.call(access_pb2.WhoAmIRequest())

    def show() -> None:
        output = session.output
        output.line(f"{reply.principal}{_proof(reply)}")
        if reply.groups:
            output.line(f"groups: {', '.join(reply.groups)}")
        if not reply.enforced:
            output.line("this controller does not enforce roles: every caller may do everything")
        show_table(session, GRANTS, reply.grants, "no roles")

    present(session, reply, show)


def _proof(reply: access_pb2.WhoAmIResponse) -> str:
    """Describes the proof of the caller's identity; empty if there is none."""
    if not reply.issued_by:
        return ""
    proof = f"certificate issued by {reply.issued_by}"
    if reply.token_issuer:
        proof = f"token issued by {reply.token_issuer}, accepted in domain {reply.issued_by}"
    has_end = reply.HasField("expire_time")
    return f", {proof}" + (f", valid until {format_time(reply.expire_time)}" if has_end else "")


@group.command("check")
@click.argument("method")
@option("--domain DOMAIN", "Domain that the call is about. Default: the controller's own domain.")
@option("--of PRINCIPAL", "Check for another principal, such as user:bob.", "principal")
def check(session: Session, **given: Any) -> None:
    """Check whether a method may be called for a domain. The method itself is not called.

    
    souverixctl access check souverix.v1.NodeService/UpdateNode --domain edge-zone-a1
    """
    reply = send(session, access_pb2.CheckAccessRequest(), given)
    verdict = "allowed" if reply.allowed else f"denied: {reply.reason}"
    present(session, reply, lambda: session.output.line(verdict))
