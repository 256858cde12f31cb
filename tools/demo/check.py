"""`make demo CHECK=1`: verifies the sample data, and runs every command that the demo and its guides suggest."""

from __future__ import annotations

import contextlib
import os
import re
import subprocess
import tempfile
from collections.abc import Sequence
from pathlib import Path

import click
import httpx

from souverix.console.pages.heat_map import count_drifting
from souverix.v1 import domain_pb2
from tools.demo.federation import HOST_NODE, ISLAND, ROOT, TREE, ZONE, Demo
from tools.demo.sample_data import ADVISORY, ROLLOUT, VIEWER, ctl
from tools.demo.shell import ENV_FILE, PROJECT
from tools.demo.transcripts import Step, sessions_in
from tools.lab.processes import find_program
from tools.lab.waiting import DEADLINE_S, eventually

#: The README runs twice, because its commands must be repeatable.
PAGES = ("README.md", "README.md", "docs/start/quick-start.md")

#: The terminal on which the pages' output was captured. The CLI fits its tables to the width.
TERMINAL = {"COLUMNS": "110", "TERM": "dumb", "NO_COLOR": "1"}


def check_demo(demo: Demo, suggestions: Sequence[str]) -> None:
    """Checks the sample data, the commands in `suggestions`, and `PAGES`. Raises `AssertionError` on a failure.

    Commands run back to back and are never retried, as when a user pastes them.
    """
    eventually(lambda: _check_sample_data(demo))
    home = httpx.get(demo.console_url(), follow_redirects=True, timeout=DEADLINE_S, trust_env=False)
    assert ISLAND in home.text, f"the console does not show the fleet: HTTP {home.status_code}"

    sessions = [[Step(command)] for command in suggestions]
    for page in PAGES:
        found = sessions_in((PROJECT / page).read_text())
        assert found, f"{page} has no console blocks"
        sessions += found

    variables = demo.federation.directory / "variables.sh"
    variables.touch()
    differences = []
    for session in sessions:
        if missing := _missing_program(demo, session):
            click.echo(f"Skipped because {missing} is not available: {session[0].command}")
            assert "CI" not in os.environ, f"CI must provide {missing}"
            continue
        for step in session:
            output = _run(step.command, variables)
            # The pages show a federation on etcd.
            shows_other_backend = not demo.uses_etcd and "etcd" in step.shown
            if not (shows_other_backend or step.matches(output)):
                differences.append(f"$ {step.command}\n{output}--- expected:\n{step.shown}")
    assert not differences, "\n\n".join(["the documented output is out of date:", *differences])

    processes = demo.federation.processes.values()
    exited = [running.name for running in processes if running.process.poll() is not None]
    assert not exited, f"these processes exited unexpectedly: {', '.join(exited)}"
    click.echo("The sample data, the README and the quick start passed the check.")


def _check_sample_data(demo: Demo) -> None:
    summaries = domain_pb2.ListDomainsRequest(
        domain=ROOT, include_subtree=True, view=domain_pb2.DOMAIN_VIEW_SUMMARY
    )
    with demo.federation.client(ROOT, VIEWER) as client:
        domains = client.fetch_all(summaries).domains
    heat_map = {domain.id: count_drifting(domain, "configuration") for domain in domains}
    assert all(heat_map.get(plan.domain) for plan in TREE), f"the heat map has gaps: {heat_map}"

    for domain in (ROOT, ZONE, ISLAND):
        found = ctl(f"--context {domain} get vulnerabilities")
        assert re.search(rf"{ADVISORY} +HIGH +AFFECTED", found), f"no advisory at {domain}: {found}"

    status = ctl(f"rollout status {ROLLOUT}")
    assert re.search(rf"{ZONE}-n\d+ .* SOAKING", status), f"no node has been updated: {status}"
    assert f"node={HOST_NODE}" in ctl(f"logs {HOST_NODE}"), f"{HOST_NODE} has no log"


def _missing_program(demo: Demo, session: Sequence[Step]) -> str | None:
    commands = "\n".join(step.command for step in session)
    if "demo failover" in commands and not demo.uses_etcd:
        return "etcd"
    if "grpcurl" in commands:
        try:
            find_program("grpcurl")
        except FileNotFoundError:
            return "grpcurl"
    return None


def _run(command: str, variables: Path) -> str:
    """Runs a command on a terminal, and returns its standard output. Shell variables persist in `variables`."""
    script = f'. "$0"\n. {ENV_FILE}\n{command}\nexport -p > "$0"'
    reader, terminal = os.openpty()
    output = b""
    with tempfile.TemporaryFile("w+") as errors:
        with subprocess.Popen(
            ["timeout", str(2 * DEADLINE_S), "sh", "-aec", script, variables],
            cwd=PROJECT,
            env=os.environ | TERMINAL,
            stdin=subprocess.DEVNULL,
            stdout=terminal,
            stderr=errors,
        ) as shell:
            os.close(terminal)
            # Reading fails with EIO once the command has closed the terminal.
            with os.fdopen(reader, "rb", buffering=0) as screen, contextlib.suppress(OSError):
                while chunk := screen.read(4096):
                    output += chunk
        errors.seek(0)
        text = output.decode().replace("\r\n", "\n")
        assert shell.returncode == 0, (
            f"$ {command}\n{text}{errors.read()}exit code {shell.returncode}"
        )
    return text
