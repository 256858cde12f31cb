"""`souverix-controller join`: installs a child controller or a replica on this host using a join token."""

import asyncio
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Any, BinaryIO

import click
from cryptography import x509

from controller.install.host import (
    POLL_INTERVAL_S,
    Installation,
    as_service_user,
    installation_options,
    print_status,
    report_errors,
)
from controller.install.replica import join_as_replica
from controller.pki.credentials import read_credentials
from controller.pki.signing import Ed25519Signer
from controller.replica.continuity import IncarnationFile
from controller.scheduling.steady_clock import utc_now
from controller.sync.pending_grants import admit_command
from federation.events.identifiers import get_controller_id_for_domain
from souverix.agent.v1 import join_pb2
from souverix.join.child import MAX_RESPONSE_BYTES, format_request_file, parse_grant, request_child_grant
from souverix.join.errors import JoinRejected, JoinUnavailable
from souverix.join.listener import PinnedRoots, VerifiedController, call_join_method, call_token_issuer
from souverix.join.pending_key import load_or_create_pending_key
from souverix.join.token import Token, read_token_options, token_options
from souverix.settings.addresses import parse_host, split_addresses
from souverix.settings.commands import StrictCommand
from souverix.settings.options import option
from souverix.trust.anchors import get_ca_refs
from souverix.trust.ca import IssuingCa, new_csr
from souverix.trust.certificates import fingerprint, parse_der
from souverix.trust.errors import TrustError
from souverix.trust.files import write_file
from souverix.trust.identity import check_identity_name
from souverix.trust.keys import TlsKey
from souverix.v1 import enrollment_pb2
from souverix.v1.build_pb2 import Build
from souverix.version import FEATURE_LEVEL, VERSION


def _parse_addresses(context: object, parameter: object, values: Sequence[str]) -> tuple[str, ...]:
    addresses = split_addresses(context, parameter, values)
    for address in addresses:
        if not parse_host(address):
            raise click.BadParameter(f"{address!r} is not HOST:PORT")
    return addresses


