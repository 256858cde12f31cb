"""`souverixctl completion`."""

import click
from click.shell_completion import get_completion_class

from souverix.cli.command_index import COMPLETION_VARIABLE
from souverix.cli.program import PROGRAM, program
from souverix.cli.session import Session, Verb


@click.command("completion", cls=Verb)
@click.argument("shell", type=click.Choice(["bash", "zsh", "fish"]))
def completion(session: Session, shell: str) -> None:
    """Print a shell completion script.

    \b
    bash:  source <(souverixctl completion bash)
    zsh:   autoload -Uz compinit && compinit && source <(souverixctl completion zsh)
    fish:  souverixctl completion fish | source
    """
    completer = get_completion_class(shell)
    if completer is None:
        raise AssertionError(f"click has no completion for {shell}")
    click.echo(completer(program, {}, PROGRAM, COMPLETION_VARIABLE).source())
