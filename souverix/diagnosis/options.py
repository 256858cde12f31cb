"""Options and output shared by the controller's and the agent's `doctor` and `support-bundle` commands."""

import json
import sys
from collections.abc import Sequence
from pathlib import Path

import click

from souverix.diagnosis.findings import Finding, as_document, as_text, first_failure
from souverix.diagnosis.support_bundle import MAX_LOGS
from souverix.diagnosis.walk import DEFAULT_TIMEOUT_S
from souverix.settings.options import combined, option


def _validate_log_files(_context: object, _option: object, files: Sequence[Path]) -> list[str]:
    if len(files) >= MAX_LOGS:
        raise click.BadParameter(f"specify at most {MAX_LOGS - 1} log files")
    return [str(file.absolute()) for file in files]


_timeout_option = option(
    "--timeout SECONDS",
    "Timeout for each check.",
    "timeout_s",
    type=click.FloatRange(min=0, min_open=True, max=3600),
    default=DEFAULT_TIMEOUT_S,
)

out_option = option(
    "--out FILE",
    "Output file, which must not exist yet. Default: souverix-support-TIME.tar.gz.",
    type=click.Path(path_type=Path, dir_okay=False),
)

doctor_options = combined(_timeout_option, option("--json", "Print the results as JSON.", "as_json"))

bundle_options = combined(
    out_option,
    option(
        "--log FILE",
        "Log file to include, if the service does not log to the systemd journal. Repeatable.",
        "logs",
        type=click.Path(path_type=Path, exists=True, dir_okay=False),
        multiple=True,
        callback=_validate_log_files,
    ),
    _timeout_option,
)


def show_and_exit(findings: Sequence[Finding], as_json: bool) -> None:
    """Prints the findings and exits, with code 1 if any check failed."""
    click.echo(json.dumps(as_document(findings), indent=2) if as_json else as_text(findings))
    sys.exit(first_failure(findings) is not None)
