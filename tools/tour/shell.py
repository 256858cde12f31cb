"""Formats and runs command lines as a user would type them in the project directory."""

from __future__ import annotations

import asyncio
import os
import shlex
import sys
from pathlib import Path

from souverix.trust.identity import Kind
from tools.tour.stage import WAIT_S, TourEnvironment, administrator, expect

#: The project's directory, in which the command lines are run.
PROJECT = Path(__file__).resolve().parent.parent.parent


def display_path(path: Path) -> str:
    """The path of a program or file, relative to the project's directory if possible, and quoted for the shell."""
    return shlex.quote(str(path.relative_to(PROJECT) if path.is_relative_to(PROJECT) else path))


def program(name: str) -> str:
    """The path of a program of the project."""
    return display_path(Path(sys.executable).parent / name)


def certificate(stage: TourEnvironment, domain: str) -> Path:
    """Directory with the certificate of a domain's administrator."""
    user = administrator(domain).removeprefix("user:")
    return stage.federation.certificates.leaf(domain, Kind.USER, user)


def souverixctl(stage: TourEnvironment, domain: str) -> str:
    """Returns the command prefix with which a domain's administrator calls the domain's controller."""
    tls = display_path(certificate(stage, domain))
    return f"{program('souverixctl')} --server {stage.federation.server(domain)} --tls {tls}"


async def run(text: str) -> tuple[int, str]:
    """Runs a command line. Returns its exit code and its output."""
    process = await asyncio.create_subprocess_shell(
        text,
        cwd=PROJECT,
        stdin=asyncio.subprocess.DEVNULL,
        stdout=asyncio.subprocess.PIPE,
        stderr=asyncio.subprocess.STDOUT,
        env={**os.environ, "NO_COLOR": "1"},
    )
    try:
        output, _ = await asyncio.wait_for(process.communicate(), WAIT_S)
    except TimeoutError:
        process.kill()
        await process.wait()
        return 1, f"timed out after {WAIT_S:g} s"
    return process.returncode or 0, output.decode(errors="replace").strip()


async def run_checked(stage: TourEnvironment, text: str, *, quiet: bool = False) -> str:
    """Runs a command line and returns its output. Raises `StepFailed` if it fails.

    Shows the line and its output, unless `quiet` is set.
    """
    if not quiet:
        stage.display.command(text)
    with stage.display.waiting(text.partition(" --tls ")[0]):
        ended, output = await run(text)
    expect(ended == 0, f"{text}\nexit code {ended}: {output[-600:]}")
    if not quiet:
        stage.display.say(output, style="dim")
    return output
