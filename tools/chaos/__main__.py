"""`python -m tools.chaos`: runs the faults of one seed, and prints the verdict."""

import os
import random
import shutil
import signal
import tempfile
from collections import Counter
from collections.abc import Mapping, Sequence
from pathlib import Path

import click

from souverix.client import ClientError
from tools.chaos import checker
from tools.chaos.cluster import Cluster
from tools.chaos.history import Certified, Contested, Event, Executed, History, Imported, Injected, select
from tools.chaos.run import Run

#: The properties that the bugs in `tools.chaos.planted` violate.
PLANTED_VIOLATIONS = {checker.lost_writes, checker.miscounted_commands}
MAX_PRINTED_VIOLATIONS = 5


@click.command(context_settings={"help_option_names": ["-h", "--help"]})
@click.option(
    "--seed", type=int, default=lambda: random.randrange(1_000_000), help="Selects the faults. Default: random."
)
@click.option(
    "--duration-s", type=click.IntRange(min=0), default=600, show_default=True, help="How long to inject faults."
)
@click.option("--planted", is_flag=True, help="Plant bugs, and succeed only if they are caught.")
def main(seed: int, duration_s: int, planted: bool) -> None:
    """Inject faults into a federation on this machine, and check the recorded history.

    The history, logs and data are kept unless the run passes.
    """
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    # The user's own settings must not redirect any command to a real fleet.
    for name in [name for name in os.environ if name.startswith("SOUVERIX_")]:
        del os.environ[name]
    directory = Path(tempfile.mkdtemp(prefix="souverix-chaos-"))
    click.echo(f"Seed {seed}, in {directory}")
    advice = (
        f"history.jsonl and the logs are in {directory}\n"
        f"To repeat the faults: make chaos SEED={seed} DURATION_S={duration_s}{' PLANTED=1' if planted else ''}"
    )
    history = History(directory / "history.jsonl")
    try:
        Run(Cluster(directory, planted=planted), history, seed, duration_s).execute()
    except (AssertionError, ClientError, TimeoutError) as error:
        raise click.ClickException(f"{error}\n{advice}") from error

    violations = checker.check(history.events())
    _print_verdict(history.events(), violations)
    if violations.keys() != (PLANTED_VIOLATIONS if planted else set()):
        problem = "the violations do not match the planted bugs" if planted else "the run failed"
        raise click.ClickException(f"{problem}\n{advice}")
    click.echo("The planted bugs were caught." if planted else "The run passed.")
    shutil.rmtree(directory)


def _print_verdict(events: Sequence[Event], violations: Mapping[checker.Property, list[str]]) -> None:
    faults = Counter(event.kind for event in select(events, Injected))
    certificates = select(events, Certified)
    totals = [
        *(f"{count} {kind}s" for kind, count in sorted(faults.items())),
        f"{len(select(events, Contested))} conflicts",
        f"{len(select(events, Imported))} bundles",
        f"{len(select(events, Executed))} command executions",
        f"{len(certificates) - len(set(certificates))} certificate renewals",
    ]
    click.echo(", ".join(totals))
    for check, title in checker.PROPERTIES.items():
        messages = violations.get(check, [])
        click.echo(f"FAIL  {title} (violations: {len(messages)})" if messages else f"ok    {title}")
        for message in messages[:MAX_PRINTED_VIOLATIONS]:
            click.echo(f"        {message}")


if __name__ == "__main__":
    main()
