"""Commands that manage role bindings and check permissions. A role binding is named DOMAIN/ID."""

import hashlib
from typing import Any

import click
from google.protobuf.message import Message

from souverix.cli import completion, options, verbs
from souverix.cli.commands.fleet.cancellation import print_pending_work
from souverix.cli.editing import add_edit, add_label
from souverix.cli.output.table import Minor, Wide
from souverix.cli.output.times import format_time
from souverix.cli.requests import apply_options, send
from souverix.cli.resources import Resource
from souverix.cli.results import Columns, labels, present, scoped_id, show_table
from souverix.cli.session import Session, Verbs
from souverix.cli.waiting import add_wait
from souverix.client.client import create_renewer
from souverix.formatting import enum_field_name
from souverix.settings.commands import DeferredCommand
from souverix.settings.options import option
from souverix.v1 import access_pb2, options_pb2

ROLE_CHOICE = options.EnumChoice(options_pb2.Role)

#: The number of hash digits in a generated role binding ID.
GENERATED_ID_DIGITS = 10


def format_role(message: Message) -> str:
    """Returns the name of the role in a message, such as domain-admin."""
    return options.to_kebab_case(enum_field_name(message, "role"))


BINDINGS = Resource(
    message=access_pb2.RoleBinding,
    merges_by_field=True,
    noun="role binding",
    plural="role bindings",
    names="domains/*/bindings/*",
    example="region-a/operator-52f7a1c09b",
    columns={
        "BINDING": scoped_id,
        "ROLE": lambda binding: format_role(binding.spec),
        "MEMBERS": "spec.members",
        Minor("UPDATED BY"): "update_principal",
        Minor("AGE"): "update_time",
        "REASON": "spec.reason",
        Wide("LABELS"): labels,
    },
    filters=(option("--member MEMBER", "Show only bindings that include this member, such as user:alice."),),
    spec_options=(
        option("--role", "Role to grant to the members.", type=ROLE_CHOICE),
        option(
            "--member MEMBER", "A user or group. Repeatable. Replaces the existing members.", "members", multiple=True
        ),
        option("--reason TEXT", "Reason for granting the role."),
    ),
)

GRANT_COLUMNS: Columns = {
    "ROLE": format_role,
    "DOMAIN": "domain",
    "SOURCE": lambda grant: grant.binding or "configuration",
}

group = Verbs(
    "auth",
    help="Sign in, and inspect your identity and permissions.\n\n"
    "Use `create role-binding` to grant a role, and `get role-bindings` to list the existing grants."
    "\n\n"
    "\b\n"
    "souverixctl auth whoami",
    commands=[
        DeferredCommand(
            "join",
            "souverix.cli.commands.trust.joining:join",
            short_help="Exchange a join token for a user certificate and a context.",
        ),
        DeferredCommand("login", "souverix.console.verbs:login", "Sign in to a shared console with your certificate."),
    ],
)


@verbs.create.command("role-binding")
@click.argument("name", metavar="DOMAIN[/ID]", shell_complete=completion.name_completer("domains/*"))
@option("--role", "Role to grant to the members.", type=ROLE_CHOICE, required=True)
@option("--member MEMBER", "A user or a group. Repeatable.", "members", multiple=True, required=True)
@option("--reason TEXT", "Reason for granting the role.")
@options.write_options
def create_binding(session: Session, name: str, **option_values: Any) -> None:
    """Grant users and groups a role in a domain and its subdomains.

    The roles viewer, auditor, operator, domain-admin and fleet-admin each include the permissions of the previous role.
    If ID is omitted, it is generated from the role and members.

    \b
    souverixctl create role-binding region-a --role operator --member user:alice --member group:noc@corp
    souverixctl create role-binding region-a/auditors --role auditor --member 'oidc:auth0|5f3c@corp'
    """
    if "/" not in name:
        content = "\0".join((option_values["role"], *sorted(option_values["members"]))).encode()
        name += f"/{option_values['role']}-{hashlib.sha256(content).hexdigest()[:GENERATED_ID_DIGITS]}"
    binding = access_pb2.RoleBinding(name=options.full_name(BINDINGS.names, name, BINDINGS.list_command))
    apply_options(binding.spec, option_values)
    reply = send(session, BINDINGS.build_create_request(binding), option_values)
    BINDINGS.present_write(session, reply, binding.name, "created", option_values)


