"""The `souverix-console` command, which serves a shared, multi-user console."""

import asyncio
import sys
import tempfile
from collections.abc import Callable
from pathlib import Path
from typing import Any

import click

from souverix.client import BadInput
from souverix.console.settings import load_settings
from souverix.diagnosis.service import Service, explain_unbindable
from souverix.settings.commands import StrictGroup
from souverix.settings.options import option
from souverix.trust.errors import TrustError
from souverix.trust.transient_errors import is_transient

#: Exit code for an invalid configuration (EX_CONFIG in `sysexits.h`).
EXIT_CONFIG = 78

#: Exit code for a temporary startup failure (EX_TEMPFAIL in `sysexits.h`).
EXIT_TEMPFAIL = 75

_config_option = option(
    "--config FILE", "Path to the TOML configuration file.", "path", type=click.Path(path_type=Path), required=True
)


@click.group(cls=StrictGroup, context_settings={"help_option_names": ["-h", "--help"]})
@click.version_option(package_name="souverix-control-plane")
def main() -> None:
    """Serve a shared web console for multiple users.

    Users sign in through your OIDC provider, and their own RBAC roles apply. For a single-user console, use
    `souverixctl console`.

    \b
      souverix-console run --config /etc/souverix/console.toml
    """


@main.command()
@_config_option
def run(path: Path) -> None:
    """Serve the console until SIGTERM or SIGINT."""

    def serve(console: Any) -> None:
        directory = console.settings.state_dir
        try:
            directory.mkdir(mode=0o700, parents=True, exist_ok=True)
            tempfile.TemporaryFile(dir=directory).close()
        except OSError as error:
            click.echo(f"souverix-console: cannot write to state_dir {directory}: {error.strerror}", err=True)
            sys.exit(EXIT_TEMPFAIL if is_transient(error) else EXIT_CONFIG)
        asyncio.run(console.serve())

    _with_console(path, serve, transient_code=EXIT_TEMPFAIL)


@main.command()
@_config_option
def check(path: Path) -> None:
    """Validate the configuration and the files that it references.

    When run as root, the check uses the permissions of the service user.
    """

    def report(console: Any) -> None:
        listen_address, url = console.settings.listen, console.settings.public_url
        if problem := explain_unbindable(listen_address):
            click.echo(f"souverix-console: cannot listen on {listen_address}: {problem}", err=True)
            sys.exit(EXIT_CONFIG)
        click.echo(f"{path}: valid configuration for {url} (loaded as user {user})")

    with Service.find("souverix-console.service", path, None).as_user() as user:
        _with_console(path, report)


def _with_console(path: Path, callback: Callable[[Any], None], transient_code: int = EXIT_CONFIG) -> None:
    try:
        from souverix.console.server import SharedConsole
    except ImportError as error:
        raise click.ClickException(
            f"{error}; reinstall from the clone with the console extra: pip install '.[console]'"
        ) from error
    try:
        console = SharedConsole(load_settings(path))
    except (ValueError, OSError, BadInput, TrustError) as error:
        click.echo(f"souverix-console: {error}", err=True)
        sys.exit(transient_code if is_transient(error) else EXIT_CONFIG)
    callback(console)


if __name__ == "__main__":
    main()
