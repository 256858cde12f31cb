"""`souverix-controller issue-certificate`: the way back for the last administrator whose certificate has expired."""

from __future__ import annotations

from pathlib import Path

import click

from controller.config.file import load_config
from controller.config.sections import ConfigError, ControllerConfig
from controller.pki.key_store import KeyStore
from controller.scheduling.steady_clock import utc_now
from souverix.settings.options import option
from souverix.trust.authority import Authority
from souverix.trust.durable_files import make_private_directory
from souverix.trust.errors import TrustError
from souverix.trust.files import ReloadedAuthority, add_roots, write_identity
from souverix.trust.identity import Kind
from souverix.trust.keys import new_tls_key, to_pem

_PATH = click.Path(path_type=Path)


@click.command("issue-certificate")
@click.argument("name")
@option("--config FILE", "The controller's TOML file.", "path", type=_PATH, required=True)
@option(
    "--out DIR", "Directory for identity.pem and roots.pem.", "directory", type=_PATH, required=True
)
def issue_command(name: str, path: Path, directory: Path) -> None:
    """Issue a certificate for the user NAME with this controller's authority, on its host.

    Use it when no fleet-admin with a valid certificate is left to create a token. It grants no role, and is not
    audited.

    \b
    souverix-controller issue-certificate alice --config /etc/souverix/global.toml --out alice
    """
    try:
        authority, key = _authority_of(load_config(path)), new_tls_key()
        leaf = authority.issue(key.public_key(), Kind.USER, name, utc_now())
        make_private_directory(directory)
        add_roots(directory, authority.certificates[-1:])
        write_identity(directory, to_pem(key), (leaf, *authority.intermediates))
    except (ConfigError, TrustError, OSError) as error:
        raise click.ClickException(str(error)) from error
    until = f"{leaf.not_valid_after_utc:%Y-%m-%d %H:%M} UTC"
    click.echo(f"{directory} has the certificate of user:{name}, valid until {until}")


def _authority_of(config: ControllerConfig) -> Authority:
    """Returns the controller's authority. Raises `ConfigError`, `TrustError`."""
    section = config.authority
    if stored := KeyStore(config.controller.data_dir).authority(utc_now()):
        return stored
    if section is None or not section.directory:
        raise ConfigError(f"{config.controller.id} has no authority: use `souverixctl pki issue`")
    passphrase = Path(section.passphrase_file) if section.passphrase_file else None
    return ReloadedAuthority(Path(section.directory), passphrase).current(utc_now())
