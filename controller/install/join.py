"""`souverix-controller join`: makes this host the controller of a new domain, with a token of its parent."""

from __future__ import annotations

import asyncio
import time
from pathlib import Path
from typing import Any, BinaryIO, TextIO

import click
from cryptography import x509

from controller.install.host import (
    PAUSE_S,
    Installation,
    as_service,
    installation_options,
    reported,
    say,
)
from controller.install.replica import join_as_replica
from controller.pki.credentials import read_credentials
from controller.pki.signing import Ed25519Signer
from controller.replica.continuity import IncarnationFile
from controller.scheduling.steady_clock import utc_now
from controller.sync.pending_grants import admit_command
from federation.events.identifiers import controller_id_of
from souverix.agent.v1 import join_pb2
from souverix.join.child import MAX_ANSWER_BYTES, ask_parent, grant_in, request_text
from souverix.join.errors import JoinRefused, JoinUnavailable
from souverix.join.listener import Pinned, VerifiedController, answer_of, ask_issuer
from souverix.join.pending_key import pending_key
from souverix.join.token import Token, given_token, token_options
from souverix.settings.options import option
from souverix.trust.authority import Authority, new_request
from souverix.trust.certificates import fingerprint, parse_der
from souverix.trust.errors import TrustError
from souverix.trust.files import write_file
from souverix.trust.identity import check_identity_name
from souverix.trust.keys import TlsKey
from souverix.v1 import enrollment_pb2


@click.command("join", short_help="Make this host a controller below another one, with a token.")
@token_options
@option(
    "--admin NAME",
    "A person who is fleet-admin here before any role has arrived. Needed to import a first bundle. May be repeated.",
    "admins",
    multiple=True,
)
@option(
    "--request-out FILE",
    "Do not dial the parent: write a request for `souverixctl pki admit`. It is as secret as the token.",
    type=click.Path(path_type=Path, dir_okay=False),
)
@option("--answer FILE", "Do not dial the parent: read its answer.", type=click.File("rb"))
@option(
    "--member-port PORT",
    "For a replica: where the other members of the replicas' etcd reach it.",
    type=click.IntRange(1, 65535),
    default=7445,
)
@installation_options
def join_command(
    token: str,
    token_file: TextIO | None,
    admins: tuple[str, ...],
    request_out: Path | None,
    answer: BinaryIO | None,
    member_port: int,
    **options: Any,
) -> None:
    """Make this host the controller of the new domain that TOKEN names, and start it.

    The keys are made here, and never leave this host. The parent must prove its identity before it gets the token. If
    the command was interrupted, repeat it.

    With a replacement token, this host takes over an existing domain whose controller and backups are lost.

    With a token for a replica, this host becomes a further replica of the token's controller. It gets the settings, the
    keys and the data of that controller.

    \b
    An administrator makes the token:
      souverixctl create token global --child zone-1 --out zone-1.token
    On the new host:
      souverix-controller join --host zone-1.fleet.example --token-file zone-1.token
    """
    if request_out and answer:
        raise click.UsageError("give either --request-out or --answer")
    with reported():
        given = given_token(token, token_file)
        if given.details.kind == enrollment_pb2.ENROLLMENT_KIND_REPLICA:
            if admins:
                raise click.UsageError("a replica has the administrators of its controller")
            if options["ca_key"]:
                raise click.UsageError("a replica has the authority's key of its controller")
            installation = Installation.from_options(given.domain, **options)
            join_as_replica(given, installation, member_port, request_out, answer)
            return
        given.require(enrollment_pb2.ENROLLMENT_KIND_CONTROLLER)
        for name in admins:
            check_identity_name(name)
        installation = Installation.from_options(given.details.name, **options)
        if not _has_joined(installation, given):
            log = installation.preflight()
            installation.begin()
            installation.record_token(given)
            signer, key = _pending_keys(installation)
            with as_service():
                signed = new_request(key)
            request = join_pb2.JoinControllerRequest(
                token=given.secret, request=signed, signing_key=signer.public_key
            )
            if request_out is not None:
                write_file(request_out, request_text(given, request).encode(), private=True)
                say(f"carry {request_out} to the parent: souverixctl pki admit FILE --out ANSWER")
                return
            grant = grant_in(
                answer.read(MAX_ANSWER_BYTES)
                if answer is not None
                else asyncio.run(ask_parent(given, request, installation.wait_s))
            )
            installation.write_keys(signer, *trust_in(grant, given, key))
            if grant.HasField("replacement"):
                _start_replacement(installation, grant.replacement, by_file=answer is not None)
            _write_settings(installation, grant, log, admins, by_file=answer is not None)
        elif not installation.was_joined_with(given):
            raise _already_joined(installation, given)
        installation.finish()
        say(f"{installation.domain} has joined below {given.domain}: {installation.settings_file}")
        if installation.start() and answer is None:
            asyncio.run(wait_until_in_sync(given, installation.wait_s))
            say(f"{installation.domain} is in sync with {given.domain}")


