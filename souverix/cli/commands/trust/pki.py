"""Creates certificates: the root, an authority for each domain, and certificates of controllers, nodes, relays and
users.

It works on files, without a controller. Existing files are overwritten only on request, because a lost key cannot be
restored.
"""

from __future__ import annotations

from collections.abc import Sequence
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

import click
from cryptography import x509
from cryptography.hazmat.primitives.asymmetric.ec import EllipticCurvePublicKey

from souverix.cli.commands.trust.authority_files import (
    CHAIN_FILE,
    ask_passphrase,
    certificates_at,
    key_in_request,
    make_directory,
    open_authority,
    passphrase_in,
    require_new,
)
from souverix.cli.commands.trust.certificates import revoke
from souverix.cli.commands.trust.enrollment import add_decisions
from souverix.cli.commands.trust.root import group as root_group
from souverix.cli.commands.trust.rotation import group as rotation_group
from souverix.cli.errors import NotIntact
from souverix.cli.options import FILE
from souverix.cli.output.output import Output, styled
from souverix.cli.output.times import parse_duration
from souverix.cli.session import Session, Verbs
from souverix.client.errors import BadInput
from souverix.pkcs11.keys import (
    ensure_authority_key,
)
from souverix.pkcs11.options import ask_pin, new_key_option
from souverix.pkcs11.uri import KeyUri
from souverix.settings.commands import DeferredCommand
from souverix.settings.options import option
from souverix.trust.authority import (
    AUTHORITY_LIFETIME,
    LEAF_LIFETIMES,
    ServerNames,
    describe,
    new_request,
    new_root,
)
from souverix.trust.certificates import (
    check_time,
    fingerprint,
    identity_of,
    to_pem,
    verify_authorities,
    verify_chain,
)
from souverix.trust.errors import TrustError
from souverix.trust.files import (
    AUTHORITY_FILE,
    AUTHORITY_KEY_FILE,
    IDENTITY_FILE,
    ROOTS_FILE,
    add_roots,
    read_roots,
    write_authority,
    write_file,
    write_identity,
)
from souverix.trust.identity import Kind
from souverix.trust.keys import MIN_PASSPHRASE, TlsKey, new_tls_key
from souverix.trust.keys import to_pem as key_to_pem

#: The file with the request that `pki request` writes beside the key.
REQUEST_FILE = "request.csr"

_LEAVES = [kind.value for kind in LEAF_LIFETIMES]

group = Verbs(
    "pki",
    help="Issue and revoke certificates, and approve machines.\n\n"
    "init, request, issue-ca, issue and inspect work on files, without a controller.\n\n"
    "The root is kept offline and issues the authority of the root domain. The authority of each domain issues the"
    " authorities of the domains below, and the certificates of its own controllers, nodes, relays and users. A"
    " certificate is valid only within the subtree of its domain.\n\n"
    "\b\n"
    "On an offline machine, once:\n"
    "  souverixctl pki init --trust-domain fleet.example --passphrase-file passphrase.txt --out root\n"
    "  souverixctl pki issue-ca global --ca-dir root --out ca-global\n"
    "On the machine of a region (its key never leaves it):\n"
    "  souverixctl pki request --ca-key --new-passphrase-file passphrase.txt --out ca-region-a\n"
    "On the machine with the authority above:\n"
    "  souverixctl pki issue-ca region-a --ca-dir ca-global --csr request.csr --out for-region-a\n"
    "A certificate for a controller with this address, and one for a person:\n"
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
            short_help="Change the signers that nodes have pinned.",
        ),
        DeferredCommand(
            "key",
            "souverix.cli.commands.trust.key_files:group",
            short_help="Put private keys into a PKCS#11 token, such as an HSM.",
        ),
        DeferredCommand(
            "admit",
            "souverix.cli.commands.trust.joining:admit",
            short_help="Answer the request of a controller behind an air gap.",
        ),
    ],
)
add_decisions(group)


def _parse_life(text: str) -> timedelta:
    return parse_duration(text).ToTimedelta()