_PENDING_WORK_FATE = "queued commands and jobs that no role allows any more are stopped, but running commands continue"

BINDINGS.add_get()
BINDINGS.add_describe()
BINDINGS.add_set(
    "--member user:alice --member group:noc@corp",
    after=lambda session, reply: print_pending_work(session, reply.pending_work, _PENDING_WORK_FATE),
)
BINDINGS.add_delete(
    "All members of the binding lose the role. Their queued commands and jobs stop, unless another role allows them.",
    after=lambda session, reply: print_pending_work(session, reply.pending_work, _PENDING_WORK_FATE),
)
add_edit(BINDINGS)
add_label(BINDINGS)
add_wait(BINDINGS, "delete")


@group.command("whoami", short_help="Show your identity and your roles.")
def whoami(session: Session) -> None:
    """Show your authenticated identity and your roles on the controller.

    \b
    souverixctl auth whoami
    """
    reply = session.connection.call(access_pb2.WhoAmIRequest())

    def show() -> None:
        output = session.output
        output.line(f"{reply.principal}{_describe_credential(reply)}")
        if reply.groups:
            output.line(f"groups: {', '.join(reply.groups)}")
        if not reply.enforced:
            output.line("RBAC is disabled on this controller: every caller has full access")
        show_table(session, GRANT_COLUMNS, reply.grants, "no roles")

    present(session, reply, show)


def _describe_credential(reply: access_pb2.WhoAmIResponse) -> str:
    """Describes the caller's certificate or token. Returns an empty string if the caller presented neither."""
    if not reply.issued_by:
        return ""
    description = f"certificate issued by {reply.issued_by}"
    if reply.token_issuer:
        description = f"token issued by {reply.token_issuer}, accepted in domain {reply.issued_by}"
    has_expiry = reply.HasField("expire_time")
    return f", {description}" + (f", valid until {format_time(reply.expire_time)}" if has_expiry else "")


@group.command("renew")
@options.metadata_reason_option
def renew_certificate(session: Session) -> None:
    """Renew your certificate now, for example before going offline for several days.

    Every command renews the certificate automatically after a third of its lifetime, and the controller rejects earlier
    renewals. During a CA rotation, this command switches your credentials to the new CA instead. After a
    downstream controller is revoked or replaced, it makes this client reject the old host.

    \b
    souverixctl auth renew
    """
    renewer = create_renewer(session.context)
    if renewer.apply_ca_rotations(session.output.note):
        session.output.line("your credentials were updated for a new or revoked CA")
        return
    credentials = renewer.renew()
    expiry = f"{credentials.leaf.not_valid_after_utc:%Y-%m-%d %H:%M} UTC"
    session.output.line(f"the certificate for {credentials.identity.principal} is valid until {expiry}")


@group.command("can-i")
@click.argument("method")
@option("--domain DOMAIN", "Domain in which to check access. Default: the controller's own domain.")
@option("--subject KIND:NAME", "Check for another principal, such as user:bob.", "principal")
def check_access(session: Session, **option_values: Any) -> None:
    """Check whether you may call an API method in a domain, without calling it.

    \b
    souverixctl auth can-i souverix.v1.NodeService/UpdateNode --domain edge-zone-a1
    """
    reply = send(session, access_pb2.CheckAccessRequest(), option_values)
    verdict = "allowed" if reply.allowed else f"denied: {reply.reason}"
    present(session, reply, lambda: session.output.line(verdict))
