"""`souverixctl pki`, which creates the root CA, domain CAs, and controller, node, relay and user certificates.

These commands work on local files, without a controller. They overwrite files only on request, because a lost key
cannot be recovered.
"""

from collections.abc import Sequence
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

import click
from cryptography import x509
from cryptography.hazmat.primitives.asymmetric.ec import EllipticCurvePublicKey

from souverix.cli.commands.trust.ca_files import (
    CHAIN_FILE,
    ask_passphrase,
    create_private_directory,
    load_ca,
    load_certificates,
    read_csr_public_key,
    read_new_passphrase_file,
    read_passphrase_file,
    require_files_absent,
)
from souverix.cli.commands.trust.certificates import revoke
from souverix.cli.commands.trust.enrollment import add_approval_commands
from souverix.cli.commands.trust.root import group as root_group
from souverix.cli.commands.trust.rotation import group as rotation_group
from souverix.cli.errors import IntegrityError
from souverix.cli.options import FILE
from souverix.cli.output.output import Output, styled
from souverix.cli.output.times import parse_duration
from souverix.cli.session import Session, Verbs
from souverix.client.errors import BadInput
from souverix.pkcs11.keys import ensure_ca_key
from souverix.pkcs11.options import ask_pin, new_key_option
from souverix.pkcs11.uri import KeyUri
from souverix.settings.commands import DeferredCommand
from souverix.settings.options import option
from souverix.trust.ca import CA_LIFETIME, LEAF_LIFETIMES, ServerNames, describe, new_csr, new_root
from souverix.trust.certificates import (
    certificate_identity,
    check_time,
    fingerprint,
    to_pem,
    verify_ca_chain,
    verify_chain,
)
from souverix.trust.errors import TrustError
from souverix.trust.files import (
    CA_FILE,
    CA_KEY_FILE,
    IDENTITY_FILE,
    ROOTS_FILE,
    add_roots,
    read_roots,
    write_ca,
    write_file,
    write_identity,
)
from souverix.trust.generations import MAX_GENERATION
from souverix.trust.identity import Kind
from souverix.trust.keys import MIN_PASSPHRASE, TlsKey, new_tls_key
from souverix.trust.keys import to_pem as key_to_pem

#: The CSR file that `pki request` writes next to the key.
REQUEST_FILE = "request.csr"

_LEAF_KINDS = [kind.value for kind in LEAF_LIFETIMES]

group = Verbs(
    "pki",
    help="Issue and revoke certificates, and approve machines.\n\n"
    "init, request, issue-ca, issue and inspect work on local files, without a controller.\n\n"
    "The root CA is kept offline and signs the root domain's CA. Each domain's CA signs the CAs of its child domains,"
    " and the certificates of its own controllers, nodes, relays and users. A certificate is valid only within its"
    " domain's subtree.\n\n"
    "\b\n"
    "On an offline machine, once:\n"
    "  souverixctl pki init --trust-domain fleet.example --passphrase-file passphrase.txt --out root\n"
    "  souverixctl pki issue-ca global --ca-dir root --out ca-global\n"
    "On the region's host, which keeps the private key:\n"
    "  souverixctl pki request --ca-key --new-passphrase-file passphrase.txt --out ca-region-a\n"
    "On the host with the parent CA:\n"
    "  souverixctl pki issue-ca region-a --ca-dir ca-global --csr request.csr --out for-region-a\n"
    "Issue a controller certificate and a user certificate:\n"
    "  souverixctl pki issue controller region-a-control --ca-dir ca-region-a --ip 192.0.2.7 --out tls\n"
    "  souverixctl pki issue user alice --ca-dir ca-region-a --out alice\n"
    "  souverixctl pki inspect tls\n",
    commands=[
        revoke,
        root_group,
        rotation_group,
        DeferredCommand(
            "pins",
            "souverix.cli.commands.trust.signing:group",
            short_help="Update the release signers that nodes have pinned.",
        ),
        DeferredCommand(
            "key",
            "souverix.cli.commands.trust.key_files:group",
            short_help="Manage private keys in a PKCS#11 token, such as an HSM.",
        ),
        DeferredCommand(
            "admit",
            "souverix.cli.commands.trust.joining:admit",
            short_help="Process a join request from an air-gapped controller.",
        ),
    ],
)
add_approval_commands(group)


