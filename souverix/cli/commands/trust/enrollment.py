"""Commands that manage join tokens and enrollments, including machines awaiting approval.

A token is named DOMAIN/ID, and an enrollment is named DOMAIN/NODE.
"""

from pathlib import Path
from typing import Any

import click

from souverix.cli import options, verbs
from souverix.cli.commands.fleet.nodes import NODES
from souverix.cli.commands.trust.ca_files import require_creatable
from souverix.cli.options import to_kebab_case
from souverix.cli.output.table import Minor, Wide
from souverix.cli.output.times import time_in
from souverix.cli.placement_warnings import warn_about_child_controllers
from souverix.cli.requests import apply_options, send
from souverix.cli.resources import Resource
from souverix.cli.results import present_write, scoped_id
from souverix.cli.session import Session, Verbs
from souverix.cli.waiting import add_wait
from souverix.client.errors import BadInput, ClientError
from souverix.formatting import enum_field_name
from souverix.settings.options import combined, option
from souverix.trust.errors import FilesUnusable
from souverix.trust.files import write_file
from souverix.v1 import enrollment_pb2

#: The number of key fingerprint digits shown in tables. `-o json` has the full fingerprint.
KEY_DIGITS = 16


#: Maps each option that names a token's holder to the enrollment kind that it implies.
_HOLDER_OPTIONS = {"child": "CONTROLLER", "replica": "REPLICA", "user": "USER"}


TOKENS = Resource(
    message=enrollment_pb2.JoinToken,
    noun="token",
    plural="tokens",
    names="domains/*/join-tokens/*",
    example="edge-zone-a1/3f9a01c2de",
    columns={
        "TOKEN": scoped_id,
        "FOR": lambda token: _format_holder(token.spec),
        "APPROVAL": lambda token: "required" if token.spec.needs_approval else "",
        "STATE": "state",
        "EXPIRES": "spec.expire_time",
        Minor("CREATED BY"): "create_principal",
        "USED BY": lambda token: f"{token.use_count} so far" if token.use_count > 1 else token.used_by,
        Wide("TAGS"): lambda token: ",".join(token.spec.node_spec.tags),
        "REASON": "spec.reason",
    },
    filters=(option("--open", "Show only tokens that can still be used.", "states", flag_value="OPEN"),),
)


def _format_reason(enrollment: enrollment_pb2.Enrollment) -> str:
    """Formats the reason for an enrollment's status. For a TPM enrollment, includes the node and manufacturer."""
    tpm = enrollment.tpm
    if not tpm.endorsement_key:
        return enrollment.reason
    is_pending = enrollment.stage == enrollment_pb2.ENROLLMENT_STAGE_PENDING
    reason = tpm.wait_reason if is_pending else enrollment.reason
    manufacturer = tpm.manufacturer or "unverified"
    if tpm.manufacturer_error:
        manufacturer += f" ({tpm.manufacturer_error})"
    return f"TPM for {tpm.node}, manufacturer {manufacturer}" + (f": {reason}" if reason else "")


ENROLLMENTS = Resource(
    message=enrollment_pb2.Enrollment,
    noun="enrollment",
    plural="enrollments",
    names="domains/*/enrollments/*",
    example="edge-zone-a1/edge-7",
    columns={
        "ENROLLMENT": lambda enrollment: f"{enrollment.domain}/{enrollment.name.rpartition('/')[2]}",
        "KIND": "kind",
        "STAGE": "stage",
        "SOURCE": "source",
        "AGE": "request_time",
        "KEY": lambda enrollment: (enrollment.tpm.endorsement_key or enrollment.key_fingerprint)[:KEY_DIGITS],
        Minor("DECIDED BY"): "decide_principal",
        "REASON": _format_reason,
    },
    filters=(option("--pending", "Show only machines that are awaiting approval.", "stages", flag_value="PENDING"),),
)


def _format_holder(spec: enrollment_pb2.JoinTokenSpec) -> str:
    """Describes who may use a join token, such as "node edge-7" or "any relay"."""
    kind = to_kebab_case(enum_field_name(spec, "kind"))
    if spec.kind == enrollment_pb2.ENROLLMENT_KIND_CONTROLLER and not spec.name:
        return f"{kind} (hidden)"  # Only the parent controller can decrypt the name.
    if spec.replace:
        kind = f"replacement {kind}"
    if spec.max_uses > 1:
        return f"{spec.max_uses} {kind}s"
    return f"{kind} {name}" if (name := spec.node or spec.name) else f"any {kind}"


