"""The console command `souverixctl`. Runs a verb and returns its exit code.

Errors that an operator can cause are shown without a traceback.
"""

from __future__ import annotations

import os
import signal
import sys
from collections.abc import Sequence
from typing import TYPE_CHECKING, Any

if "GRPC_VERBOSITY" not in os.environ:
    os.environ["GRPC_VERBOSITY"] = (
        "NONE"  # gRPC reads it once, at import; this program reports errors itself
    )

import click

from souverix.cli.exit_codes import ExitCode
from souverix.cli.program import COMPLETION_VARIABLE, PROGRAM, program
from souverix.cli.suggestions import hint_for

if TYPE_CHECKING:
    from souverix.cli.output.output import Output


def run(arguments: Sequence[str]) -> int:
    """Runs one invocation. Returns its exit code."""
    color = "--no-color" not in arguments
    try:
        code = program.main(
            args=list(arguments),
            prog_name=PROGRAM,
            complete_var=COMPLETION_VARIABLE,
            standalone_mode=False,
        )
    except click.exceptions.NoArgsIsHelpError as error:
        click.echo(error.ctx.get_help() if error.ctx else "", err=True)
        return ExitCode.USAGE
    except click.ClickException as error:
        error.show()
        if hint := hint_for(error):
            click.echo(hint, err=True)
        return ExitCode.USAGE
    except (click.Abort, KeyboardInterrupt):
        _output(color).note("interrupted")
        return ExitCode.INTERRUPTED
    except BrokenPipeError:
        # The reader closed the pipe: the rest of the output is discarded.
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())
        return ExitCode.FAILED
    except Exception as error:
        # The known errors are not named here, because their modules load slowly. All others are raised again.
        from souverix.cli.errors import as_ctl_error, exit_code_of

        client_error = as_ctl_error(error)
        if client_error is None:
            raise
        _output(color).error(client_error)
        return exit_code_of(client_error)
    return int(code or ExitCode.OK)


def _output(color: bool) -> Output:
    from souverix.cli.global_options import Format
    from souverix.cli.output.output import Output  # Not at the top: see `program`.

    return Output(Format.TABLE, color=color)


def _interrupt(*_: object) -> None:
    """Ends the run once. A second interrupt would leave a channel half closed, and gRPC waits for it for ever."""
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    raise KeyboardInterrupt


def main() -> None:
    """Runs the console command."""
    if signal.getsignal(signal.SIGINT) is signal.default_int_handler:
        signal.signal(signal.SIGINT, _interrupt)
    for stream in (sys.stdout, sys.stderr):
        # On a terminal without UTF-8, missing characters are shown as "?" and do not end the run.
        reconfigure: Any = getattr(stream, "reconfigure", None)
        if reconfigure is not None:
            reconfigure(errors="replace")
    sys.exit(run(sys.argv[1:]))


if __name__ == "__main__":
    main()
