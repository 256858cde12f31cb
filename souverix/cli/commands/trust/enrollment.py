"""Enrollment of machines into a domain: one-time tokens, and machines that wait for approval.

A token is named DOMAIN/ID, an enrollment DOMAIN/NODE.
"""

from __future__ import annotations

from pathlib import Path
from typing import Any

import click

from souverix.cli import options, verbs
from souverix.cli.commands.trust.authority_files import require_new
from souverix.cli.options import plain
from souverix.cli.output.table import Minor
from souverix.cli.output.times import time_in
from souverix.cli.requests import fill, send
from souverix.cli.resources import Resource
from souverix.cli.results import present_write, scoped_id
from souverix.cli.session import Session, Verbs
from souverix.cli.waiting import add_wait
from souverix.formatting import enum_field_name
from souverix.settings.options import option
from souverix.trust.files import write_file
from souverix.v1 import enrollment_pb2

#: Digits of a key's fingerprint in a table; `-o json` has all digits.
KEY_DIGITS = 16


TOKENS = Resource(
    message=enrollment_pb2.JoinToken,
    noun="token",
    plural="tokens",
    names="domains/*/join-tokens/*",
    example="edge-zone-a1/3f9a01c2de",
    columns={
        "TOKEN": scoped_id,
        "FOR": lambda token: _machine(token.spec),
        "APPROVAL": lambda token: "needed" if token.spec.needs_approval else "",
        "STATE": "state",
        "EXPIRES": "spec.expire_time",
        Minor("CREATED BY"): "create_principal",
        "USED BY": "used_by",
        "REASON": "spec.reason",
    },
    filters=(option("--open", "Only tokens that can still be used.", "states", flag_value="OPEN"),),
)
ENROLLMENTS = Resource(
    message=enrollment_pb2.Enrollment,
    noun="enrollment",
    plural="enrollments",
    names="domains/*/enrollments/*",
    example="edge-zone-a1/edge-7",
    columns={
        "ENROLLMENT": lambda enrollment: f"{enrollment.domain}/{enrollment.node}",
        "KIND": "kind",
        "STAGE": "stage",
        "FROM": "source",
        "AGE": "request_time",
        "KEY": lambda enrollment: enrollment.key_fingerprint[:KEY_DIGITS],
        Minor("DECIDED BY"): "decide_principal",
        "REASON": "reason",
    },
    filters=(
        option(
            "--pending", "Only machines that wait for approval.", "stages", flag_value="PENDING"
        ),
    ),
)


def _machine(spec: enrollment_pb2.JoinTokenSpec) -> str:
    kind = plain(enum_field_name(spec, "kind"))
    return f"{kind} {spec.node}" if spec.node else f"any {kind}"


@verbs.create.command("token", short_help="Create a one-time token with which a machine enrolls.")
@click.argument("domain", default="")
@option("--node NODE", "The only node that may use the token. Default: any new node.")
@option("--relay", "The token is for a relay. Default: for a node.", "kind", flag_value="RELAY")
@option("--needs-approval", "An operator must approve the machine.")
@option(
    "--valid-for DURATION",
    "How long the token can be used, at most 30d.",
    "expire_time",
    type=time_in,
    default="24h",
)
@option(
    "--out FILE",
    "Write the token and the root's fingerprint to a new file that only you can read, for `souverix-node enroll"
    " --token-file`. Default: they are shown.",
    type=options.FILE,
)
@options.reason_option
@options.write_options
def create_token(session: Session, out: Path | None, **given: Any) -> None:
    """Create a token for one machine, and show its secret. The secret is shown only once.

    The machine sends the token once to the domain's controller, which must hold the domain's certificate authority. It
    then receives a certificate, and renews it automatically.

    Without DOMAIN, the token is for the domain of the controller that you ask. Give both lines of the output to the
    person who installs the machine. If possible, send the fingerprint in another way than the token.

    \b
    souverixctl create token edge-zone-a1 --node edge-7 --valid-for 2h
    souverixctl create token edge-zone-a1 --node edge-7 --out enrollment-token
    """
    if out is not None:
        require_new(out.parent, out.name)
    request = enrollment_pb2.CreateJoinTokenRequest()
    fill(request.spec, {**given, "kind": given["kind"] or "NODE"})
    reply = send(session, request, given)
    if out is not None and reply.secret:
        lines = f"{reply.secret}\n{reply.root_fingerprint}\n"
        write_file(out, lines.encode(), private=True, replace=False)
        reply.ClearField("secret")
    present_write(session, reply, f"token {scoped_id(reply.token)} created")
    if session.output.is_table and reply.secret:
        session.output.line(f"token:            {reply.secret}")
        session.output.line(f"root fingerprint: {reply.root_fingerprint}")
        session.output.note(
            "the secret is not stored anywhere; everyone who has it can enroll once as this machine"
        )


TOKENS.add_get("Their secrets are not stored, and are not shown.")
TOKENS.add_delete(
    "It is still listed, as revoked. A machine that has already used it stays enrolled.",
    method="Revoke",
)
ENROLLMENTS.add_get(
    "KEY shows the first digits of the key's fingerprint. A waiting machine shows the same digits."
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
