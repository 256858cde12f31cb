"""`souverix-controller issue-user`: a certificate for a person, where nobody can make a token."""

from __future__ import annotations

from pathlib import Path

import click

from controller.config.file import load_config
from controller.config.service import service_of
from controller.features.enrollment.issued_users import leave_for_audit
from controller.install.host import reported
from controller.pki.credentials import read_credentials
from controller.pki.issuing import configured_authority
from controller.pki.key_store import KeyStore
from controller.replica.data_format import check_data_format
from controller.scheduling.steady_clock import utc_now
from souverix.settings.options import option
from souverix.trust.files import IDENTITY_FILE, write_identity, write_roots
from souverix.trust.identity import Kind
from souverix.trust.keys import new_tls_key, to_pem


@click.command("issue-user", short_help="Issue a certificate for a person, without a token.")
@click.argument("name")
@option(
    "--config FILE", "Settings of the controller.", type=click.Path(path_type=Path), required=True
)
@option(
    "--out DIR", "For identity.pem and roots.pem.", type=click.Path(path_type=Path), required=True
)
def issue_user_command(name: str, config: Path, out: Path) -> None:
    """Issue a certificate for the person NAME, with the authority that this controller uses now.

    Use it if no administrator has a valid certificate, and so nobody can make a token. It grants no role. The audit
    log gets it when this replica is leader.

    \b
    souverix-controller issue-user alice --config /etc/souverix/global.toml --out alice
    """
    with reported():
        settings, now, key = load_config(config), utc_now(), new_tls_key()
        check_data_format(settings.controller.data_dir)
        credentials = read_credentials(settings)
        authority = KeyStore(settings.controller.data_dir).authority(now)
        if authority is None and settings.ca and (files := configured_authority(settings.ca)):
            authority = files.current(now)
        if authority is None or credentials is None:
            raise click.ClickException(
                f"{settings.controller.id} has no authority: use `souverixctl pki issue user` with its directory"
            )
        if (out / IDENTITY_FILE).exists():
            raise click.ClickException(f"{out / IDENTITY_FILE} exists already; nothing was changed")
        if not settings.controller.data_dir.is_dir():
            raise click.ClickException(
                f"{settings.controller.id} has not run here, and could not audit the certificate: start it first"
            )
        own = credentials.current
        # The service can write the key store, so root must not load a PKCS#11 module that it names.
        with service_of(config).as_user():
            leaf = authority.issue(key.public_key(), Kind.USER, name, now)
            leave_for_audit(settings.controller.data_dir, leaf)
        out.mkdir(mode=0o700, parents=True, exist_ok=True)
        write_roots(out, own.roots)
        write_identity(out, to_pem(key), (leaf, *authority.intermediates))
    click.echo(f"souverixctl --tls {out} --server-name {own.controller_name()} --server HOST:PORT")