def _parse_lifetime(text: str) -> timedelta:
    return parse_duration(text).ToTimedelta()


_ca_dir_option = option(
    "--ca-dir DIR",
    f"Directory of the issuing CA, containing {CA_KEY_FILE}, {CA_FILE} and {ROOTS_FILE}.",
    "ca_dir",
    type=FILE,
    required=True,
)
_out_option = option(
    "--out DIR",
    "Output directory. Created if it does not exist. Existing files are not overwritten.",
    type=FILE,
    required=True,
)
_passphrase_option = option(
    "--passphrase-file FILE",
    "File containing the CA key's passphrase. Default: prompt if the key is encrypted.",
    "passphrase",
    type=read_passphrase_file,
)
_new_passphrase_option = option(
    "--new-passphrase-file FILE",
    "Encrypt the new key with the passphrase on the first line of this file. By default, the key is "
    "unencrypted and readable only by its owner.",
    "new_passphrase",
    type=read_new_passphrase_file,
)
_csr_option = option(
    "--csr FILE",
    "Certificate signing request (PKCS #10, PEM or DER). Only its public key is used. Default: generate a new key.",
    "public_key",
    type=read_csr_public_key,
)
_key_option = new_key_option("--key-uri", "the new key")


def _create_key(uri: KeyUri | None, passphrase: bytes | None) -> TlsKey:
    if uri and passphrase:
        raise BadInput(
            "a passphrase cannot be used with --key-uri",
            "omit the passphrase; a key in a PKCS#11 token is protected by the token's PIN",
        )
    return ensure_ca_key(uri, ask_pin) if uri else new_tls_key()


@group.command("init")
@option(
    "--trust-domain NAME",
    "DNS name of the federation, such as fleet.example. It becomes part of every identity.",
    required=True,
)
@option("--domain DOMAIN", "The root domain.", default="global")
@_out_option
@option(
    "--passphrase-file FILE",
    f"File containing the new passphrase (at least {MIN_PASSPHRASE} characters). Default: prompt for it.",
    "passphrase",
    type=read_new_passphrase_file,
)
@_key_option
def init(
    session: Session, trust_domain: str, domain: str, out: Path, passphrase: bytes | None, key_uri: KeyUri | None
) -> None:
    """Create the root CA, with an encrypted private key and a certificate that is valid for 20 years.

    Run this on an offline machine. Record the printed fingerprint, and back up the directory to two separate media. The
    directory is only needed again to issue the root domain's CA. Every machine in the federation needs a copy of
    roots.pem.

    \b
    souverixctl pki init --trust-domain fleet.example --passphrase-file passphrase.txt --out root
    """
    require_files_absent(out, CA_KEY_FILE, CA_FILE, ROOTS_FILE)
    if not (key_uri or passphrase):
        passphrase = ask_passphrase(f"New passphrase, at least {MIN_PASSPHRASE} characters", twice=True)
    root = new_root(_create_key(key_uri, passphrase), trust_domain, domain, _now())
    key_pem = key_to_pem(root.key, passphrase)
    create_private_directory(out)
    write_ca(out, root.certificates, key_pem)
    _print_certificate(session.output, out, root.certificate)


@group.command("request")
@option("--ca-key", "Generate a key for a CA.", "is_authority")
@_new_passphrase_option
@_out_option
@_key_option
def request(
    session: Session, key_uri: KeyUri | None, is_authority: bool, new_passphrase: bytes | None, out: Path
) -> None:
    """Generate a private key and a certificate signing request (CSR).

    Run this on the machine that will use the key, and send only the CSR to the CA. The CA takes the public key from the
    CSR and chooses the certificate's name itself. Put the returned files (ca.pem or chain.pem, and roots.pem) in the
    same directory as the key.

    \b
    souverixctl pki request --ca-key --new-passphrase-file passphrase.txt --out ca-region-a
    """
    name = CA_KEY_FILE if is_authority else "key.pem"
    require_files_absent(out, name, REQUEST_FILE)
    if key_uri and not is_authority:
        raise BadInput("--key-uri is only supported for CA keys", "add --ca-key")
    key = _create_key(key_uri, new_passphrase)
    csr = new_csr(key)
    create_private_directory(out)
    write_file(out / name, key_to_pem(key, new_passphrase), private=True, replace=False)
    write_file(out / REQUEST_FILE, csr, private=False, replace=False)
    session.output.line(f"send {out / REQUEST_FILE} to the CA; keep {out / name} on this machine")


