"""`souverix-controller setup`: makes the keys, certificates and settings of a new controller.

It is for the Ansible role, which keeps all files on the operator's machine and copies them to the hosts. People use
`init` and `join` (`controller.install`).
"""

from __future__ import annotations

import json
from collections.abc import Sequence
from pathlib import Path
from typing import BinaryIO

import click

from controller.config.file import load_config
from controller.config.sections import ConfigError
from controller.pki.signing import Ed25519Signer
from controller.replica.genesis import make_genesis
from controller.scheduling.steady_clock import utc_now
from souverix.trust.authority import Authority, ServerNames, new_root
from souverix.trust.errors import TrustError
from souverix.trust.files import (
    AUTHORITY_FILE,
    read_authority,
    write_authority,
    write_file,
    write_identity,
    write_roots,
)
from souverix.trust.identity import Kind, check_identity_name
from souverix.trust.keys import MIN_PASSPHRASE, EncryptionKey, SigningKey, new_tls_key, to_pem

#: Directory for the keys that no controller has.
OFFLINE = Path("offline")

#: The kind of a domain at each level.
KINDS = {"regional": "region", "local": "edge-zone", "autonomous": "air-gap-island"}

SETTINGS = """\
# The controller of {domain}. All settings: /usr/share/doc/souverix-controller/reference/settings.md
[controller]
id = "{domain}-control"
domain = "{domain}"
data_dir = "/var/lib/souverix/{domain}"

[listen]
address = "{host}:7443"
# For machines without a certificate.
enrollment_address = "{host}:7444"

# For a single replica. Several need an etcd.
[log]
kind = "sqlite"

# The controller renews its certificate there.
[tls]
directory = "/etc/souverix/tls"

# It issues the certificates of this domain.
[authority]
directory = "/etc/souverix/ca"

# A node needs a certificate, and so a token or an admitted TPM.
[agents]
enrollment = "open"

# Every day. Best on another disk.
[backup]
directory = "/var/backups/souverix"
encrypt_to = "{backup_key}"

[trust]
signing_key = "/etc/souverix/signing-key.pem"
root_public_key = "{root_key}"
"""

ROOT_SETTINGS = """\
genesis = "/etc/souverix/genesis.bin"
certificate_authority = "/etc/souverix/ca/ca.pem"
"""

ACCESS_SETTINGS = """
[access]
admins = {admins}
"""

PARENT_SETTINGS = """
[parent]
controller = "{controller}"
addresses = ["{address}"]
"""

CHILD_SETTINGS = """
[[children]]
controller = "{domain}-control"
domain = "{domain}"
kind = "{kind}"
level = "{level}"
public_key = "{key}"
certificate_authority = "/etc/souverix/{domain}-ca.pem"
"""


@click.command(
    "setup", short_help="Make a controller's files on another machine, for the Ansible role."
)
@click.argument("domain")
@click.option("--host", required=True, help="IP address of the controller's host.")
@click.option("--trust-domain", help="For a new federation: its DNS name, such as fleet.example.")
@click.option(
    "--admin",
    "admins",
    multiple=True,
    help="Name of an administrator at this controller, such as alice. May be repeated. A new federation needs one.",
)
@click.option(
    "--passphrase-file",
    type=click.File("rb"),
    help="For a new federation: file whose first line encrypts the root keys.  [default: the program asks for it]",
)
@click.option(
    "--parent",
    type=click.Path(path_type=Path, exists=True, file_okay=False),
    help="Directory of the controller above, as this command made it. The new one is added to its settings.",
)
@click.option(
    "--level",
    type=click.Choice(list(KINDS)),
    default="local",
    show_default=True,
    help="Below a parent: regional for a region, local for a zone, autonomous for a zone without a permanent link.",
)
def setup_command(
    domain: str,
    host: str,
    trust_domain: str | None,
    admins: Sequence[str],
    passphrase_file: BinaryIO | None,
    parent: Path | None,
    level: str,
) -> None:
    """Make the keys, certificates and settings of a new controller, in a new directory with the name of its DOMAIN.

    The Ansible role copies the directory to /etc/souverix on the hosts. Without it, use `init` and `join`.
    The first controller of a federation also gets the directory `offline`, with keys that belong on no host.

    \b
    souverix-controller setup global --host 192.0.2.1 --trust-domain fleet.example --admin alice
    souverix-controller setup region-a --host 192.0.2.2 --parent global --level regional
    """
    if (parent is None) == (trust_domain is None):
        raise click.UsageError("give --trust-domain for a new federation, or --parent")
    if trust_domain and not admins:
        raise click.UsageError("name the first administrator, such as --admin alice")
    for directory in [Path(domain), OFFLINE] if trust_domain else [Path(domain)]:
        if directory.exists():
            raise click.ClickException(f"{directory}/ exists already, and is not overwritten")
    try:
        for name in admins:
            check_identity_name(name)
        if parent is not None:
            _add_child(parent, domain, host, admins, level)
        elif trust_domain is not None:
            passphrase = (
                passphrase_file.readline().strip() if passphrase_file else _prompt_passphrase()
            )
            _create_federation(trust_domain, domain, host, admins, passphrase)
    except (TrustError, ConfigError, OSError) as error:
        raise click.ClickException(str(error)) from error
    click.echo(f"{domain}/ is for /etc/souverix on {host}")


