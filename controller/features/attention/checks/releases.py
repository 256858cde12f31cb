"""Detects releases that failed a node's pinned-signer check, and artifacts that are held back or missing content."""

from collections.abc import Iterable, Iterator

from controller.features.attention.conditions import AttentionKind, CheckResult, Condition
from controller.features.attention.node_check import CheckedNode, node_check
from controller.features.attention.state_check import CheckContext, Tracker, subject_check
from controller.fleet.attention.rules import Severity
from controller.fleet.lifecycle.stages import LifecycleStage
from controller.fleet.state_view import committed_state, get_authority_table, is_retired, optional_ms
from controller.fleet.supply.missing_content import (
    UPLOADS,
    describe_missing,
    missing_content,
    parse_upload_subject,
    upload_command,
)
from controller.fleet.supply.release_index import ReleaseIndex
from controller.sync.content.upstream import find_upstream_content
from federation.events.aspects import ARTIFACT, ARTIFACT_CONTENT, EXISTENCE, RELEASE_CLAIM
from federation.state.applied import AppliedCommit, Topic, listens_to
from souverix.v1 import attention_pb2

RELEASE_REJECTED = AttentionKind(
    attention_pb2.ATTENTION_KIND_RELEASE_REJECTED,
    weight=20,
    title="{id} rejected a release",
    group_title="{count} nodes in {domain} rejected a release",
)


@node_check(
    # Report even during maintenance and without drift, because the controller that sent the release could use either to
    # hide the rejection.
    stages=frozenset(LifecycleStage) - {LifecycleStage.RETIRED},
    candidates=lambda fleet: fleet.column("release_rejected"),
)
def check_rejected_release(node: CheckedNode) -> Iterator[Condition]:
    """Reports the release that the node rejected most recently."""
    rejections = [
        (optional_ms(state.verification.rejected, "reject_time") or 0, state.name, state.verification.rejected)
        for state in node.report.components
        if state.verification.HasField("rejected")
    ]
    if rejections:
        rejected_ms, component, rejection = max(rejections, key=lambda entry: entry[0])
        message = f"the node rejected {component} {rejection.version}: {rejection.reason}"
        # The node's clock may be wrong, so cap this at the time the report took effect.
        report_ms = node.report_ms or 0
        since_ms = min(report_ms, rejected_ms or report_ms)
        yield node.condition(RELEASE_REJECTED, since_ms, message, severity=Severity.HIGH)


ARTIFACT_HELD_BACK = AttentionKind(
    attention_pb2.ATTENTION_KIND_ARTIFACT_HELD_BACK,
    weight=12,
    title="An artifact in {domain} is blocked",
    group_title="{count} artifacts in {domain} are blocked",
    group_next_step="get artifacts --domain {domain}",
    has_start_time=False,
)


class HeldBackArtifactTracker(Tracker):
    """Tracks artifacts that are held back. A source is a domain that has artifacts."""

    @listens_to(Topic.AUTHORITY_CHANGES, "artifacts/", "releases/")
    def affected_sources(self, applied: AppliedCommit) -> Iterable[str]:
        """Returns the domains whose artifacts a commit may have affected."""
        keys = applied.select_resources(("artifacts/", "releases/"), ARTIFACT, EXISTENCE, RELEASE_CLAIM)
        changed_domains = {key.domain for key in keys}
        table = get_authority_table(self.state_view)
        return self._find_domains_with_artifacts(table.list_related(changed_domains | applied.authority_domains))

    def all_sources(self, context: CheckContext) -> Iterable[str]:
        """Returns all domains that have artifacts."""
        return self._find_domains_with_artifacts(get_authority_table(self.state_view).records)

    def _find_domains_with_artifacts(self, domains: Iterable[str]) -> list[str]:
        state = committed_state(self.state_view)
        return [domain for domain in domains if any(state.iter_subjects(domain, "artifacts"))]

    def evaluate(self, context: CheckContext, source: str) -> CheckResult:
        """Reports the artifacts in domain `source` whose version conflicts with another release."""
        if is_retired(self.state_view, source):
            return CheckResult()
        index = ReleaseIndex(self.state_view)
        conditions = (
            Condition(
                ARTIFACT_HELD_BACK,
                source,
                artifact.subject,
                Severity.MEDIUM,
                context.now_ms,
                f"{reason}; delete this artifact and publish its content under a different version",
                f"souverixctl describe artifact {source}/{artifact.subject.partition('/')[2]}",
            )
            for artifact in index.all_artifacts(source)
            if artifact.exists and (reason := index.claim_conflict_reason(artifact.claim))
        )
        return CheckResult(tuple(conditions))


ARTIFACT_CONTENT_MISSING = AttentionKind(
    attention_pb2.ATTENTION_KIND_ARTIFACT_CONTENT_MISSING,
    weight=15,
    title="Content of artifact {id} is missing",
    group_title="{count} artifacts in {domain} have missing content",
    group_next_step="get artifacts --domain {domain}",
    has_start_time=False,
)


@subject_check("artifacts")
def check_artifact_content(context: CheckContext, domain: str, subject: str) -> CheckResult:
    """Reports uploaded content that a controller has lost, until it is uploaded again or the artifact is deleted."""
    return _report_missing_content(context, domain, subject, (domain, subject))


@subject_check(UPLOADS)
def check_inherited_artifact_content(context: CheckContext, domain: str, subject: str) -> CheckResult:
    """Reports the content of an ancestor's artifact that the controller of `domain` has lost."""
    record = ARTIFACT_CONTENT.read(context.state_view, domain, subject)
    artifact = parse_upload_subject(subject)
    is_inherited = get_authority_table(context.state_view).is_within(domain, artifact[0])
    if record is None or not record.missing_digests or not is_inherited:
        return CheckResult()
    return _report_missing_content(context, domain, subject, artifact)


def _report_missing_content(context: CheckContext, domain: str, subject: str, artifact: tuple[str, str]) -> CheckResult:
    missing = missing_content(context.state_view, *artifact, domain)
    if not missing:
        return CheckResult()
    message = describe_missing(*artifact, missing)
    exportable_digests = find_upstream_content(context.state_view, *artifact, domain).beyond_air_gap
    if all(content.digest in exportable_digests for content in missing):
        message += ", or import a bundle that its parent has exported with --full"
    condition = Condition(
        ARTIFACT_CONTENT_MISSING,
        domain,
        subject,
        Severity.HIGH,
        context.now_ms,
        message,
        upload_command(*artifact),
        about=artifact[1].partition("/")[2],
    )
    return CheckResult((condition,))
