"""The commands that call an enrollment listener with a token, and so need no credentials: `auth join`, `pki admit`."""

from __future__ import annotations

import asyncio
from contextlib import nullcontext
from pathlib import Path
from typing import IO, Any

import click

from souverix.agent.v1 import join_pb2
from souverix.cli import options
from souverix.cli.commands.config import save_context
from souverix.cli.commands.federation.bundle import create_file_atomically
from souverix.cli.commands.trust.authority_files import make_directory, require_new
from souverix.cli.session import Session, Verb
from souverix.client.contexts import ContextsFile
from souverix.client.errors import BadInput
from souverix.join.child import ask_parent, read_request
from souverix.join.listener import Issued, VerifiedController, answer_of, ask_issuer, check_issued
from souverix.join.pending_key import KEY_FILE, pending_key
from souverix.join.replica import ask_leader
from souverix.join.token import Token, given_token
from souverix.settings.options import option
from souverix.trust.authority import new_request
from souverix.trust.certificates import identity_of
from souverix.trust.files import Credentials, TrustFiles, write_file, write_identity, write_roots
from souverix.trust.identity import Kind, check_identity_name
from souverix.trust.keys import TlsKey, to_pem
from souverix.v1 import enrollment_pb2

#: How long a call is repeated while no replica answers, in seconds. It covers a start, and a fail-over.
WAIT_S = 60.0


@click.command(
    "join", cls=Verb, short_help="Get your certificate with a token, and make a context."
)
@click.argument("token", default="")
@option(
    "--from-file FILE",
    "File with the token, or - for standard input. Others on this machine can see a TOKEN on the command line.",
)
def join(session: Session, token: str, from_file: str) -> None:
    """Get your certificate with a token, and make a context for the token's controller.

    The private key is made here, and stays beside the file of contexts. The context is named like the token's domain,
    unless --context names it. The first context becomes the default. If the command was interrupted, repeat it.

    \b
    souverixctl auth join --from-file alice.token
    """
    with _open(from_file) if from_file else nullcontext() as file:
        given = given_token(token, file)
    given.require(enrollment_pb2.ENROLLMENT_KIND_USER)
    name, contexts = session.context_name or given.domain, ContextsFile.read()
    check_identity_name(name)
    directory = contexts.path.resolve().parent / name
    files = TrustFiles.in_directory(directory)
    is_other_context = name in contexts.contexts and contexts.contexts[name].get("tls") != str(
        directory
    )
    before = files.read() if files.certificate.exists() else None
    holder = (given.details.name, tuple(given.details.path))
    if is_other_context or (before is not None and (before.identity.name, before.path) != holder):
        raise _taken(name)
    make_directory(directory)
    key = pending_key(directory)
    issued = asyncio.run(_ask_for_certificate(given, key, name, before))
    write_roots(directory, issued.roots)
    write_identity(directory, to_pem(key), issued.certificates)
    own = files.read()
    fields = {"server": ",".join(given.details.addresses), "server_name": own.controller_name()}
    save_context(name, {**fields, "tls": str(directory)})
    (directory / KEY_FILE).unlink()
    if session.output.is_table:
        session.output.line(f"you are {own.identity.principal} in the context {name}")
    else:
        session.output.document({"context": name, "principal": own.identity.principal})


def _taken(context: str) -> BadInput:
    return BadInput(
        f"the context {context} has other credentials; the token was not used",
        "name a new context with --context",
    )


async def _ask_for_certificate(
    token: Token, key: TlsKey, context: str, before: Credentials | None
) -> Issued:
    async def ask(verified: VerifiedController, stub: Any) -> Issued:
        # Not by the root, which may have been replaced while the person was away.
        federation = identity_of(verified.roots[0]).trust_domain
        if before is not None and before.identity.trust_domain != federation:
            raise _taken(context)
        request = join_pb2.JoinUserRequest(token=token.secret, request=new_request(key))
        issued = (await answer_of(verified.route, stub.JoinUser, request)).issued
        name = token.details.name
        return check_issued(issued, verified.roots, key, (Kind.USER,), verified.path, name)

    return await ask_issuer(token, ask, WAIT_S)


@click.command(
    "admit", cls=Verb, short_help="Answer the request of a controller behind an air gap."
)
@click.argument("request")
@option(
    "--out FILE", "New file for the answer, which is not secret.", type=options.FILE, required=True
)
def admit(session: Session, request: str, out: Path) -> None:
    """Send the REQUEST of `souverix-controller join --request-out` to the parent, and write its answer.

    The request has the token, and the addresses of the parent's enrollment listeners. It is safe to send it again. The
    request of a replica goes to its own controller, whose answer is a backup that only the new host can open.

    \b
    souverixctl pki admit island-1.request --out island-1.answer
    """
    require_new(out.parent, out.name)
    with _open(request) as lines:
        token, message = read_request(lines)
    name = token.details.name
    if isinstance(message, join_pb2.JoinReplicaRequest):
        with create_file_atomically(out) as file:
            asyncio.run(ask_leader(token, message, file, WAIT_S))
        done, who = (
            f"replica {name} of {token.domain} is admitted",
            {"domain": token.domain, "replica": name},
        )
    else:
        answer = asyncio.run(ask_parent(token, message, WAIT_S))
        write_file(out, answer, private=False, replace=False)
        done, who = f"{name} has joined below {token.domain}", {"domain": name}
    if session.output.is_table:
        session.output.line(f"{done}; carry {out} there")
    else:
        session.output.document({**who, "answer": str(out)})


def _open(path: str) -> IO[str]:
    """Opens a file, or standard input for "-". Raises `BadInput`."""
    try:
        return click.open_file(path, errors="replace")
    except OSError as error:
        raise BadInput(f"{path} cannot be read: {error.strerror}") from error
