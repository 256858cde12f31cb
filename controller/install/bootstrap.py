"""`souverix-controller bootstrap`: lets a manually configured root controller create its event log."""

from pathlib import Path

import click

from controller.config.file import load_config
from controller.config.service import find_service
from controller.install.host import make_unit_data_directory, report_errors
from controller.replica.continuity import find_trace_of_log, permit_log_creation
from controller.replica.data_format import check_data_format
from souverix.settings.commands import StrictCommand
from souverix.settings.options import option


@click.command("bootstrap", cls=StrictCommand, short_help="Let a manually configured root create a new federation.")
@option(
    "--config FILE", "The root controller's configuration file.", "path", type=click.Path(path_type=Path), required=True
)
def bootstrap_command(path: Path) -> None:
    """Let a manually configured root controller create an empty event log when it next starts.

    Run this command once, on one replica, before the first start of a new federation. `init` does not need it.

    If the root has lost its data, use `restore` instead: an empty log would make revoked certificates valid again.
    """
    with report_errors():
        config, service = load_config(path), find_service(path)
        controller, data_dir = config.controller.id, config.controller.data_dir
        if config.parent is not None:
            raise click.ClickException(f"{controller} has a parent, and starts without being bootstrapped")
        check_data_format(data_dir)
        make_unit_data_directory(data_dir, service)
        with service.as_user():
            if trace := find_trace_of_log(data_dir):
                raise click.ClickException(
                    f"{controller} has already run and created {trace}; nothing was changed. If it has lost its event "
                    "log, restore a backup with `souverix-controller restore`"
                )
            permit_log_creation(data_dir)
    click.echo(f"{controller} will create its event log when it starts")
