"""The verbs about the program itself: its completion scripts and its version."""

from __future__ import annotations

from importlib import metadata

import click
from click.shell_completion import get_completion_class

from souverix.cli.program import COMPLETION_VARIABLE, PROGRAM, program
from souverix.cli.session import Session, Verb


@click.command("completion", cls=Verb)
@click.argument("shell", type=click.Choice(["bash", "zsh", "fish"]))
def completion(session: Session, shell: str) -> None:
    """Print the completion script of a shell.

    \b
    bash:  source <(souverixctl completion bash)
    zsh:   source <(souverixctl completion zsh)
    fish:  souverixctl completion fish | source
    """
    completer = get_completion_class(shell)
    if completer is None:
        raise AssertionError(f"click has no completion for {shell}")
    click.echo(completer(program, {}, PROGRAM, COMPLETION_VARIABLE).source())


@click.command("version", cls=Verb)
def version(session: Session) -> None:
    """Print the version of this program. `federation status` shows the controller's version."""
    own, grpc = (metadata.version(name) for name in ("souverix-control-plane", "grpcio"))
    if session.output.is_table:
        session.output.line(f"{PROGRAM} {own} (gRPC {grpc})")
    else:
        session.output.document({"souverixctl": own, "grpc": grpc})