@click.command("join", cls=StrictCommand, short_help="Join a federation as a child controller or a replica.")
@token_options
@option(
    "--admin NAME",
    "Grant this user the fleet-admin role on this controller, without a role binding. After an offline join, "
    "required to import the first bundle or to start the first sync. May be repeated.",
    "admins",
    multiple=True,
)
@option(
    "--enrollment HOST:PORT[,…]",
    "Enrollment addresses of the controller that issued the token, such as its load balancer. Default: from the token.",
    "enrollment_addresses",
    multiple=True,
    callback=_parse_addresses,
)
@option(
    "--parent HOST:PORT[,…]",
    "Addresses at which this controller syncs with its parent. Default: those that the parent advertises.",
    "parent_addresses",
    multiple=True,
    callback=_parse_addresses,
)
@option(
    "--request-out FILE",
    "Join offline: write a request file for `souverixctl pki admit`. Keep the file as secret as the token.",
    type=click.Path(path_type=Path, dir_okay=False),
)
@option(
    "--answer FILE",
    "Complete an offline join using the answer file from `souverixctl pki admit`.",
    type=click.File("rb"),
)
@option(
    "--member-port PORT",
    "Peer port of this replica's etcd member. Used only when joining as a replica.",
    type=click.IntRange(1, 65535),
    default=7445,
)
@installation_options
def join_command(
    token: str,
    token_file: BinaryIO | None,
    admins: tuple[str, ...],
    enrollment_addresses: tuple[str, ...],
    parent_addresses: tuple[str, ...],
    request_out: Path | None,
    answer: BinaryIO | None,
    member_port: int,
    **options: Any,
) -> None:
    """Install and start a controller for the new domain specified in TOKEN.

    The keys are generated on this host and are not sent to the parent. The parent's identity is verified before the
    token is sent. If the command is interrupted, run it again.

    With a replacement token, this host takes over an existing domain whose controller and backups are lost.

    With a replica token, this host becomes an additional replica of an existing controller, and receives that
    controller's configuration, keys and data.

    \b
    As an administrator, create the token:
      souverixctl create token global --child zone-1 --out zone-1.token
    On the new host:
      souverix-controller join --host zone-1.fleet.example --token-file zone-1.token
    """
    if request_out and answer:
        raise click.UsageError("--request-out and --answer are mutually exclusive")
    with report_errors():
        join_token = read_token_options(token, token_file)
        if enrollment_addresses:
            join_token.details.enrollment_addresses[:] = enrollment_addresses
        if join_token.details.kind == enrollment_pb2.ENROLLMENT_KIND_REPLICA:
            if parent_addresses:
                raise click.UsageError("--parent does not apply to a replica, which inherits its controller's parent")
            if admins:
                raise click.UsageError(
                    "--admin does not apply to a replica, which inherits its controller's administrators"
                )
            if options["ca_key"]:
                raise click.UsageError("--ca-key does not apply to a replica, which uses its controller's CA key")
            installation = Installation.from_options(join_token.domain, **options)
            join_as_replica(join_token, installation, member_port, request_out, answer)
            return
        join_token.require_kind(enrollment_pb2.ENROLLMENT_KIND_CONTROLLER)
        for name in admins:
            check_identity_name(name)
        installation = Installation.from_options(join_token.details.name, **options)
        if not _has_joined(installation, join_token):
            log = installation.preflight()
            installation.create_directories()
            installation.record_token(join_token)
            signer, key = _ensure_pending_keys(installation)
            with as_service_user():
                csr = new_csr(key)
            request = join_pb2.JoinControllerRequest(
                token=join_token.secret,
                request=csr,
                signing_key=signer.public_key,
                build=Build(version=VERSION, feature_level=FEATURE_LEVEL),
            )
            if request_out is not None:
                write_file(request_out, format_request_file(join_token, request).encode(), private=True)
                print_status(f"copy {request_out} to the parent site and run: souverixctl pki admit FILE --out ANSWER")
                return
            grant = parse_grant(
                answer.read(MAX_RESPONSE_BYTES)
                if answer is not None
                else asyncio.run(request_child_grant(join_token, request, installation.wait_s))
            )
            if parent_addresses:
                grant.parent_addresses[:] = parent_addresses
            installation.write_keys(signer, *verify_grant(grant, join_token, key))
            if grant.HasField("replacement"):
                _start_replacement(installation, grant.replacement, by_file=answer is not None)
            _write_config(installation, grant, log, admins, by_file=answer is not None)
        elif not installation.was_joined_with(join_token):
            raise _already_joined_error(installation, join_token)
        installation.finish()
        print_status(
            f"{installation.domain} has joined as a child of {join_token.domain}; configuration: "
            f"{installation.config_file}"
        )
        if installation.start() and answer is None:
            asyncio.run(wait_until_in_sync(join_token, installation.wait_s))
            print_status(f"{installation.domain} is in sync with {join_token.domain}")


def _has_joined(installation: Installation, token: Token) -> bool:
    """Returns whether this host is already configured for the token's domain and federation."""
    if (config := installation.load_existing_config()) is None:
        return False
    credentials = read_credentials(config)
    return (
        credentials is not None
        and credentials.current.path == (*token.details.path, installation.domain)
        and PinnedRoots.from_token(token).fingerprint in map(fingerprint, credentials.current.roots)
    )


def _already_joined_error(installation: Installation, token: Token) -> JoinRejected:
    """Returns the error for using a new token on a host that has already joined. Rejoining would discard unsynced
    writes.
    """
    admit = admit_command(get_controller_id_for_domain(installation.domain))
    return JoinRejected(
        f"this host is already the controller of {installation.domain}, so the token was not used.\n"
        f"If {token.domain} no longer knows this controller after a restore, keep it running, and run this at "
        f"{token.domain}: {admit}\n"
        f"To discard this host's keys and data instead, stop the controller, move {installation.config_file} and "
        f"{installation.data_dir} elsewhere, and rerun this command."
    )