def _has_joined(installation: Installation, token: Token) -> bool:
    """Tells whether an earlier run has written the settings, for the same place in the same federation."""
    if (config := installation.earlier_settings()) is None:
        return False
    credentials = read_credentials(config)
    return (
        credentials is not None
        and credentials.current.path == (*token.details.path, installation.domain)
        and Pinned.by(token).fingerprint in map(fingerprint, credentials.current.roots)
    )


def _already_joined(installation: Installation, token: Token) -> JoinRefused:
    """Returns the error for a new token on a joined host. Using the token would discard unsynced writes."""
    admit = admit_command(controller_id_of(installation.domain))
    return JoinRefused(
        f"this host is already the controller of {installation.domain}, so the token was not used.\n"
        f"If {token.domain} lost it in a restore, keep this controller running, and run this at {token.domain}: "
        f"{admit}\n"
        f"To discard this host's keys and data instead, stop the controller, move {installation.settings_file} and "
        f"{installation.data_dir} away, and repeat this command."
    )


def _start_replacement(
    installation: Installation, replacement: join_pb2.Replacement, *, by_file: bool
) -> None:
    """Stores the incarnation for which the new key is valid, and tells the operator what was lost."""
    with as_service():
        IncarnationFile(installation.data_dir).advance(replacement.incarnation)
    say(
        f"the old keys and CA of {installation.domain} are revoked; users who enrolled there need new tokens"
    )
    for heading, listed in (
        ("secrets that must be set again", replacement.lost_secrets),
        ("nodes that must re-enroll with a new token", replacement.nodes_to_enroll),
        (
            "nodes that recover their certificates once they reach this host",
            replacement.recoverable_nodes,
        ),
    ):
        say(f"{heading}: {listed.total}")
        for name in listed.names:
            say(f"  {name}")
        if omitted := listed.total - len(listed.names):
            say(f"  and {omitted} more")
    if by_file:
        say("if this domain syncs by bundles, export the first one at the parent with --full")


def _pending_keys(installation: Installation) -> tuple[Ed25519Signer, TlsKey]:
    """Returns the signing key and the key of the authority. A repeated join must present the same ones."""
    directory, key = installation.unfinished, installation.key_in_pkcs11()
    path = directory / "signing-key.pem"
    with as_service():
        if not path.exists():
            write_file(path, Ed25519Signer.generate().pem, private=True)
        return Ed25519Signer.load(path), key or pending_key(directory)


def trust_in(
    grant: join_pb2.ChildGrant, token: Token, key: TlsKey
) -> tuple[Authority, tuple[x509.Certificate, ...]]:
    """Returns the new authority and the roots, if they are what the token has promised. Raises `JoinRefused`."""
    try:
        roots = Pinned.by(token).of([parse_der(each) for each in grant.roots], grant.successions)
        chain = [parse_der(each) for each in grant.certificates[:-1]]
        authority = Authority.opened(key, chain, roots, utc_now())
    except TrustError as error:
        raise JoinRefused(
            f"the answer does not fit the request of this host, or a clock is wrong: {error}"
        ) from error
    if authority.path != (*token.details.path, token.details.name):
        raise JoinRefused(f"the answer is for {' > '.join(authority.path)}, and the token is not")
    return authority, roots


def _write_settings(
    installation: Installation,
    grant: join_pb2.ChildGrant,
    log: dict[str, Any],
    admins: tuple[str, ...],
    *,
    by_file: bool,
) -> None:
    chain = grant.root_chain and installation.write_public_file("root-chain.bin", grant.root_chain)
    installation.write_settings(
        grant.backup_key,
        log,
        {
            "trust": {"root_public_key": grant.root_key.hex(), "root_chain": chain},
            "parent": {
                "controller": grant.parent,
                "addresses": list(grant.parent_addresses),
                # Only a first bundle needs it.
                "public_key": grant.parent_key.hex() if by_file else "",
            },
            "access": {"admins": [f"user:{name}" for name in admins]},
        },
    )
    if not grant.backup_key:
        say("backups will lack the keys: set backup.encrypt_to, here and at the parent")


async def wait_until_in_sync(token: Token, wait_s: float) -> None:
    """Waits until the parent says that the child of a token is in sync. Raises `JoinRefused`, `JoinUnavailable`."""
    deadline_s = time.monotonic() + wait_s

    async def wait(verified: VerifiedController, stub: Any) -> bool:
        request = join_pb2.GetChildLinkRequest(token=token.secret)
        while not (await answer_of(verified.route, stub.GetChildLink, request)).in_sync:
            if time.monotonic() > deadline_s:
                return False
            await asyncio.sleep(PAUSE_S)
        return True

    if not await ask_issuer(token, wait, wait_s):
        raise JoinUnavailable(
            f"{token.details.name} has joined and runs, but is not in sync with {token.domain} after {wait_s:g} s. It "
            f"must reach {', '.join(token.details.addresses)}; `souverix-controller doctor` finds out why it does not"
        )