_authority_option = option(
    "--ca-dir DIR",
    f"Directory of the issuing authority: {AUTHORITY_KEY_FILE}, {AUTHORITY_FILE}, {ROOTS_FILE}.",
    "above",
    type=FILE,
    required=True,
)
_out_option = option(
    "--out DIR",
    "Directory for the new files. It is created if necessary. Existing files are not overwritten.",
    type=FILE,
    required=True,
)
_passphrase_option = option(
    "--passphrase-file FILE",
    "File whose first line is the passphrase of the authority's key. Default: the program asks for it, if one is"
    " needed.",
    "passphrase",
    type=passphrase_in,
)
_new_passphrase_option = option(
    "--new-passphrase-file FILE",
    "Encrypt the new key with the passphrase on the first line of this file. Default: not encrypted, readable only by"
    " its owner.",
    "new_passphrase",
    type=passphrase_in,
)
_csr_option = option(
    "--csr FILE",
    "Certificate request from the owner of the key (PKCS #10, PEM or DER). Only its public key is used. Default:"
    " a new key.",
    "public_key",
    type=key_in_request,
)
_key_option = new_key_option("--key-uri", "the new key")


def _new_key(uri: KeyUri | None, passphrase: bytes | None) -> TlsKey:
    if uri and passphrase:
        raise BadInput("a key in a PKCS#11 token has no passphrase", "give only one of the two")
    return ensure_authority_key(uri, ask_pin) if uri else new_tls_key()


@group.command("init")
@option(
    "--trust-domain NAME",
    "DNS name of the federation, such as fleet.example; part of every identity.",
    required=True,
)
@option("--domain DOMAIN", "The root domain.", default="global")
@_out_option
@option(
    "--passphrase-file FILE",
    f"File whose first line is the passphrase, at least {MIN_PASSPHRASE} characters. Default: the program asks for"
    " it.",
    "passphrase",
    type=passphrase_in,
)
@_key_option
def init(
    session: Session,
    trust_domain: str,
    domain: str,
    out: Path,
    passphrase: bytes | None,
    key_uri: KeyUri | None,
) -> None:
    """Create the root: an encrypted private key and a certificate, valid for twenty years.

    Do this on a machine without a network. Write down the fingerprint that is printed, and store the directory on two
    separate media. You need it again only to issue the authority of the root domain. Every machine of the federation
    needs its file roots.pem.

    \b
    souverixctl pki init --trust-domain fleet.example --passphrase-file passphrase.txt --out root
    """
    require_new(out, AUTHORITY_KEY_FILE, AUTHORITY_FILE, ROOTS_FILE)
    if not (key_uri or passphrase):
        passphrase = ask_passphrase(
            f"New passphrase, at least {MIN_PASSPHRASE} characters", twice=True
        )
    root = new_root(_new_key(key_uri, passphrase), trust_domain, domain, _now())
    key_pem = key_to_pem(root.key, passphrase)
    make_directory(out)
    write_authority(out, root.certificates, key_pem)
    _print_certificate(session.output, out, root.certificate)


@group.command("request")
@option("--ca-key", "The key is for an authority.", "is_authority")
@_new_passphrase_option
@_out_option
@_key_option
def request(
    session: Session,
    key_uri: KeyUri | None,
    is_authority: bool,
    new_passphrase: bytes | None,
    out: Path,
) -> None:
    """Create a key, and a request for its certificate. Do this on the machine that will use the key.

    The private key stays on this machine. Send the request to the authority. Only its public key is used; the
    authority chooses the name in the certificate. Put the returned files (ca.pem or chain.pem, and roots.pem) beside
    the key.

    \b
    souverixctl pki request --ca-key --new-passphrase-file passphrase.txt --out ca-region-a
    """
    name = AUTHORITY_KEY_FILE if is_authority else "key.pem"
    require_new(out, name, REQUEST_FILE)
    if key_uri and not is_authority:
        raise BadInput("--key-uri is only for the key of an authority", "add --ca-key")
    key = _new_key(key_uri, new_passphrase)
    signed = new_request(key)
    make_directory(out)
    write_file(out / name, key_to_pem(key, new_passphrase), private=True, replace=False)
    write_file(out / REQUEST_FILE, signed, private=False, replace=False)
    session.output.line(f"send {out / REQUEST_FILE} to the authority; {out / name} stays here")


