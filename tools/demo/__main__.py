"""`python -m tools.demo`: starts the federation, prints one screen, and runs until it is interrupted."""

import contextlib
import os
import shutil
import signal
import tempfile
from pathlib import Path
from typing import IO

import click

from controller.eventlog.errors import LogRequestRejected
from controller.eventlog.etcd.executable import find_etcd
from souverix.client import ClientError
from tools.demo.faults import serve_faults
from tools.demo.federation import Demo, running_demo
from tools.demo.sample_data import populate
from tools.demo.shell import env_script, locked_env_file, write_contexts
from tools.demo.welcome import format_screen
from tools.lab.processes import find_program


@click.command(context_settings={"help_option_names": ["-h", "--help"]})
@click.option(
    "--log",
    type=click.Choice(["etcd", "sqlite"]),
    help="The event log backend. Default: etcd if a supported version is available.",
)
@click.option("--check", is_flag=True, help="Verify the sample data and the README, then exit.")
def main(log: str | None, check: bool) -> None:
    """Run a federation of five controllers on this machine until Ctrl-C.

    Its data is deleted on exit, unless something has failed.
    """
    for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
        signal.signal(number, _interrupt)
    # The user's own settings must not redirect the demo's commands to a real fleet.
    for name in [name for name in os.environ if name.startswith("SOUVERIX_")]:
        del os.environ[name]
    log = _choose_log(log)
    with locked_env_file() as env_file:
        directory = Path(tempfile.mkdtemp(prefix="souverix-demo-"))
        try:
            with contextlib.suppress(KeyboardInterrupt), running_demo(directory, log) as demo:
                _serve(demo, env_file, check)
        except (AssertionError, ClientError, TimeoutError) as error:
            raise click.ClickException(f"{error}\nData and logs are in {directory}") from error
        shutil.rmtree(directory)


def _choose_log(requested: str | None) -> str:
    if requested == "sqlite":
        return requested
    try:
        find_etcd(find_program("etcd"), advice="Put a supported etcd into .tools/bin")
    except (FileNotFoundError, LogRequestRejected) as error:
        if requested:
            raise click.ClickException(str(error)) from error
        click.echo(f"Falling back to SQLite: {error}")
        return "sqlite"
    return "etcd"


def _serve(demo: Demo, env_file: IO[str], check: bool) -> None:
    contexts = write_contexts(demo)
    os.environ["SOUVERIX_CONTEXTS"] = str(contexts)
    populate(demo)
    with serve_faults(demo) as fault_socket:
        print(env_script(demo, contexts, fault_socket), end="", file=env_file, flush=True)
        click.echo(f"\n{format_screen(demo.console_url(), uses_etcd=demo.uses_etcd)}")
        if check:
            from tools.demo.check import check_demo  # Imported lazily, because its HTTP client is slow to load.

            check_demo(demo)
        else:
            signal.pause()


def _interrupt(*_: object) -> None:
    """Stops the demo, with a message because the processes take a few seconds to exit."""
    with contextlib.suppress(OSError):  # After SIGHUP, there is no terminal.
        os.write(2, b"\nStopping ...\n")
    raise KeyboardInterrupt


if __name__ == "__main__":
    main()
