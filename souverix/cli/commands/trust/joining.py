"""`auth join` and `pki admit`, which authenticate to an enrollment listener with a join token, not a certificate."""

import asyncio
from contextlib import nullcontext, suppress
from pathlib import Path
from typing import IO, Any

import click

from souverix.agent.v1 import join_pb2
from souverix.cli import options
from souverix.cli.commands.config import save_context
from souverix.cli.commands.federation.bundle import create_file_atomically
from souverix.cli.commands.trust.ca_files import create_private_directory, require_creatable
from souverix.cli.session import Session, Verb
from souverix.client.contexts import SCHEDULE_FILE, Context, ContextsFile
from souverix.client.errors import BadInput
from souverix.client.pin_files import find_context_pins, open_pin_file
from souverix.join.child import read_request, request_child_grant
from souverix.join.listener import (
    IssuedChain,
    VerifiedController,
    call_join_method,
    call_token_issuer,
    verify_issued_certificate,
)
from souverix.join.pending_key import KEY_FILE, load_or_create_pending_key
from souverix.join.replica import download_replica_backup
from souverix.join.token import Token, read_token_options
from souverix.settings.options import option
from souverix.trust.anchors import get_ca_refs
from souverix.trust.ca import new_csr
from souverix.trust.certificates import certificate_identity
from souverix.trust.errors import TrustError
from souverix.trust.files import Credentials, TrustFiles, write_file, write_identity, write_roots
from souverix.trust.identity import Kind, check_identity_name
from souverix.trust.keys import TlsKey, to_pem
from souverix.v1 import enrollment_pb2

#: How long to retry while no replica responds. Long enough to cover controller startup or a failover.
RETRY_WINDOW_S = 60.0


@click.command("join", cls=Verb, short_help="Exchange a join token for a user certificate and a context.")
@click.argument("token", default="")
@option(
    "--from-file FILE",
    "Read the token from this file, or from stdin if FILE is -. A TOKEN argument is visible to other "
    "users on this machine.",
)
def join(session: Session, token: str, from_file: str) -> None:
    """Exchange a join token for a user certificate, and create a context for the token's controller.

    The private key is generated locally and stored next to the contexts file. The context is named after the token's
    domain unless you pass --context. The first context that you create becomes the default. If the command is
    interrupted, run it again.

    \b
    souverixctl auth join --from-file alice.token
    """
    with _open_input(from_file) if from_file else nullcontext() as file:
        join_token = read_token_options(token, file)
    join_token.require_kind(enrollment_pb2.ENROLLMENT_KIND_USER)
    name, contexts = session.context_name or join_token.domain, ContextsFile.read()
    check_identity_name(name)
    directory = contexts.path.resolve().parent / name
    files = TrustFiles.in_directory(directory)
    is_name_taken = name in contexts.contexts and contexts.contexts[name].get("tls") != str(directory)
    existing_credentials = files.read() if files.certificate.exists() else None
    token_identity = (join_token.details.name, tuple(join_token.details.path))
    if is_name_taken or (
        existing_credentials is not None
        and (existing_credentials.identity.name, existing_credentials.path) != token_identity
    ):
        raise _context_in_use_error(name)
    create_private_directory(directory)
    key = load_or_create_pending_key(directory)
    issued_chain = asyncio.run(_request_certificate(join_token, key, name, existing_credentials))
    if existing_credentials and not set(existing_credentials.roots) & set(issued_chain.roots):
        # The thief of the former root CA could issue any generation.
        open_pin_file(files.roots).path.unlink(missing_ok=True)
    (directory / SCHEDULE_FILE).unlink(missing_ok=True)  # The next command fetches the downstream CAs.
    write_roots(directory, issued_chain.roots)
    write_identity(directory, to_pem(key), issued_chain.certificates)
    credentials = files.read()
    fields = {"server": ",".join(join_token.details.addresses), "server_name": credentials.controller_name()}
    save_context(name, {**fields, "tls": str(directory)})
    (directory / KEY_FILE).unlink()
    _distrust_former_domains(contexts, credentials)
    if session.output.is_table:
        session.output.line(f"signed in as {credentials.identity.principal} in context {name}")
    else:
        session.output.document({"context": name, "principal": credentials.identity.principal})