def _start_replacement(installation: Installation, replacement: join_pb2.Replacement, *, by_file: bool) -> None:
    """Stores the replacement controller's incarnation number, and lists the secrets and nodes that must be
    recovered.
    """
    with as_service_user():
        IncarnationFile(installation.data_dir).advance(replacement.incarnation)
    print_status(f"the old keys and CA of {installation.domain} are revoked; users who enrolled there need new tokens")
    for heading, name_list in (
        ("secrets that must be set again", replacement.lost_secrets),
        ("nodes that must re-enroll with a new token", replacement.nodes_to_enroll),
        (
            "nodes that will recover their certificates automatically when they connect to this host",
            replacement.recoverable_nodes,
        ),
    ):
        print_status(f"{heading}: {name_list.total}")
        for name in name_list.names:
            print_status(f"  {name}")
        if omitted_count := name_list.total - len(name_list.names):
            print_status(f"  and {omitted_count} more")
    if by_file:
        print_status("if this domain syncs by bundle, export the first bundle from the parent with --full")


def _ensure_pending_keys(installation: Installation) -> tuple[Ed25519Signer, TlsKey]:
    """Loads or generates the signing key and the CA key. A retried join must present the same keys."""
    directory, key = installation.staging_dir, installation.ensure_pkcs11_ca_key()
    path = directory / "signing-key.pem"
    with as_service_user():
        if not path.exists():
            write_file(path, Ed25519Signer.generate().pem, private=True)
        return Ed25519Signer.load(path), key or load_or_create_pending_key(directory)


def verify_grant(
    grant: join_pb2.ChildGrant, token: Token, key: TlsKey
) -> tuple[IssuingCa, tuple[x509.Certificate, ...]]:
    """Verifies the parent's grant against the token, and returns the new CA and the roots. Raises `JoinRejected`."""
    try:
        pinned_roots = PinnedRoots.from_token(token)
        roots = pinned_roots.select_trusted([parse_der(der) for der in grant.roots], grant.rotations)
        chain = [parse_der(der) for der in grant.certificates[:-1]]
        ca = IssuingCa.from_chain(key, chain, roots, utc_now())
    except TrustError as error:
        raise JoinRejected(
            f"the parent's join response does not match this host's join request, or a clock is wrong: {error}"
        ) from error
    if ca.path != (*token.details.path, token.details.name):
        raise JoinRejected(
            f"the parent's join response is for domain {' > '.join(ca.path)}, which does not match the token"
        )
    if not pinned_roots.cas.accepts(get_ca_refs(ca.certificates)):
        raise JoinRejected("the join response was signed by a CA that has been replaced")
    return ca, roots


def _write_config(
    installation: Installation,
    grant: join_pb2.ChildGrant,
    log: dict[str, Any],
    admins: tuple[str, ...],
    *,
    by_file: bool,
) -> None:
    chain = grant.root_chain and installation.write_public_file("root-chain.bin", grant.root_chain)
    installation.write_config(
        grant.backup_key,
        log,
        {
            "trust": {"root_public_key": grant.root_key.hex(), "root_chain": chain},
            "parent": {
                "controller": grant.parent,
                "addresses": list(grant.parent_addresses),
                # Needed only to verify the first bundle.
                "public_key": grant.parent_key.hex() if by_file else "",
                # A route to the parent may exist, but the site's administrator decides when data crosses it.
                "first_sync": "manual" if by_file else "",
            },
            "access": {"admins": [f"user:{name}" for name in admins]},
        },
    )
    if by_file:
        print_status(
            f"this controller will not connect to {grant.parent} until you import a bundle or run "
            "`souverixctl federation sync-now`"
            + ("" if admins else "; both need a local administrator, so add one to access.admins")
        )
    if not grant.backup_key:
        print_status(
            "backups will not include private keys until you set backup.encrypt_to; set it on this "
            "controller and its parent"
        )


async def wait_until_in_sync(token: Token, wait_s: float) -> None:
    """Waits until the parent reports that the new child is in sync. Raises `JoinRejected` or `JoinUnavailable`."""
    deadline_s = time.monotonic() + wait_s

    async def wait(verified_controller: VerifiedController, stub: Any) -> bool:
        request = join_pb2.GetChildLinkRequest(token=token.secret)
        while not (await call_join_method(verified_controller.route, stub.GetChildLink, request)).in_sync:
            if time.monotonic() > deadline_s:
                return False
            await asyncio.sleep(POLL_INTERVAL_S)
        return True

    if not await call_token_issuer(token, wait, wait_s):
        raise JoinUnavailable(
            f"{token.details.name} has joined and is running, but is not in sync with {token.domain} "
            f"after {wait_s:g} s. Run `souverix-controller doctor` to check its connection to the parent"
        )
