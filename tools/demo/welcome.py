"""The screen that the demo prints when it is ready. It suggests only commands that work on this machine."""

import re
import shutil
import subprocess
import textwrap

import click

from tools.demo.federation import HOST_NODE, REGION
from tools.demo.sample_data import ROLLOUT
from tools.demo.shell import ENV_FILE
from tools.lab.processes import is_installed

#: The oldest Go that builds the grpcurl version in `tools/install.py`.
MIN_GO_VERSION = (1, 25)

_GRPCURL_COMMAND = (
    "grpcurl -servername $SERVER_NAME -cacert $CERTS/roots.pem \\\n"
    "  -cert $CERTS/identity.pem -key $CERTS/identity.pem $ADDR list"
)


def suggest_commands(*, uses_etcd: bool) -> list[str]:
    """Returns the commands to try, for a shell that has sourced `ENV_FILE`."""
    return [
        f"souverixctl --context {REGION} get controllers",
        "souverixctl get attention",
        f"souverixctl command run-script {HOST_NODE} --script disk --read-only --wait",
        f"souverixctl logs {HOST_NODE}",
        f"souverixctl rollout status {ROLLOUT}",
        *(["demo failover"] if uses_etcd else []),
        *([_GRPCURL_COMMAND] if is_installed("grpcurl") else []),
    ]


def format_screen(console_url: str, *, uses_etcd: bool) -> str:
    """Returns the welcome text, which fits a terminal of 24 lines."""
    log = "Event logs are in etcd." if uses_etcd else "Event logs are in SQLite, so there is no leader failover."
    commands = textwrap.indent("\n".join([f". {ENV_FILE}", *suggest_commands(uses_etcd=uses_etcd)]), "  ")
    paragraphs = [
        f"The federation is up, with mTLS and RBAC. {log}",
        f"Console: {click.style(console_url, bold=True)}",
        "In another terminal, in this directory:",
        commands,
        *([] if is_installed("grpcurl") else [_explain_grpcurl_installation()]),
        "README.md walks through a partition and an air gap. Ctrl-C stops everything.",
    ]
    return "\n\n".join(paragraphs)


def _explain_grpcurl_installation() -> str:
    if _detect_go_version() >= MIN_GO_VERSION:
        return "To call the API with grpcurl, first build it into .tools/bin:\n  python tools/install.py grpcurl"
    return (
        "To call the API with grpcurl, first unpack a release into .tools/bin:\n"
        "  https://github.com/fullstorydev/grpcurl/releases"
    )


def _detect_go_version() -> tuple[int, ...]:
    """Returns the major and minor version of the Go on PATH, or an empty tuple if there is none."""
    if (go := shutil.which("go")) is None:
        return ()
    output = subprocess.run([go, "version"], capture_output=True, text=True, check=False).stdout
    match = re.search(r"\bgo(\d+)\.(\d+)", output)
    return tuple(map(int, match.groups())) if match else ()
