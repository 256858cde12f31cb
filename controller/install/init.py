"""`souverix-controller init`: creates a federation with its root controller on this host."""

import os
import secrets
from pathlib import Path
from typing import Any, BinaryIO

import click

from controller.fleet.enrollment import tokens
from controller.fleet.state_view import timestamp
from controller.install.host import Installation, as_service_user, installation_options, print_status, report_errors
from controller.pki.signing import Ed25519Signer
from controller.replica.genesis import create_genesis
from controller.scheduling.steady_clock import utc_now, wall_clock_ms
from federation.errors import InvalidWrite
from federation.events.identifiers import get_controller_id_for_domain
from federation.limits.values import check_id
from souverix.agent.v1 import join_pb2
from souverix.dial.proxies import join_host_port
from souverix.formats.backup.keys import new_key
from souverix.inputs.secrets import read_password
from souverix.inputs.text import InputError
from souverix.join.token import Token
from souverix.pkcs11.keys import ensure_ca_key, ensure_signing_key
from souverix.pkcs11.options import ask_pin, new_key_option
from souverix.pkcs11.uri import KeyUri
from souverix.settings.commands import StrictCommand
from souverix.settings.options import option
from souverix.trust.ca import IssuingCa, new_root
from souverix.trust.certificates import fingerprint
from souverix.trust.files import write_ca, write_file
from souverix.trust.identity import check_identity_name
from souverix.trust.keys import SigningKey, new_tls_key, to_pem
from souverix.v1 import enrollment_pb2

#: Random bytes in a generated passphrase.
PASSPHRASE_BYTES = 24


@click.command("init", cls=StrictCommand, short_help="Create a federation with its root controller on this host.")
@click.argument("domain")
@option("--trust-domain NAME", "DNS name of the federation, such as fleet.example.", required=True)
@option("--admin NAME", "Name of the first administrator, such as alice.", required=True)
@option(
    "--offline-dir DIR",
    "Directory to create for the keys that must be stored offline.",
    type=click.Path(path_type=Path),
    default="offline",
)
@option(
    "--passphrase-file FILE",
    "File containing the passphrase for the root keys. Default: generate a passphrase in --offline-dir.",
    type=click.File("rb"),
)
@new_key_option("--root-ca-key", "the root CA key")
@new_key_option("--root-key", "the federation's Ed25519 root key")
@installation_options
def init_command(
    domain: str,
    trust_domain: str,
    admin: str,
    offline_dir: Path,
    passphrase_file: BinaryIO | None,
    root_ca_key: KeyUri | None,
    root_key: KeyUri | None,
    **options: Any,
) -> None:
    """Create a federation with DOMAIN as its root, and start the root controller on this host.

    Prints a join token that the first administrator can exchange for a certificate within 24 hours. Afterwards, move
    the `offline` directory to offline storage.

    By default, the controller runs a managed etcd for its event log, so etcd must be installed.

    \b
    souverix-controller init global --trust-domain fleet.example --host hq.fleet.example --admin alice > alice.token
    """
    installation = Installation.from_options(domain, **options)
    with report_errors():
        check_identity_name(admin)
        log = installation.preflight()
        now, key = utc_now(), installation.ensure_pkcs11_ca_key() or new_tls_key()
        root = new_root(
            ensure_ca_key(root_ca_key, ask_pin) if root_ca_key else new_tls_key(), trust_domain, domain, now
        )
        _validate_controller_id(domain)
        signing_key = ensure_signing_key(root_key, ask_pin) if root_key else SigningKey.generate()
        signer, root_signer = Ed25519Signer.generate(), Ed25519Signer(signing_key)
        genesis = create_genesis(root_signer, signer, get_controller_id_for_domain(domain), domain)
        certificate = root.issue_ca(key.public_key(), domain, now)
        ca = IssuingCa(key, (certificate, root.certificate))
        random_passphrase = secrets.token_urlsafe(PASSPHRASE_BYTES).encode()
        try:
            passphrase = read_password(passphrase_file).encode() if passphrase_file else random_passphrase
        except InputError as error:
            raise click.ClickException(f"--passphrase-file: {error}") from error
        backup_identity, backup_key = new_key()
        offline_files = {
            "root-key.pem": to_pem(signing_key, passphrase),
            "backup-key.txt": backup_identity,
            "last-genesis.bin": genesis.SerializeToString(),
        }
        if passphrase_file is None and not (root_key and root_ca_key):
            offline_files["passphrase"] = passphrase + b"\n"
        root_pem = to_pem(root.key, passphrase)

        if offline_dir.exists():
            raise click.ClickException(
                f"{offline_dir} already exists; nothing was changed. If it is left over from an "
                "interrupted `init`, delete it"
            )
        installation.create_directories()
        offline_dir.mkdir(mode=0o700, parents=True)
        write_ca(offline_dir, root.certificates, root_pem)
        for name, content in offline_files.items():
            write_file(offline_dir / name, content, private=True)

        installation.write_keys(signer, ca, root.certificates)
        token = _write_first_token(installation, admin, fingerprint(root.certificate))
        trust = {
            "root_public_key": root_signer.public_key.hex(),
            "genesis": installation.write_public_file("genesis.bin", genesis.SerializeToString()),
        }
        installation.write_config(backup_key, log, {"trust": trust})
        click.echo(token.text)
        installation.finish()
        roots = "the root keys or their URIs" if root_key or root_ca_key else "the root keys"
        print_status(
            f"{offline_dir.absolute()} contains {roots} and the backup decryption key; move it to offline storage"
        )
        installation.start()
    print_status(f"{admin} can now enroll with the token: souverixctl auth join --from-file FILE")


def _validate_controller_id(domain: str) -> None:
    try:
        check_id(get_controller_id_for_domain(domain), "the derived controller ID")
    except InvalidWrite as error:
        raise click.BadParameter(str(error), param_hint="DOMAIN") from error


def _write_first_token(installation: Installation, admin: str, root_fingerprint: str) -> Token:
    """Creates the first administrator's join token, and writes a record for the controller to import at startup."""
    secret, now_ms = os.urandom(tokens.SECRET_BYTES), wall_clock_ms()
    record = tokens.Record(
        spec=enrollment_pb2.JoinTokenSpec(
            kind=enrollment_pb2.ENROLLMENT_KIND_USER,
            name=admin,
            expire_time=timestamp(now_ms + tokens.DEFAULT_LIFETIME_MS),
            reason="the first administrator",
        ),
        secret_hash=tokens.hash_secret(secret),
        create_principal=f"controller:{get_controller_id_for_domain(installation.domain)}",
        create_time=timestamp(now_ms),
    )
    with as_service_user():
        write_file(installation.data_dir / tokens.FIRST_FILE, record.SerializeToString(), private=True)
    details = join_pb2.JoinTokenDetails(
        kind=record.spec.kind,
        name=admin,
        path=[installation.domain],
        root_sha256=bytes.fromhex(root_fingerprint),
        addresses=[join_host_port(installation.host, installation.port)],
        enrollment_addresses=[join_host_port(installation.host, installation.enrollment_port)],
    )
    return Token(tokens.format_token(installation.domain, tokens.FIRST_ID, secret), details)
