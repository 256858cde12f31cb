"""`python -m tools.tour`: runs the tour on this machine."""

from __future__ import annotations

import asyncio
import shutil
import signal
import sys
import tempfile
from pathlib import Path

import click

from tools.lab.display import Display
from tools.tour.invitation import invitation, show_invitation, show_lines, try_all
from tools.tour.stage import TourEnvironment, create_environment
from tools.tour.story import STEPS, run_steps, show_summary, succeeded

#: Exit codes.
FAILED, INTERRUPTED = 1, 130


@click.command(context_settings={"help_option_names": ["-h", "--help"]})
@click.option("--check", is_flag=True, help="Run the tour, verify the suggested commands, and exit.")
@click.option(
    "--keep",
    type=click.Path(path_type=Path, file_okay=False),
    help="Store data and logs in this directory, and keep it afterwards. It must be new or empty.",
)
@click.option(
    "--steps",
    type=click.IntRange(1, len(STEPS)),
    default=len(STEPS),
    help="Run only the first N steps. With --check, suggested commands are verified only if all steps run.",
)
def main(check: bool, keep: Path | None, steps: int) -> None:
    """Run a guided tour of a federation on this machine, using real processes on the loopback interface.

    Without --check, the federation keeps running afterwards until you press Ctrl-C. The exit code is 0 on success, 1 if
    a step fails, and 130 if the tour is interrupted. Data and logs are kept after a failure.
    """
    if keep is not None and keep.exists() and any(keep.iterdir()):
        raise click.BadParameter(f"{keep} is not empty; specify a new directory")
    directory = keep.resolve() if keep else Path(tempfile.mkdtemp(prefix="souverix-tour-"))
    display, code = Display(), FAILED
    try:
        code = asyncio.run(_run(directory, display, steps, check=check))
    except KeyboardInterrupt:
        code = INTERRUPTED
    finally:
        if code == FAILED:
            display.say(f"data and logs are kept in {directory}", style="bold")
        elif keep is None:
            shutil.rmtree(directory, ignore_errors=True)
    sys.exit(code)


async def _run(directory: Path, display: Display, steps: int, *, check: bool) -> int:
    interrupted = asyncio.Event()
    loop = asyncio.get_running_loop()
    for number in (signal.SIGINT, signal.SIGTERM):
        loop.add_signal_handler(number, interrupted.set)
    display.say(f"data and logs are in {directory}", style="dim")
    async with create_environment(directory, display) as set_up:
        playing = asyncio.create_task(_play(set_up, steps, check=check))
        stopping = asyncio.create_task(interrupted.wait())
        await asyncio.wait({playing, stopping}, return_when=asyncio.FIRST_COMPLETED)
        if not playing.done():
            playing.cancel()
            await asyncio.gather(playing, return_exceptions=True)
            code = INTERRUPTED
        else:
            code = playing.result()
            if not check and code == 0:
                show_invitation(set_up)
                await stopping
        stopping.cancel()
        display.say("stopping", style="dim")
    left = set_up.leftover_pids()
    if left:
        display.failed(f"these processes did not exit: {left}")
        return FAILED
    return code


async def _play(set_up: TourEnvironment, steps: int, *, check: bool) -> int:
    outcomes = await run_steps(set_up, steps)
    ok = succeeded(outcomes, steps)
    if ok and check:
        if steps == len(STEPS):
            ok = await try_all(set_up, invitation(set_up))
        else:
            show_lines(set_up)
    show_summary(set_up, outcomes)
    return 0 if ok else FAILED


if __name__ == "__main__":
    main()