@verbs.create.command("token", short_help="Create a join token for a node, controller or user.")
@click.argument("domain", default="")
@option("--node NODE", "Restrict the token to this node. Default: any new node.")
@option("--relay", "Create a token for a relay instead of a node.")
@option("--uses N", "Number of new nodes that may use the token. Default: 1.", "max_uses", type=click.IntRange(min=1))
@option("--needs-approval", "Require an operator to approve each machine.")
@combined(*NODES.spec_options)
@option("--child ID", "Create a token for the controller of the new or declared child domain with this ID.")
@option(
    "--replace",
    "With --child: rebuild an existing domain whose controller and backups are lost. Using the token revokes the old "
    "controller's keys and CA.",
)
@option(
    "--level",
    "Authority level for --child: regional for a region, or autonomous for an air-gapped zone. Default: the "
    "declared level if the domain exists, and otherwise local.",
    type=click.Choice(["regional", "local", "autonomous"]),
)
@option(
    "--replica ID",
    "Create a token for an additional replica of DOMAIN's controller. The replica receives all of "
    "the controller's keys. Requires the fleet-admin role.",
)
@option("--user NAME", "Create a token for this user. Requires the fleet-admin role.")
@option("--valid-for DURATION", "Time until the token expires, up to 30d.", "expire_time", type=time_in, default="24h")
@option(
    "--out FILE", "Write the token to a new file that only you can read, instead of printing it.", type=options.FILE
)
@options.reason_option
@options.write_options
def create_token(session: Session, out: Path | None, relay: bool, **option_values: Any) -> None:
    """Create a join token for a node, controller or user. The token is shown only once.

    The token includes the addresses of DOMAIN's controller and the root CA fingerprint. That controller must host the
    domain's CA. DOMAIN defaults to the controller's own domain.

    New nodes get their tags, labels and other attributes from the token and cannot choose their own. You need the same
    permissions as for `souverixctl create node` with these options.

    Pass the token to `souverix-node join`, `souverix-controller join` or `souverixctl auth join`.

    \b
    souverixctl create token zone-1 --node edge-7 --out edge-7.token
    souverixctl create token zone-1 --uses 50 --valid-for 2h --tag kiosk --label site=harbour
    souverixctl create token global --child region-a --level regional
    souverixctl create token global --child zone-1 --replace --reason "host destroyed"
    souverixctl create token zone-1 --replica r2
    souverixctl create token global --user bob
    """
    if out is not None:
        require_creatable(out)
    names_by_kind = {kind: option_values[option] for option, kind in _HOLDER_OPTIONS.items() if option_values[option]}
    if len(names_by_kind) + bool(relay) > 1:
        raise BadInput("--child, --replica, --user and --relay are mutually exclusive")
    kind, name = names_by_kind.popitem() if names_by_kind else ("RELAY" if relay else "NODE", None)
    request = enrollment_pb2.CreateJoinTokenRequest()
    apply_options(request.spec, {**option_values, "kind": kind, "name": name})
    apply_options(request.spec.node_spec, option_values)
    reply = send(session, request, option_values)
    if out is not None and not request.validate_only:
        _save_token(reply, out)
    if session.output.is_table and reply.secret and not reply.full_token:
        session.output.warn(
            "the controller does not advertise an enrollment address, so this token works only with "
            "`souverix-node enroll`; set listen.enrollment_address and listen.host in the controller "
            "configuration"
        )
    if out is not None:
        reply.ClearField("secret")
        reply.ClearField("full_token")
    present_write(session, reply, f"token {scoped_id(reply.token)} created")
    if session.output.is_table and reply.secret:
        session.output.line(f"token:            {reply.full_token or reply.secret}")
        session.output.line(f"root fingerprint: {reply.root_fingerprint}")
        session.output.note("this token cannot be shown again; keep it secret, because anyone who has it can join")
    if not name:
        warn_about_child_controllers(session, reply.token.domain, "nodes")


def _save_token(reply: enrollment_pb2.CreateJoinTokenResponse, path: Path) -> None:
    """Writes a new token to a file. Raises a `ClientError` that names the token if its secret is lost."""
    name = scoped_id(reply.token)
    advice = f"revoke it with `souverixctl delete token {name}`, and create another token"
    if not reply.secret:
        raise ClientError(f"token {name} was created, but the response with its secret was lost", advice)
    token = reply.full_token or f"{reply.secret}\n{reply.root_fingerprint}"
    try:
        write_file(path, f"{token}\n".encode(), private=True, replace=False)
    except FilesUnusable as error:
        raise ClientError(f"token {name} was created, but not saved: {error}", advice) from error


TOKENS.add_get("Token secrets are not stored, so they cannot be shown.")
TOKENS.add_delete(
    "The token remains listed as revoked. Machines that have already used it stay enrolled.", method="Revoke"
)
ENROLLMENTS.add_get(
    "The KEY column shows the start of the machine's key fingerprint (for a TPM, the endorsement "
    "key). A machine that is awaiting approval prints the same digits."
)
ENROLLMENTS.add_describe()
add_wait(ENROLLMENTS, "stage=PENDING")


def add_approval_commands(group: Verbs) -> None:
    """Adds the commands that approve and reject a pending enrollment."""
    ENROLLMENTS.add_action(
        group,
        "Approve",
        "Once approved, the machine receives its certificate. Before approving, check that the key "
        "in `get enrollments` matches the key printed on the machine.",
    )
    ENROLLMENTS.add_action(
        group,
        "Reject",
        "The machine's token cannot be used again.",
        option("--reason TEXT", "Reason for the rejection. It is also shown on the machine.", required=True),
    )
