"""The options and the output that `doctor` and `support-bundle` of controllers and nodes share."""

from __future__ import annotations

import json
import sys
from collections.abc import Sequence
from pathlib import Path

import click

from souverix.diagnosis.findings import Finding, as_document, as_text, first_failure
from souverix.diagnosis.support_bundle import MAX_LOGS
from souverix.diagnosis.walk import DEFAULT_TIMEOUT_S
from souverix.settings.options import combined, option


def _log_files(_context: object, _option: object, files: Sequence[Path]) -> list[str]:
    if len(files) >= MAX_LOGS:
        raise click.BadParameter(f"give at most {MAX_LOGS - 1}")
    return [str(each.absolute()) for each in files]


_timeout_option = option(
    "--timeout SECONDS",
    "Longest wait in one step.",
    "timeout_s",
    type=click.FloatRange(min=0, min_open=True, max=3600),
    default=DEFAULT_TIMEOUT_S,
)

out_option = option(
    "--out FILE",
    "File to write; it must not exist. [souverix-support-TIME.tar.gz]",
    type=click.Path(path_type=Path, dir_okay=False),
)

doctor_options = combined(
    _timeout_option, option("--json", "For programs: one JSON document.", "as_json")
)

bundle_options = combined(
    out_option,
    option(
        "--log FILE",
        "The program's log, if systemd does not keep it. May be repeated.",
        "logs",
        type=click.Path(path_type=Path, exists=True, dir_okay=False),
        multiple=True,
        callback=_log_files,
    ),
    _timeout_option,
)


def show_and_exit(findings: Sequence[Finding], as_json: bool) -> None:
    """Prints the findings, and ends the program: with 1 if a step has failed."""
    click.echo(json.dumps(as_document(findings), indent=2) if as_json else as_text(findings))
    sys.exit(first_failure(findings) is not None)
