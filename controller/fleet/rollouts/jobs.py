"""Reads jobs, and checks the approval and the constraints that can delay them."""

import hashlib
from typing import Final, NamedTuple

from controller.fleet.desired.change_rules import ConstraintLevel
from controller.fleet.revisions.decisions import JOB_UID_PREFIX, DecisionLog, RolloutId, read_decisions
from controller.fleet.revisions.sites import find_site, read_clearance_ms
from controller.fleet.revocation.issuers import is_revoked
from controller.fleet.rollouts.exceptions import Restrictions, get_restrictions
from controller.fleet.skew.removed_features import explain_removed_action
from controller.fleet.state_view import StateView, exists, get_authority_table
from federation.events.aspects import EXISTENCE, JOB
from federation.events.features import is_understood
from federation.events.identifiers import Key
from souverix.internal.v1.records_pb2 import IssuerCertificate
from souverix.unknown_fields import serialize_canonical
from souverix.v1 import job_pb2, node_pb2

DAY_MS: Final = 86_400_000
DEFAULT_TTL_MS: Final = 7 * DAY_MS
MAX_TTL_MS: Final = 365 * DAY_MS


class Job(NamedTuple):
    """A job as one domain sees it."""

    name: str
    spec: job_pb2.JobSpec
    author: str
    create_ms: int
    #: Includes a digest of the spec and the creation time, so that no other job with this name inherits an approval.
    rollout: RolloutId
    decisions: DecisionLog
    #: The air-gapped site that contains the domain, or an empty string.
    site: str
    #: When the job passed the waves of that site, or else of the connected domains. None if it has not.
    passed_ms: int | None
    #: Whether the site must wait until the job has passed the waves of the connected domains.
    is_withheld: bool
    #: The certificate with which `author` created the job, if any.
    issuer_certificate: IssuerCertificate | None
    #: Whether that certificate is revoked, so that the job must start on no further node.
    is_revoked: bool

    @property
    def expire_ms(self) -> int:
        """The deadline, in milliseconds since the epoch."""
        return self.create_ms + min(self.spec.ttl.ToMilliseconds() or DEFAULT_TTL_MS, MAX_TTL_MS)

    @property
    def revision(self) -> str:
        """An ID that changes with each retry."""
        return f"{self.rollout.revision}-{self.decisions.retries}"

    def has_expired(self, now_ms: int) -> bool:
        """Returns whether the job's deadline has passed according to either the local clock or the owning domain's
        clock.

        The owning domain marks a job as stable at its deadline. A controller with a slower clock must treat the job as
        expired, not as cleared to run on all remaining nodes.
        """
        return max(now_ms, self.decisions.stable_ms or 0, self.passed_ms or 0) >= self.expire_ms


def read_job(state_view: StateView, name: str, domain: str = "") -> Job | None:
    """Returns the named job as seen from `domain` (by default, the job's own domain), or None if it does not exist."""
    owner, _, subject = name.removeprefix("domains/").partition("/")
    write = state_view.winner(Key(owner, subject, JOB))
    if write is None or not exists(state_view, owner, subject):
        return None
    spec, existence = write.body(), EXISTENCE.require(state_view, owner, subject)
    create_ms = existence.time.ToMilliseconds()
    digest = hashlib.sha256(b"%d %b" % (create_ms, serialize_canonical(spec)))
    rollout = RolloutId(owner, subject.partition("/")[2], JOB_UID_PREFIX + digest.hexdigest()[:32])
    decisions = read_decisions(state_view, rollout, domain)
    passed_ms, is_withheld = decisions.stable_ms, False
    if site := find_site(get_authority_table(state_view), owner, domain):
        is_withheld = passed_ms is None and read_clearance_ms(state_view, rollout, owner) is None
        passed_ms = read_clearance_ms(state_view, rollout, site)
    return Job(
        name,
        spec,
        write.principal,
        create_ms,
        rollout,
        decisions,
        site,
        passed_ms,
        is_withheld,
        existence.issuer_certificate if existence.HasField("issuer_certificate") else None,
        is_revoked(state_view, existence.issuer_certificate),
    )


def why_revoked(job: Job) -> str:
    """Explains that the certificate of a job's author is revoked. Returns an empty string if it is not."""
    return f"the certificate with which {job.author} created the job is revoked" if job.is_revoked else ""


def why_unapproved(job: Job) -> str:
    """Returns why a job is waiting for approval, or an empty string if it is not."""
    is_waiting = job.spec.strategy.needs_approval and job.decisions.approval is None
    return "a user other than the author must approve the job" if is_waiting else ""


def why_unsupported(job: Job) -> str:
    """Returns why this release cannot run a job, or an empty string. An unknown field could narrow its selection."""
    if is_understood(job.spec):
        return ""
    return explain_removed_action(job.spec.action) or "the job needs a newer controller"


def get_job_restrictions(state_view: StateView, job: Job, domain: str, now_ms: int) -> Restrictions:
    """Returns the constraints, freezes, missing approvals and revocations that block a job in a domain at `now_ms`."""
    restrictions = get_restrictions(state_view, domain, job.name, now_ms)
    if reason := why_unsupported(job) or why_revoked(job) or why_unapproved(job):
        restrictions.levels.append(ConstraintLevel(job.name, node_pb2.Constraints(), blocker=reason))
    return restrictions


def job_for_key(key: Key) -> tuple[str, str] | None:
    """Returns the domain and ID of the job that a key belongs to, or None for unrelated keys."""
    collection, _, name = key.subject.partition("/")
    match collection, name.split("."):
        case "jobs", _:
            return key.domain, name
        case "revisions", [job_id, uid] if uid.startswith(JOB_UID_PREFIX):
            return key.domain, job_id
        case "stops", [owner, job_id, uid] if uid.startswith(JOB_UID_PREFIX):
            return owner, job_id
    return None
