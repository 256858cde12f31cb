"""Enrollment into a domain: tokens, and machines that wait for approval.

A token is named DOMAIN/ID, an enrollment DOMAIN/NODE.
"""

from __future__ import annotations

from pathlib import Path
from typing import Any

import click

from souverix.cli import options, verbs
from souverix.cli.commands.fleet.nodes import NODES
from souverix.cli.commands.trust.authority_files import require_new
from souverix.cli.options import plain
from souverix.cli.output.table import Minor, Wide
from souverix.cli.output.times import time_in
from souverix.cli.requests import fill, send
from souverix.cli.resources import Resource
from souverix.cli.results import present_write, scoped_id
from souverix.cli.session import Session, Verbs
from souverix.cli.waiting import add_wait
from souverix.client.errors import BadInput
from souverix.formatting import enum_field_name
from souverix.settings.options import combined, option
from souverix.trust.files import write_file
from souverix.v1 import enrollment_pb2

#: Digits of a key's fingerprint in a table; `-o json` has all digits.
KEY_DIGITS = 16


#: The options that name the holder of a token, and its kind.
_NAMING_OPTIONS = {"child": "CONTROLLER", "replica": "REPLICA", "user": "USER"}


TOKENS = Resource(
    message=enrollment_pb2.JoinToken,
    noun="token",
    plural="tokens",
    names="domains/*/join-tokens/*",
    example="edge-zone-a1/3f9a01c2de",
    columns={
        "TOKEN": scoped_id,
        "FOR": lambda token: _holder(token.spec),
        "APPROVAL": lambda token: "needed" if token.spec.needs_approval else "",
        "STATE": "state",
        "EXPIRES": "spec.expire_time",
        Minor("CREATED BY"): "create_principal",
        "USED BY": lambda token: (
            f"{token.use_count} so far" if token.use_count > 1 else token.used_by
        ),
        Wide("TAGS"): lambda token: ",".join(token.spec.node_spec.tags),
        "REASON": "spec.reason",
    },
    filters=(option("--open", "Only tokens that can still be used.", "states", flag_value="OPEN"),),
)


def _reason(enrollment: enrollment_pb2.Enrollment) -> str:
    """Returns the reason of the decision. For a TPM, also its node and manufacturer, and why it waits."""
    tpm = enrollment.tpm
    if not tpm.endorsement_key:
        return enrollment.reason
    is_pending = enrollment.stage == enrollment_pb2.ENROLLMENT_STAGE_PENDING
    reason = tpm.wait_reason if is_pending else enrollment.reason
    return f"TPM for {tpm.node}, manufacturer {tpm.manufacturer or 'not proved'}" + (
        f": {reason}" if reason else ""
    )


ENROLLMENTS = Resource(
    message=enrollment_pb2.Enrollment,
    noun="enrollment",
    plural="enrollments",
    names="domains/*/enrollments/*",
    example="edge-zone-a1/edge-7",
    columns={
        "ENROLLMENT": lambda enrollment: (
            f"{enrollment.domain}/{enrollment.name.rpartition('/')[2]}"
        ),
        "KIND": "kind",
        "STAGE": "stage",
        "FROM": "source",
        "AGE": "request_time",
        "KEY": lambda enrollment: (enrollment.tpm.endorsement_key or enrollment.key_fingerprint)[
            :KEY_DIGITS
        ],
        Minor("DECIDED BY"): "decide_principal",
        "REASON": _reason,
    },
    filters=(
        option(
            "--pending", "Only machines that wait for approval.", "stages", flag_value="PENDING"
        ),
    ),
)


def _holder(spec: enrollment_pb2.JoinTokenSpec) -> str:
    kind = plain(enum_field_name(spec, "kind"))
    if spec.kind == enrollment_pb2.ENROLLMENT_KIND_CONTROLLER and not spec.name:
        return f"{kind} (hidden)"  # Only the child's parent can decrypt the name.
    if spec.replace:
        kind = f"replacement {kind}"
    if spec.max_uses > 1:
        return f"{spec.max_uses} {kind}s"
    return f"{kind} {name}" if (name := spec.node or spec.name) else f"any {kind}"