@group.command("issue-ca")
@click.argument("domain")
@_authority_option
@_passphrase_option
@_csr_option
@option(
    "--permit-dns DNS",
    "DNS domain in which the authority may name servers, in addition to its own. Repeatable. The authorities"
    " above must allow it too.",
    multiple=True,
)
@option("--no-delegate", "The authority can issue no authorities for domains below.")
@option(
    "--lifetime DURATION",
    f"How long the certificate is valid; never longer than its issuer. Default: {AUTHORITY_LIFETIME.days}d.",
    type=_parse_life,
)
@_new_passphrase_option
@_out_option
@_key_option
def issue_ca(
    session: Session,
    key_uri: KeyUri | None,
    domain: str,
    above: Path,
    passphrase: bytes | None,
    public_key: EllipticCurvePublicKey | None,
    permit_dns: Sequence[str],
    no_delegate: bool,
    lifetime: timedelta | None,
    new_passphrase: bytes | None,
    out: Path,
) -> None:
    """Issue the authority of a domain, with the authority of its parent domain.

    You can use the new directory as --ca-dir. With --csr, it does not contain the private key, which stays with
    its owner.

    \b
    souverixctl pki issue-ca global --ca-dir root --out ca-global
    souverixctl pki issue-ca region-a --ca-dir ca-global --out ca-region-a
    souverixctl pki issue-ca edge-zone-a1 --ca-dir ca-region-a --out ca-edge-zone-a1 --no-delegate
    """
    require_new(out, AUTHORITY_KEY_FILE, AUTHORITY_FILE, ROOTS_FILE)
    if key_uri and public_key:
        raise BadInput("--key-uri and --csr both name the key", "give only one of the two")
    issuer = open_authority(above, passphrase)
    key = _new_key(key_uri, new_passphrase)
    certificate = issuer.issue_authority(
        public_key or key.public_key(),
        domain,
        _now(),
        life=lifetime or AUTHORITY_LIFETIME,
        permit_dns=permit_dns,
        may_delegate=not no_delegate,
    )
    make_directory(out)
    key_pem = None if public_key else key_to_pem(key, new_passphrase)
    write_authority(out, (certificate, *issuer.certificates), key_pem)
    _print_certificate(session.output, out, certificate)


@group.command("issue")
@click.argument("kind", type=click.Choice(_LEAVES))
@click.argument("name")
@_authority_option
@_passphrase_option
@_csr_option
@option(
    "--dns NAME",
    "DNS name of a controller or relay. Repeatable. A controller always also has the name of its domain.",
    multiple=True,
)
@option("--ip ADDRESS", "IP address of a controller or relay. Repeatable.", multiple=True)
@option(
    "--lifetime DURATION",
    "How long the certificate is valid; never longer than its issuer. Default: 7d for controllers and users, 24h"
    " for nodes and relays.",
    type=_parse_life,
)
@option("--replace", "Replace the existing certificate in --out, to renew it.")
@_out_option
def issue(
    session: Session,
    kind: str,
    name: str,
    above: Path,
    passphrase: bytes | None,
    public_key: EllipticCurvePublicKey | None,
    dns: Sequence[str],
    ip: Sequence[str],
    lifetime: timedelta | None,
    replace: bool,
    out: Path,
) -> None:
    """Issue a certificate for a controller, node, relay or user. It belongs to the issuing authority's domain.

    The new directory contains identity.pem (private key and chain) and roots.pem. Controllers, agents and this
    program can use it directly. With --csr, it contains chain.pem instead of identity.pem, because the key stays with
    its owner. To renew a certificate, issue it again with --replace; programs load the new one automatically. Roots
    that are already trusted in the directory stay trusted, beside those of the authority.

    \b
    souverixctl pki issue controller region-a-control --ca-dir ca-region-a --ip 192.0.2.7 --out tls
    souverixctl pki issue node gw-7 --ca-dir ca-edge-zone-a1 --csr gw-7.csr --out for-gw-7
    souverixctl pki issue user alice --ca-dir ca-global --lifetime 12h --out alice
    """
    file_name = CHAIN_FILE if public_key else IDENTITY_FILE
    if not replace:
        require_new(out, file_name, ROOTS_FILE)
    issuer = open_authority(above, passphrase)
    key = new_tls_key()
    certificate = issuer.issue(
        public_key or key.public_key(),
        Kind(kind),
        name,
        _now(),
        life=lifetime,
        servers=ServerNames(dns, ip) if dns or ip else None,
    )
    chain = (certificate, *issuer.intermediates)
    make_directory(out)
    if public_key:
        write_file(out / CHAIN_FILE, to_pem(chain), private=False)
    else:
        write_identity(out, key_to_pem(key), chain)
    add_roots(out, read_roots(above / ROOTS_FILE))
    _print_certificate(session.output, out, certificate)


