"""`python -m tools.demo`: starts the federation, prints one screen, and runs until it is interrupted."""

from __future__ import annotations

import contextlib
import fcntl
import os
import re
import shutil
import signal
import subprocess
import sys
import tempfile
import textwrap
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import IO

import click

from tools.demo.federation import NODES, TREE, Demo, running_demo
from tools.lab.waiting import DEADLINE_S, wait_until

PROJECT = Path(__file__).resolve().parents[2]

#: A shell reads this file to find the demo. Its name is fixed, so that the README can give it.
SHELL_FILE = "build/demo.env"

#: What the fleet is busy with from the start: policies, a quarantine, and a rollout that takes some minutes.
PREPARATION = (
    # By default drift is only reported, and every node would differ from the policies for ever.
    "souverixctl set domain global --drift-correction correct --yes",
    "souverixctl create policy global/base --node-tag gateway --config log_level=info --yes",
    "souverixctl create policy edge-zone-a1/radio --node-tag gateway --config channel=1 --yes",
    "souverixctl set lifecycle edge-zone-a2-n11 quarantine --reason 'disk errors' --exit-condition 'a new disk'",
    "souverixctl create rollout edge-zone-a2/gateway --target-version 2.0 --wave 10% --wave 50%"
    " --max-unavailable 3 --soak-time 1m --yes",
)

#: The lines on the screen, in the order in which they make sense.
TO_TRY = """\
souverixctl get overview
souverixctl get attention
souverixctl describe node edge-7 --summary
souverixctl command ping --domain edge-zone-a1 --wait

# Cut a zone off, change one policy on both sides, and heal the link.
demo-link cut edge-zone-a1
souverixctl set policy edge-zone-a1/radio --config channel=36 -y
souverixctl --context edge-zone-a1 set policy edge-zone-a1/radio --config channel=11 -y
demo-link heal edge-zone-a1
souverixctl get conflicts
"""


@click.command(context_settings={"help_option_names": ["-h", "--help"]})
@click.option(
    "--check", is_flag=True, help="Run the lines of the screen and of the README, and end."
)
def main(check: bool) -> None:
    """Run a federation of seven controllers on this machine, until Ctrl-C.

    Its data is deleted at the end, unless something has failed.
    """
    for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
        signal.signal(number, _interrupt)
    with _shell_file() as shell_file:
        directory = Path(tempfile.mkdtemp(prefix="souverix-demo-"))
        click.echo(f"Starting {len(TREE)} controllers and {NODES} nodes ...")
        try:
            with contextlib.suppress(KeyboardInterrupt), running_demo(directory) as demo:
                print(demo.shell_setup, end="", file=shell_file, flush=True)
                _run(PREPARATION)
                click.echo(screen(demo))
                if check:
                    _check(demo)
                else:
                    signal.pause()
        except (AssertionError, TimeoutError) as error:
            raise click.ClickException(f"{error}\nData and logs are in {directory}") from error
        shutil.rmtree(directory)


def _interrupt(*_: object) -> None:
    """Ends the demo. It says so, because the processes take some seconds to stop."""
    with contextlib.suppress(OSError):  # After SIGHUP, there is no terminal.
        os.write(sys.stderr.fileno(), b"\nStopping ...\n")
    raise KeyboardInterrupt


def screen(demo: Demo) -> str:
    """Returns what the user needs to know. It fits a terminal of 24 lines."""
    log = "etcd" if demo.uses_etcd else "SQLite, as there is no etcd here"
    return (
        f"The federation is up, with mutual TLS. Event logs are in {log}.\n\n"
        f"Console: {click.style(demo.console_url, bold=True)}\n\n"
        f"In another terminal, in this directory:\n\n  . {SHELL_FILE}\n{textwrap.indent(TO_TRY, '  ')}\n"
        "Ctrl-C stops everything. `make tour` plays the whole story."
    )


@contextlib.contextmanager
def _shell_file() -> Iterator[IO[str]]:
    """Opens `SHELL_FILE`, which one demo at a time may have."""
    path = PROJECT / SHELL_FILE
    path.parent.mkdir(exist_ok=True)
    with path.open("a") as file:
        try:
            fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            raise click.ClickException(
                "a demo is already running in this clone; stop it first"
            ) from None
        file.truncate(0)
        try:
            yield file
        finally:
            path.unlink()


def _check(demo: Demo) -> None:
    """Runs what the screen and the README tell the user to run."""
    *lines, get_conflicts = [line for line in TO_TRY.splitlines() if line[:1].isalpha()]
    _run(lines)
    # The zone is in sync with its region before the root has heard of the conflict.
    wait_until(lambda: "radio" in _run([get_conflicts])[0], "the conflict that the cut has led to")
    readme = (PROJECT / "README.md").read_text()
    examples = re.findall(r"(?m)^(?:souverixctl|demo-link) .*", readme)
    assert examples, "the README has no examples"
    _run(examples)
    ended = [
        each.name for each in demo.federation.processes.values() if each.process.poll() is not None
    ]
    assert not ended, f"these have ended by themselves: {', '.join(ended)}"
    click.echo(f"The lines above and the {len(examples)} examples of the README work.")


def _run(lines: Sequence[str]) -> list[str]:
    """Runs lines as the user would. Returns their outputs. Raises `AssertionError` if one fails or prints nothing."""
    outputs = []
    for line in lines:
        done = subprocess.run(
            ["sh", "-c", f". {SHELL_FILE} && {line}"],
            cwd=PROJECT,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            timeout=2 * DEADLINE_S,
            check=False,
        )
        assert done.returncode == 0, f"{line}\nexit code {done.returncode}: {done.stdout}"
        assert done.stdout, f"{line}\nhas printed nothing"
        outputs.append(done.stdout)
    return outputs


if __name__ == "__main__":
    main()
