"""The `demo` command, which asks the running demo to inject a fault. `faults` is the server side."""

import socket

import click

#: The last line of a successful reply.
SUCCESS = "ok"


@click.command(options_metavar="", context_settings={"help_option_names": ["-h", "--help"]})
@click.argument("path", metavar="")
@click.argument("action", type=click.Choice(["drift", "partition", "heal", "failover", "sail"]))
def main(path: str, action: str) -> None:
    """Inject a fault into the demo.

    \b
    drift      Edit a node's configuration file, so that it no longer matches its policy.
    partition  Drop the connection between zone-a1 and its region, and wait for the root to notice.
    heal       Restore the connection, and wait for the controllers to sync.
    failover   Kill zone-a1's leader, and wait for a standby to take over.
    sail       Send zone-a2's ferries on a voyage, during which their links fail.
    """
    with socket.socket(socket.AF_UNIX) as connection:
        try:
            connection.connect(path)
        except OSError as error:
            raise click.ClickException("this demo has stopped; run `make demo`, then `. build/demo.env`") from error
        connection.sendall(f"{action}\n".encode())
        for line in connection.makefile():
            if line.strip() == SUCCESS:
                return
            click.echo(line, nl=False)
    raise SystemExit(1)


if __name__ == "__main__":
    main(prog_name="demo")