@group.command("inspect")
@click.argument("path", type=FILE)
@option(
    "--roots FILE",
    "Trusted roots for the verification. Default: roots.pem beside the certificates, if it exists.",
    type=FILE,
)
def inspect(session: Session, path: Path, roots: Path | None) -> None:
    """Show certificates, and whether they are valid now. They are in a file or in a directory.

    If roots are known, the chain is verified for the present time. Exit code 8: it is not valid. Compare the
    fingerprint of the root with the one that was written down when it was created.

    \b
    souverixctl pki inspect tls
    souverixctl pki inspect chain.pem --roots roots.pem
    """
    certificates = certificates_at(str(path))
    default_roots = (path if path.is_dir() else path.parent) / ROOTS_FILE
    trusted = read_roots(roots or default_roots) if roots or default_roots.is_file() else ()
    documents = [describe(certificate) for certificate in certificates]
    _show_all(session.output, documents)
    if not trusted:
        session.output.warn("nothing was verified, because no roots are known (give --roots FILE)")
        return
    for root in trusted:
        session.output.note(f"root {identity_of(root)}  {_grouped(fingerprint(root))}")
    try:
        if identity_of(certificates[0]).kind is Kind.AUTHORITY:
            verify_authorities(certificates, trusted, _now())
        else:
            verify_chain(certificates, trusted, _now())
        for certificate in certificates:
            check_time(certificate, _now())
    except TrustError as error:
        raise NotIntact(
            str(error), "other programs refuse this certificate too; issue a new one"
        ) from error
    session.output.note("valid now: the chain leads to a trusted root")


def _print_certificate(output: Output, directory: Path, certificate: x509.Certificate) -> None:
    """Prints a new certificate and its directory."""
    document = {"directory": str(directory), **_plain(describe(certificate))}
    if not output.is_table:
        output.document(document)
        return
    for label, value in document.items():
        output.line(f"{label.replace('_', ' ')}:", _text(label, value))


def _show_all(output: Output, documents: Sequence[dict[str, object]]) -> None:
    """Prints all details of several certificates."""
    if not output.is_table:
        output.document({"certificates": [_plain(document) for document in documents]})
        return
    for number, document in enumerate(documents):
        if number:
            output.line()
        for label, value in _plain(document).items():
            output.line(styled(f"{label.replace('_', ' ')}:", "bold"), _text(label, value))


def _plain(document: dict[str, object]) -> dict[str, Any]:
    return {
        label: f"{value:%Y-%m-%dT%H:%M:%SZ}" if isinstance(value, datetime) else value
        for label, value in document.items()
    }


def _text(label: str, value: Any) -> str:
    if label == "fingerprint":
        return _grouped(str(value))
    return ", ".join(map(str, value)) if isinstance(value, list) else str(value)


def _grouped(digits: str) -> str:
    """Formats a fingerprint in groups, so that people can read it aloud and compare it."""
    return " ".join(digits[start : start + 4] for start in range(0, len(digits), 4))


def _now() -> datetime:
    return datetime.now(UTC)
