"""Releases that nodes have refused by their pinned signers, and artifacts that have lost their version or content."""

from __future__ import annotations

from collections.abc import Iterable, Iterator

from controller.features.attention.conditions import AttentionKind, CheckResult, Condition
from controller.features.attention.fact_check import CheckContext, Tracker, subject_check
from controller.features.attention.node_check import (
    CheckedNode,
    node_check,
)
from controller.fleet.attention.rules import Severity
from controller.fleet.facts import committed_state, get_authority_table, is_retired, optional_ms
from controller.fleet.lifecycle.stages import LifecycleStage
from controller.fleet.supply.missing_content import (
    describe_missing,
    missing_content,
    upload_command,
)
from controller.fleet.supply.release_index import ReleaseIndex
from federation.events.aspects import ARTIFACT, EXISTENCE, RELEASE_CLAIM
from federation.state.applied import AppliedCommit
from souverix.v1 import attention_pb2

RELEASE_REJECTED = AttentionKind(
    attention_pb2.ATTENTION_KIND_RELEASE_REJECTED,
    weight=20,
    title="{id} has refused a release",
    group="{count} nodes of {domain} have refused a release",
)


@node_check(
    # Also in maintenance and without drift: the controller that sent the release decides both.
    stages=frozenset(LifecycleStage) - {LifecycleStage.RETIRED},
    candidates=lambda fleet: fleet.column("release_rejected"),
)
def check_rejected_release(node: CheckedNode) -> Iterator[Condition]:
    """Names the newest refusal of the node."""
    refusals = [
        (
            optional_ms(each.verification.rejected, "reject_time") or 0,
            each.name,
            each.verification.rejected,
        )
        for each in node.report.components
        if each.verification.HasField("rejected")
    ]
    if refusals:
        refuse_ms, component, refused = max(refusals, key=lambda each: each[0])
        message = (
            f"was told to install {component} {refused.version}, and refused: {refused.reason}"
        )
        # The node's clock may be wrong, so this is limited to the time when the report took effect.
        report_ms = node.report_ms or 0
        since_ms = min(report_ms, refuse_ms or report_ms)
        yield node.condition(RELEASE_REJECTED, since_ms, message, severity=Severity.HIGH)


ARTIFACT_HELD_BACK = AttentionKind(
    attention_pb2.ATTENTION_KIND_ARTIFACT_HELD_BACK,
    weight=12,
    title="An artifact of {domain} is held back",
    group="{count} artifacts of {domain} are held back",
    group_step="get artifacts --domain {domain}",
    dated=False,
)


class HeldBackArtifacts(Tracker):
    """Its sources are the domains that have artifacts."""

    def touched(self, applied: AppliedCommit) -> Iterable[str]:
        """See `Tracker.touched`."""
        if applied.authority_changed:
            return self.everything()
        keys = applied.of(ARTIFACT, EXISTENCE, RELEASE_CLAIM)
        changed = {
            key.domain for key in keys if key.subject.startswith(("artifacts/", "releases/"))
        }
        table = get_authority_table(self.facts)
        return self._with_artifacts(
            {below for each in changed for below in (each, *table.subtree_of(each))}
        )

    def everything(self) -> Iterable[str]:
        """See `Tracker.everything`."""
        return self._with_artifacts(get_authority_table(self.facts).records)

    def _with_artifacts(self, domains: Iterable[str]) -> list[str]:
        state = committed_state(self.facts)
        return [each for each in domains if any(state.subjects_of(each, "artifacts"))]

    def evaluate(self, context: CheckContext, source: str) -> CheckResult:
        """See `Tracker.evaluate`."""
        if is_retired(self.facts, source):
            return CheckResult()
        index = ReleaseIndex(self.facts)
        conditions = (
            Condition(
                ARTIFACT_HELD_BACK,
                source,
                each.subject,
                Severity.MEDIUM,
                context.now_ms,
                f"{reason}: delete this artifact, and give its content another version",
                f"souverixctl describe artifact {source}/{each.subject.partition('/')[2]}",
            )
            for each in index.all_artifacts(source)
            if each.exists and (reason := index.why_held_back(each.claim))
        )
        return CheckResult(tuple(conditions))


ARTIFACT_CONTENT_MISSING = AttentionKind(
    attention_pb2.ATTENTION_KIND_ARTIFACT_CONTENT_MISSING,
    weight=15,
    title="Content of artifact {id} is missing",
    group="{count} artifacts of {domain} have missing content",
    group_step="get artifacts --domain {domain}",
    dated=False,
)


@subject_check("artifacts")
def check_artifact_content(context: CheckContext, domain: str, subject: str) -> CheckResult:
    """Finds uploaded content that a controller has lost. Uploading it again or deleting the artifact ends the item."""
    missing = missing_content(context.facts, domain, subject)
    if not missing:
        return CheckResult()
    condition = Condition(
        ARTIFACT_CONTENT_MISSING,
        domain,
        subject,
        Severity.HIGH,
        context.now_ms,
        describe_missing(domain, subject, missing),
        upload_command(domain, subject),
    )
    return CheckResult((condition,))