@group.command("issue-ca")
@click.argument("domain")
@_ca_dir_option
@_passphrase_option
@_csr_option
@option(
    "--permit-dns DNS",
    "Additional DNS domain for which the CA may issue server certificates. Its parent CAs must also "
    "permit the domain. Repeatable.",
    multiple=True,
)
@option("--no-delegate", "Prevent the new CA from issuing subdomain CAs.")
@option(
    "--generation NUMBER",
    "CA generation. Keep the current CA's generation in a planned rotation. To replace a lost or stolen CA, "
    "pass a higher one, such as the Unix time.",
    type=click.IntRange(0, MAX_GENERATION),
    default=0,
)
@option(
    "--lifetime DURATION",
    f"Certificate lifetime, capped at the issuer's expiry. Default: {CA_LIFETIME.days}d.",
    type=_parse_lifetime,
)
@_new_passphrase_option
@_out_option
@_key_option
def issue_ca(
    session: Session,
    key_uri: KeyUri | None,
    domain: str,
    ca_dir: Path,
    passphrase: bytes | None,
    public_key: EllipticCurvePublicKey | None,
    permit_dns: Sequence[str],
    no_delegate: bool,
    generation: int,
    lifetime: timedelta | None,
    new_passphrase: bytes | None,
    out: Path,
) -> None:
    """Issue a domain's CA certificate, signed by the parent CA.

    You can pass the output directory as --ca-dir to other commands. With --csr, the directory does not contain the
    private key, which stays with the requester.

    \b
    souverixctl pki issue-ca global --ca-dir root --out ca-global
    souverixctl pki issue-ca region-a --ca-dir ca-global --out ca-region-a
    souverixctl pki issue-ca edge-zone-a1 --ca-dir ca-region-a --out ca-edge-zone-a1 --no-delegate
    """
    require_files_absent(out, CA_KEY_FILE, CA_FILE, ROOTS_FILE)
    if key_uri and public_key:
        raise BadInput("--key-uri and --csr are mutually exclusive")
    issuer = load_ca(ca_dir, passphrase)
    key = _create_key(key_uri, new_passphrase)
    certificate = issuer.issue_ca(
        public_key or key.public_key(),
        domain,
        _now(),
        lifetime=lifetime or CA_LIFETIME,
        permit_dns=permit_dns,
        may_delegate=not no_delegate,
        generation=generation,
    )
    create_private_directory(out)
    key_pem = None if public_key else key_to_pem(key, new_passphrase)
    write_ca(out, (certificate, *issuer.certificates), key_pem)
    _print_certificate(session.output, out, certificate)


@group.command("issue")
@click.argument("kind", type=click.Choice(_LEAF_KINDS))
@click.argument("name")
@_ca_dir_option
@_passphrase_option
@_csr_option
@option(
    "--dns NAME",
    "DNS name of a controller or relay. Repeatable. A controller certificate always includes its domain's DNS name.",
    multiple=True,
)
@option("--ip ADDRESS", "IP address of a controller or relay. Repeatable.", multiple=True)
@option(
    "--lifetime DURATION",
    "Certificate lifetime, capped at the issuer's expiry. Default: 7d for controllers and users, 24h "
    "for nodes and relays.",
    type=_parse_lifetime,
)
@option("--replace", "Renew by overwriting the existing certificate in --out.")
@_out_option
def issue(
    session: Session,
    kind: str,
    name: str,
    ca_dir: Path,
    passphrase: bytes | None,
    public_key: EllipticCurvePublicKey | None,
    dns: Sequence[str],
    ip: Sequence[str],
    lifetime: timedelta | None,
    replace: bool,
    out: Path,
) -> None:
    """Issue a certificate for a controller, node, relay or user in the CA's domain.

    The output directory contains identity.pem (private key and chain) and roots.pem, ready for use by controllers,
    agents and souverixctl. With --csr, it contains chain.pem instead of identity.pem, because the key stays with the
    requester.

    To renew a certificate, issue it again with --replace. Running processes reload it automatically. The CA's roots are
    added to any roots that the directory already trusts.

    \b
    souverixctl pki issue controller region-a-control --ca-dir ca-region-a --ip 192.0.2.7 --out tls
    souverixctl pki issue node gw-7 --ca-dir ca-edge-zone-a1 --csr gw-7.csr --out for-gw-7
    souverixctl pki issue user alice --ca-dir ca-global --lifetime 12h --out alice
    """
    file_name = CHAIN_FILE if public_key else IDENTITY_FILE
    if not replace:
        require_files_absent(out, file_name, ROOTS_FILE)
    issuer = load_ca(ca_dir, passphrase)
    key = new_tls_key()
    certificate = issuer.issue(
        public_key or key.public_key(),
        Kind(kind),
        name,
        _now(),
        lifetime=lifetime,
        servers=ServerNames(dns, ip) if dns or ip else None,
    )
    chain = (certificate, *issuer.intermediates)
    create_private_directory(out)
    if public_key:
        write_file(out / CHAIN_FILE, to_pem(chain), private=False)
    else:
        write_identity(out, key_to_pem(key), chain)
    add_roots(out, read_roots(ca_dir / ROOTS_FILE))
    _print_certificate(session.output, out, certificate)


