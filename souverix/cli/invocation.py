"""Runs one invocation of `souverixctl`.

Expected errors are printed without a traceback.
"""

import os
import signal
import sys
from collections.abc import Sequence
from typing import Any

if "GRPC_VERBOSITY" not in os.environ:
    os.environ["GRPC_VERBOSITY"] = "NONE"  # gRPC reads this at import time. The CLI reports errors itself.

import click

from souverix.cli.command_index import COMPLETION_VARIABLE
from souverix.cli.exit_codes import ExitCode
from souverix.cli.program import PROGRAM, program
from souverix.cli.suggestions import suggest_hint
lazy from souverix.cli.global_options import Format

# Imported lazily; see `program`.
lazy from souverix.cli.output.output import Output


def run(arguments: Sequence[str]) -> int:
    """Runs one invocation. Returns its exit code."""
    color = "--no-color" not in arguments
    try:
        exit_code = program.main(
            args=list(arguments), prog_name=PROGRAM, complete_var=COMPLETION_VARIABLE, standalone_mode=False
        )
    except click.exceptions.NoArgsIsHelpError as error:
        click.echo(error.ctx.get_help() if error.ctx else "", err=True)
        return ExitCode.USAGE
    except click.ClickException as error:
        error.show()
        if hint := suggest_hint(error):
            click.echo(hint, err=True)
        return ExitCode.USAGE
    except click.Abort, KeyboardInterrupt:
        _create_output(color).note("interrupted")
        return ExitCode.INTERRUPTED
    except BrokenPipeError:
        _discard_output()  # The reader closed the pipe.
        return ExitCode.FAILED
    except Exception as error:
        # Expected error types are imported only now, because their modules are slow to load.
        from souverix.cli.errors import exit_code_for_error, to_client_error

        client_error = to_client_error(error)
        if client_error is None:
            raise
        _create_output(color).error(client_error)
        return exit_code_for_error(client_error)
    return int(exit_code or ExitCode.OK)


def _discard_output() -> None:
    """Discards what stdout could not write. The interpreter would fail to flush it again, and exit with code 120."""
    os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())


def _create_output(color: bool) -> Output:
    return Output(Format.TABLE, color=color)


def _handle_interrupt(*_: object) -> None:
    """Handles the first SIGINT and ignores later ones, which could leave a channel half closed and hang gRPC."""
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    raise KeyboardInterrupt


def run_process() -> int:
    """Sets up the signals and streams of this process, and runs its command line. Returns the exit code."""
    if signal.getsignal(signal.SIGINT) is signal.default_int_handler:
        signal.signal(signal.SIGINT, _handle_interrupt)
    for name in ("stdout", "stderr"):
        if getattr(sys, name) is None:  # The process started with the descriptor closed, as with `2>&-`.
            setattr(sys, name, open(os.devnull, "w", encoding="utf-8"))  # noqa: SIM115
    for stream in (sys.stdout, sys.stderr):
        # On a non-UTF-8 terminal, print unsupported characters as "?" instead of failing.
        reconfigure: Any = getattr(stream, "reconfigure", None)
        if reconfigure is not None:
            reconfigure(errors="replace")
    if exit_code := run(sys.argv[1:]):
        try:
            sys.stdout.flush()
        except OSError:
            _discard_output()
    return exit_code
