"""Access: grants and revokes roles, lists them, and checks what they allow. A role binding is named DOMAIN/ID."""

from __future__ import annotations

import hashlib
from typing import Any

import click
from google.protobuf.message import Message

from souverix.cli import completion, options, verbs
from souverix.cli.editing import add_edit, add_label
from souverix.cli.output.table import Minor, Wide
from souverix.cli.output.times import format_time
from souverix.cli.renewal import follow_rotations, renew
from souverix.cli.requests import fill, send
from souverix.cli.resources import Resource
from souverix.cli.results import Columns, labels, present, scoped_id, show_table
from souverix.cli.session import Session, Verbs
from souverix.cli.waiting import add_wait
from souverix.formatting import enum_field_name
from souverix.settings.commands import DeferredCommand
from souverix.settings.options import option
from souverix.v1 import access_pb2, options_pb2

ROLE = options.EnumChoice(options_pb2.Role)

#: Hexadecimal digits in the default id of a binding.
GENERATED_ID_DIGITS = 10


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
    "auth",
    help="Show who you are and what you may do, or sign in.\n\n"
    "`create role-binding` grants a role, and `get role-bindings` lists who has one.\n\n"
    "\b\nsouverixctl auth whoami",
    commands=[
        DeferredCommand(
            "join",
            "souverix.cli.commands.trust.joining:join",
            short_help="Get your certificate with a token, and make a context.",
        ),
        DeferredCommand(
            "login",
            "souverix.console.verbs:login",
            "Sign in at a shared console with your certificate.",
        ),
    ],
)


@verbs.create.command("role-binding")
@click.argument("name", metavar="DOMAIN[/ID]", shell_complete=completion.names("domains/*"))
@option("--role", "The role of all members.", type=ROLE, required=True)
@option(
    "--member MEMBER", "A user or a group. Repeatable.", "members", multiple=True, required=True
)
@option("--reason TEXT", "The reason, for people.")
@options.write_options
def create_binding(session: Session, name: str, **given: Any) -> None:
    """Grant a role for a domain and all domains below, to users and groups.

    The roles are viewer, operator, domain-admin and fleet-admin. Each one includes the permissions of those before it.
    Without ID, the id is formed from the role and the members.

    \b
    souverixctl create role-binding region-a --role operator --member user:alice --member group:noc@corp
    souverixctl create role-binding region-a/auditors --role viewer --member 'oidc:auth0|5f3c@corp'
    """
    if "/" not in name:
        content = "\0".join((given["role"], *sorted(given["members"]))).encode()
        name += f"/{given['role']}-{hashlib.sha256(content).hexdigest()[:GENERATED_ID_DIGITS]}"
    binding = access_pb2.RoleBinding(
        name=options.full_name(BINDINGS.names, name, BINDINGS.listed_by)
    )
    fill(binding.spec, given)
    reply = send(session, BINDINGS.creation(binding), given)
    BINDINGS.present_write(session, reply, binding.name, "created", given)


BINDINGS.add_get()
BINDINGS.add_describe()
BINDINGS.add_set("--member user:alice --member group:noc@corp")
BINDINGS.add_delete("All of its members lose the role.")
add_edit(BINDINGS)
add_label(BINDINGS)
add_wait(BINDINGS, "delete")


@group.command("whoami", short_help="Show your identity and your roles.")
def whoami(session: Session) -> None:
    """Show your identity as the controller sees it, and your roles there.

    \b
    souverixctl auth whoami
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


@group.command("renew")
@options.reason_of_calls
def renew_certificate(session: Session) -> None:
    """Renew your certificate now, for example before you are away for some days.

    Every command does this by itself once a third of the certificate's lifetime is over. Before that, the controller
    refuses. If an authority or the root is being replaced, this takes the new one instead.

    \b
    souverixctl auth renew
    """
    if follow_rotations(session.context, session.output.note):
        session.output.line("your certificate has followed a rotation")
        return
    own = renew(session.context)
    until = f"{own.leaf.not_valid_after_utc:%Y-%m-%d %H:%M} UTC"
    session.output.line(f"the certificate of {own.identity.principal} is valid until {until}")


@group.command("can-i")
@click.argument("method")
@option("--domain DOMAIN", "Domain that the call is about. Default: the controller's own domain.")
@option("--of KIND:NAME", "Check for another principal, such as user:bob.", "principal")
def check(session: Session, **given: Any) -> None:
    """Check whether a method may be called for a domain. The method itself is not called.

    \b
    souverixctl auth can-i souverix.v1.NodeService/UpdateNode --domain edge-zone-a1
    """
    reply = send(session, access_pb2.CheckAccessRequest(), given)
    verdict = "allowed" if reply.allowed else f"denied: {reply.reason}"
    present(session, reply, lambda: session.output.line(verdict))