@group.command("inspect")
@click.argument("path", type=FILE)
@option(
    "--roots FILE",
    "Trusted root certificates. Default: roots.pem in the same directory as the certificates, if it exists.",
    type=FILE,
)
def inspect(session: Session, path: Path, roots: Path | None) -> None:
    """Show and verify the certificates in a file or directory.

    If trusted roots are available, the command verifies the chain and exits with code 8 if it is not currently valid.
    Compare the root's fingerprint with the one that you recorded when you created the root CA.

    \b
    souverixctl pki inspect tls
    souverixctl pki inspect chain.pem --roots roots.pem
    """
    certificates = load_certificates(str(path))
    default_roots = (path if path.is_dir() else path.parent) / ROOTS_FILE
    trusted_roots = read_roots(roots or default_roots) if roots or default_roots.is_file() else ()
    documents = [describe(certificate) for certificate in certificates]
    _show_certificates(session.output, documents)
    if not trusted_roots:
        session.output.warn(
            "the chain was not verified because no trusted roots were found; specify them with --roots FILE"
        )
        return
    for root in trusted_roots:
        session.output.note(f"root {certificate_identity(root)}  {_format_fingerprint(fingerprint(root))}")
    try:
        if certificate_identity(certificates[0]).kind is Kind.CA:
            verify_ca_chain(certificates, trusted_roots, _now())
        else:
            verify_chain(certificates, trusted_roots, _now())
        for certificate in certificates:
            check_time(certificate, _now())
    except TrustError as error:
        raise IntegrityError(
            str(error), "controllers and agents will also reject this certificate; issue a new one"
        ) from error
    session.output.note("the certificate is valid and chains to a trusted root")


def _print_certificate(output: Output, directory: Path, certificate: x509.Certificate) -> None:
    """Prints a new certificate and its directory."""
    document = {"directory": str(directory), **_format_timestamps(describe(certificate))}
    if not output.is_table:
        output.document(document)
        return
    for label, value in document.items():
        output.line(f"{label.replace('_', ' ')}:", _format_field(label, value))


def _show_certificates(output: Output, documents: Sequence[dict[str, object]]) -> None:
    """Prints all details of several certificates."""
    if not output.is_table:
        output.document({"certificates": [_format_timestamps(document) for document in documents]})
        return
    for index, document in enumerate(documents):
        if index:
            output.line()
        for label, value in _format_timestamps(document).items():
            output.line(styled(f"{label.replace('_', ' ')}:", "bold"), _format_field(label, value))


def _format_timestamps(document: dict[str, object]) -> dict[str, Any]:
    return {
        label: f"{value:%Y-%m-%dT%H:%M:%SZ}" if isinstance(value, datetime) else value
        for label, value in document.items()
    }


def _format_field(label: str, value: Any) -> str:
    if label == "fingerprint":
        return _format_fingerprint(str(value))
    return ", ".join(map(str, value)) if isinstance(value, list) else str(value)


def _format_fingerprint(digits: str) -> str:
    """Splits a fingerprint into groups of four digits, which are easier to read aloud and compare."""
    return " ".join(digits[start : start + 4] for start in range(0, len(digits), 4))


def _now() -> datetime:
    return datetime.now(UTC)
