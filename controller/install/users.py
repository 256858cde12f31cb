"""`souverix-controller issue-user`: issues a user certificate when no administrator can create a join token."""

from pathlib import Path

import click

from controller.config.file import load_config
from controller.config.service import find_service
from controller.features.enrollment.issued_users import queue_for_audit
from controller.install.host import report_errors
from controller.pki.credentials import read_credentials
from controller.pki.issuing import configured_ca
from controller.pki.key_store import KeyStore
from controller.replica.data_format import check_data_format
from controller.scheduling.steady_clock import utc_now
from souverix.settings.commands import StrictCommand
from souverix.settings.options import option
from souverix.trust.files import IDENTITY_FILE, require_writable, write_identity, write_roots
from souverix.trust.identity import Kind
from souverix.trust.keys import new_tls_key, to_pem


@click.command("issue-user", cls=StrictCommand, short_help="Issue a user certificate without a join token.")
@click.argument("name")
@option("--config FILE", "The controller's configuration file.", type=click.Path(path_type=Path), required=True)
@option("--out DIR", "Output directory for identity.pem and roots.pem.", type=click.Path(path_type=Path), required=True)
def issue_user_command(name: str, config: Path, out: Path) -> None:
    """Issue a certificate for user NAME from this controller's current CA.

    Use this command to regain access when no administrator has a valid certificate with which to create a join token.
    It does not grant any role. The issuance is recorded in the audit log once this replica is the leader.

    \b
    souverix-controller issue-user alice --config /etc/souverix/global.toml --out alice
    """
    with report_errors():
        settings, now, key = load_config(config), utc_now(), new_tls_key()
        check_data_format(settings.controller.data_dir)
        credentials = read_credentials(settings)
        ca = KeyStore(settings.controller.data_dir).load_ca(now)
        if ca is None and settings.ca and (files := configured_ca(settings.ca)):
            ca = files.current(now)
        if ca is None or credentials is None:
            raise click.ClickException(
                f"controller {settings.controller.id} has no CA; run `souverixctl pki issue user` "
                "with the domain's CA directory instead"
            )
        if (out / IDENTITY_FILE).exists():
            raise click.ClickException(f"{out / IDENTITY_FILE} already exists; nothing was changed")
        if not settings.controller.data_dir.is_dir():
            raise click.ClickException(
                f"controller {settings.controller.id} has never run on this host, so the issuance "
                "cannot be audited; start the controller first"
            )
        out.mkdir(mode=0o700, parents=True, exist_ok=True)
        require_writable(out / IDENTITY_FILE)
        current_credentials = credentials.current
        # The service user can write the key store, so root must not load a PKCS#11 module specified there.
        with find_service(config).as_user():
            leaf = ca.issue(key.public_key(), Kind.USER, name, now)
            queue_for_audit(settings.controller.data_dir, leaf)
        write_roots(out, current_credentials.roots)
        write_identity(out, to_pem(key), (leaf, *ca.intermediates))
    click.echo(f"souverixctl --tls {out} --server-name {current_credentials.controller_name()} --server HOST:PORT")
