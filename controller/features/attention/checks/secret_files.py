"""Detects secrets that every user of a node can read."""

from collections.abc import Iterator

from controller.features.attention.conditions import AttentionKind, Condition
from controller.features.attention.node_check import MEASUREMENTS_AND_POLICIES, CheckedNode, node_check
from controller.fleet.attention.rules import Severity
from controller.fleet.lifecycle.stages import LifecycleStage
from controller.fleet.state_view import summarize_names
from controller.fleet.twin.secret_files import iter_exposed_files
from souverix.v1 import attention_pb2

MAX_LISTED_FILES = 16

SECRET_FILE_EXPOSED = AttentionKind(
    attention_pb2.ATTENTION_KIND_SECRET_FILE_EXPOSED,
    weight=15,
    title="Other users of {id} may be able to read a secret",
    group_title="{count} nodes in {domain} may expose secrets to their other users",
    has_start_time=False,
)


@node_check(
    stages=frozenset(LifecycleStage) - {LifecycleStage.RETIRED},
    candidates=lambda fleet: fleet.column("exposes_secrets"),
    ignores=MEASUREMENTS_AND_POLICIES,
)
def check_secret_files(node: CheckedNode) -> Iterator[Condition]:
    """Reports the files with secrets that are world-readable, and those whose mode the node does not report."""
    files = list(iter_exposed_files(node.report))
    problems = []
    if paths := [file.path for file in files if file.path]:
        problems.append(
            f"secrets are world-readable in {summarize_names(paths, MAX_LISTED_FILES)}; the component's next update "
            "restricts the file, or you can give it to the application's group and run `chmod o-r`"
        )
    if components := [file.component for file in files if not file.path]:
        problems.append(
            f"the configuration of {summarize_names(components, MAX_LISTED_FILES)} contains secrets, and release "
            "0.1.0 leaves its file world-readable by default; upgrade the agent and the updater service"
        )
    if problems:
        severity = Severity.HIGH if paths else Severity.MEDIUM
        yield node.condition(SECRET_FILE_EXPOSED, node.report_ms or 0, "; ".join(problems), severity=severity)