@verbs.create.command(
    "token", short_help="Create a token with which a node, a controller or a person joins."
)
@click.argument("domain", default="")
@option("--node NODE", "The only node that may use the token. Default: any new node.")
@option("--relay", "The token is for a relay. Default: for a node.")
@option(
    "--uses N",
    "How many new nodes may use the token. Default: one.",
    "max_uses",
    type=click.IntRange(min=1),
)
@option("--needs-approval", "An operator must approve each machine.")
@combined(*NODES.spec_options)
@option("--child ID", "The token is for the controller of a new domain with this id, below DOMAIN.")
@option(
    "--replace",
    "With --child: rebuild an existing domain whose controller and backups are lost. Using the token revokes the old "
    "controller's keys and CA.",
)
@option(
    "--level",
    "With --child: regional for a region, autonomous for a zone that syncs only by files. Default: local.",
    type=click.Choice(["regional", "local", "autonomous"]),
)
@option(
    "--replica ID",
    "The token is for a further replica of DOMAIN's controller, with all its keys. It needs the role fleet-admin.",
)
@option("--user NAME", "The token is for this person. It needs the role fleet-admin.")
@option(
    "--valid-for DURATION",
    "How long the token can be used, at most 30d.",
    "expire_time",
    type=time_in,
    default="24h",
)
@option(
    "--out FILE",
    "Write the token to a new file that only you can read. Default: it is shown.",
    type=options.FILE,
)
@options.reason_option
@options.write_options
def create_token(session: Session, out: Path | None, relay: bool, **given: Any) -> None:
    """Create a token with which a node, a controller or a person joins. It is shown only once.

    The token also has the addresses of DOMAIN's controller, and the fingerprint of the root. That controller must hold
    the domain's certificate authority. Without DOMAIN, it is the controller that you ask.

    New nodes get their tags, labels and other attributes from the token; a machine cannot choose them. You need the
    same permissions as for `souverixctl create node` with these options.

    Give the token to `souverix-node join`, `souverix-controller join` or `souverixctl auth join`.

    \b
    souverixctl create token zone-1 --node edge-7 --out edge-7.token
    souverixctl create token zone-1 --uses 50 --valid-for 2h --tag kiosk --label site=harbour
    souverixctl create token global --child region-a --level regional
    souverixctl create token global --child zone-1 --replace --reason "host destroyed"
    souverixctl create token zone-1 --replica r2
    souverixctl create token global --user bob
    """
    if out is not None:
        require_new(out.parent, out.name)
    named = {kind: given[option] for option, kind in _NAMING_OPTIONS.items() if given[option]}
    if len(named) + bool(relay) > 1:
        raise BadInput("a token is for one kind of holder", "give only one of its options")
    kind, name = named.popitem() if named else ("RELAY" if relay else "NODE", None)
    request = enrollment_pb2.CreateJoinTokenRequest()
    fill(request.spec, {**given, "kind": kind, "name": name})
    fill(request.spec.node_spec, given)
    reply = send(session, request, given)
    if out is not None and reply.secret:
        token = reply.full_token or f"{reply.secret}\n{reply.root_fingerprint}"
        write_file(out, f"{token}\n".encode(), private=True, replace=False)
    if session.output.is_table and reply.secret and not reply.full_token:
        session.output.warn(
            "the controller has not said where it is reached, so only `souverix-node enroll` takes this token: "
            "set listen.enrollment_address and listen.host"
        )
    if out is not None:
        reply.ClearField("secret")
        reply.ClearField("full_token")
    present_write(session, reply, f"token {scoped_id(reply.token)} created")
    if session.output.is_table and reply.secret:
        session.output.line(f"token:            {reply.full_token or reply.secret}")
        session.output.line(f"root fingerprint: {reply.root_fingerprint}")
        session.output.note(
            "the token is not stored anywhere; everyone who has it can join with it"
        )


TOKENS.add_get("Their secrets are not stored, and are not shown.")
TOKENS.add_delete(
    "It is still listed, as revoked. A machine that has already used it stays enrolled.",
    method="Revoke",
)
ENROLLMENTS.add_get(
    "KEY shows the first digits of the key's fingerprint; for a TPM, of its endorsement key. "
    "A waiting machine shows the same digits."
)
ENROLLMENTS.add_describe()
add_wait(ENROLLMENTS, "stage=PENDING")


def add_decisions(group: Verbs) -> None:
    """Adds the commands that approve and reject a waiting machine."""
    ENROLLMENTS.add_action(
        group,
        "Approve",
        "The machine then receives its certificate. First compare its key with the one that it shows.",
    )
    ENROLLMENTS.add_action(
        group,
        "Reject",
        "The token of the machine cannot be used again.",
        option("--reason TEXT", "The reason. The machine shows it too.", required=True),
    )