def _distrust_former_domains(contexts: ContextsFile, credentials: Credentials) -> None:
    """Revokes a moved site's former domain in the contexts whose certificates the site issued before the move.

    Those contexts have their own pins, and can no longer reach a genuine controller to learn of a theft.
    """
    issuer = get_ca_refs(credentials.ca_chain)[-1]
    for name in contexts.contexts:
        with suppress(BadInput, TrustError):
            context = Context(**contexts.get_fields(name))
            if not context.tls:
                continue
            cas = get_ca_refs(TrustFiles.in_directory(Path(context.tls)).read().ca_chain)
            ca = cas[-1]
            if ca.key == issuer.key and ca.domain != issuer.domain and ca.generation < issuer.generation:
                with find_context_pins(context)[0].update() as pins:
                    pins.revoke(cas)


def _context_in_use_error(context: str) -> BadInput:
    return BadInput(
        f"context {context} already exists with different credentials; the token was not used",
        "choose a different name with --context",
    )


async def _request_certificate(
    token: Token, key: TlsKey, context: str, existing_credentials: Credentials | None
) -> IssuedChain:
    async def send_request(controller: VerifiedController, stub: Any) -> IssuedChain:
        # Compare trust domains rather than roots, because the root may have been rotated since the last sign-in.
        trust_domain = certificate_identity(controller.roots[0]).trust_domain
        if existing_credentials is not None and existing_credentials.identity.trust_domain != trust_domain:
            raise _context_in_use_error(context)
        request = join_pb2.JoinUserRequest(token=token.secret, request=new_csr(key))
        issued_certificate = (await call_join_method(controller.route, stub.JoinUser, request)).issued
        name = token.details.name
        return verify_issued_certificate(issued_certificate, controller.roots, key, (Kind.USER,), controller.path, name)

    return await call_token_issuer(token, send_request, RETRY_WINDOW_S)


@click.command("admit", cls=Verb, short_help="Process a join request from an air-gapped controller.")
@click.argument("request")
@option(
    "--out FILE",
    "Output file for the response, which is not secret. The file must not exist.",
    type=options.FILE,
    required=True,
)
def admit(session: Session, request: str, out: Path) -> None:
    """Submit an air-gapped controller's join request to its parent, and save the response.

    REQUEST is a file written by `souverix-controller join --request-out`. It contains the token and the parent's
    enrollment addresses, and is safe to submit more than once. A replica's request is sent to its own controller, which
    responds with a backup that only the new host can decrypt.

    \b
    souverixctl pki admit island-1.request --out island-1.answer
    """
    require_creatable(out)
    with _open_input(request) as lines:
        token, message = read_request(lines)
    name = token.details.name
    if isinstance(message, join_pb2.JoinReplicaRequest):
        with create_file_atomically(out) as file:
            asyncio.run(download_replica_backup(token, message, file, RETRY_WINDOW_S))
        outcome, result_fields = (
            f"replica {name} of {token.domain} admitted",
            {"domain": token.domain, "replica": name},
        )
    else:
        response = asyncio.run(request_child_grant(token, message, RETRY_WINDOW_S))
        write_file(out, response, private=False, replace=False)
        outcome, result_fields = f"{name} joined as a child of {token.domain}", {"domain": name}
    if session.output.is_table:
        session.output.line(f"{outcome}; copy {out} to the joining host")
    else:
        session.output.document({**result_fields, "answer": str(out)})


def _open_input(path: str) -> IO[bytes]:
    """Opens a file, or standard input for "-". Raises `BadInput`."""
    try:
        return click.open_file(path, "rb")
    except OSError as error:
        raise BadInput(f"failed to read {path}: {error.strerror}") from error