def _prompt_passphrase() -> bytes:
    prompt = f"New passphrase for the root keys, at least {MIN_PASSPHRASE} characters"
    passphrase: str = click.prompt(prompt, hide_input=True, confirmation_prompt=True, err=True)
    return passphrase.encode()


def _create_federation(
    trust_domain: str, domain: str, host: str, admins: Sequence[str], passphrase: bytes
) -> None:
    """Makes the roots of a federation, and its first controller."""
    root = new_root(new_tls_key(), trust_domain, domain, utc_now())
    root_key, backup_key = SigningKey.generate(), EncryptionKey.generate()
    secrets = {"root-key.pem": to_pem(root_key, passphrase), "backup-key.pem": to_pem(backup_key)}
    ca_key_pem = to_pem(root.key, passphrase)
    signer = _write_keys(domain, host, root)
    OFFLINE.mkdir(mode=0o700)
    write_authority(OFFLINE, root.certificates, ca_key_pem)
    for name, pem in secrets.items():
        write_file(OFFLINE / name, pem, private=True)

    root_signer = Ed25519Signer(root_key)
    genesis = make_genesis(root_signer, signer, f"{domain}-control", domain)
    write_file(Path(domain, "genesis.bin"), genesis.SerializeToString(), private=False)
    settings = SETTINGS.format(
        domain=domain,
        host=host,
        root_key=root_signer.public_key.hex(),
        backup_key=backup_key.public_key().public_bytes_raw().hex(),
    )
    _write_settings(domain, settings + ROOT_SETTINGS, admins)
    click.echo(f"{OFFLINE}/ has the root keys, and the key that opens backups: store it offline")


def _add_child(parent: Path, domain: str, host: str, admins: Sequence[str], level: str) -> None:
    """Makes a controller below another one, and adds it to the settings of that one."""
    parent_file = parent / f"{parent.name}.toml"
    parent_config = load_config(parent_file)
    signer = _write_keys(domain, host, read_authority(parent / "ca", None, utc_now()))
    settings = SETTINGS.format(
        domain=domain,
        host=host,
        root_key=parent_config.trust.root_public_key,
        backup_key=parent_config.backup.encrypt_to,
    )
    link = PARENT_SETTINGS.format(
        controller=parent_config.controller.id, address=parent_config.listen.address
    )
    _write_settings(domain, settings + link, admins)

    authority = Path(domain, "ca", AUTHORITY_FILE).read_bytes()
    write_file(parent / f"{domain}-ca.pem", authority, private=False)
    child = CHILD_SETTINGS.format(
        domain=domain, kind=KINDS[level], level=level, key=signer.public_key.hex()
    )
    write_file(parent_file, parent_file.read_bytes() + child.encode(), private=False)
    click.echo(
        f"{parent_file} now names it. If {parent_config.controller.id} runs already, copy this file and "
        f"{parent / f'{domain}-ca.pem'} to its host, and restart it"
    )


def _write_keys(domain: str, host: str, issuer: Authority) -> Ed25519Signer:
    """Makes the directory of a controller, with its signing key, its authority and its certificate."""
    now, key, tls_key = utc_now(), new_tls_key(), new_tls_key()
    certificate = issuer.issue_authority(key.public_key(), domain, now)
    authority = Authority(key, (certificate, *issuer.certificates))
    leaf = authority.issue(
        tls_key.public_key(),
        Kind.CONTROLLER,
        f"{domain}-control",
        now,
        servers=ServerNames(ip=[host]),
    )
    directory = Path(domain)
    for each in (directory, directory / "ca", directory / "tls"):
        each.mkdir(mode=0o700)
    write_authority(directory / "ca", authority.certificates, to_pem(key))
    write_identity(directory / "tls", to_pem(tls_key), (leaf, *authority.intermediates))
    write_roots(directory / "tls", authority.certificates[-1:])
    signer = Ed25519Signer.generate()
    signer.save(directory / "signing-key.pem")
    return signer


def _write_settings(domain: str, text: str, admins: Sequence[str]) -> None:
    """Writes the settings of a controller, which must be valid. Raises `ConfigError`."""
    path = Path(domain, f"{domain}.toml")
    if admins:
        text += ACCESS_SETTINGS.format(admins=json.dumps([f"user:{name}" for name in admins]))
    write_file(path, text.encode(), private=False)
    load_config(path)
