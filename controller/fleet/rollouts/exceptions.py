"""Exceptions let one policy or job change nodes despite freezes, maintenance windows and other constraints.

An exception is stored in a domain, and covers the nodes in that domain's subtree until it expires. The domain is either
the policy's or job's own domain or a descendant, so a disconnected site can grant an exception for an inherited policy.
A domain has at most one exception for each policy or job, and a new one replaces it.

An exception can also name redundancy groups whose limit it lifts. Neither kind of exception implies the other.
"""

from typing import Final, NamedTuple

from controller.fleet.desired.change_rules import ConstraintLevel, get_inherited_constraints, get_inherited_freezes
from controller.fleet.domain_rules import path_to
from controller.fleet.revisions.decisions import MAX_REASON_LENGTH
from controller.fleet.rollouts.domain_rollouts import RECORD_COLLECTIONS, DomainRollout
from controller.fleet.state_view import StateView, committed_state, get_authority_table, timestamp
from federation.events.aspects import EXISTENCE, ROLLOUT_EXCEPTION
from federation.events.codec import Write
from federation.events.identifiers import Key
from souverix.v1.rollout_pb2 import RolloutException

EXCEPTIONS: Final = "exceptions"

DEFAULT_TTL_MS: Final = 24 * 3_600_000
MAX_TTL_MS: Final = 30 * DEFAULT_TTL_MS

#: The maximum number of exceptions in a rollout's status.
MAX_LISTED: Final = 20

#: The maximum number of redundancy groups that one exception names.
MAX_GROUPS: Final = 100


class Restrictions(NamedTuple):
    """The freezes and constraints that restrict the changes of one policy or job in a domain."""

    levels: list[ConstraintLevel]
    #: When the exception that applies expires, in milliseconds since the epoch. None if no exception applies.
    exception_end_ms: int | None = None

    @property
    def has_exception(self) -> bool:
        """Whether an exception applies, in which case the nodes' own constraints are lifted too."""
        return self.exception_end_ms is not None


def exception_key(domain: str, name: str) -> Key[RolloutException]:
    """Returns the key of a domain's exception for the policy or job with the resource name `name`."""
    return Key(domain, f"{EXCEPTIONS}/{'.'.join(name.split('/')[1:])}", ROLLOUT_EXCEPTION)


def parse_exception_subject(domain: str, subject: str) -> DomainRollout | None:
    """Returns the domain rollout that an exception in `domain` applies to, or None for any other subject."""
    collection, _, name = subject.partition("/")
    match name.split("."):
        case [owner, kind, source_id] if collection == EXCEPTIONS and kind in RECORD_COLLECTIONS:
            return DomainRollout(domain, owner, f"{kind}/{source_id}")
    return None


def get_restrictions(state_view: StateView, domain: str, name: str, now_ms: int) -> Restrictions:
    """Returns the inherited freezes and constraints that restrict a policy or job, less those that an exception lifts.

    If several domains on the path have an exception, the one that lifts the most freezes applies.

    Args:
        state_view: The state to read.
        domain: The domain of the nodes to change.
        name: The resource name of the policy or job.
    """
    path = path_to(state_view, domain)
    active_exceptions = [
        exception
        for ancestor in path
        if (write := _find_exception(state_view, ancestor, name))
        and (exception := write.body()).freeze_domain in path
        and now_ms < exception.expire_time.ToMilliseconds()
    ]
    if not active_exceptions:
        return Restrictions(get_inherited_constraints(state_view, domain))
    widest = min(active_exceptions, key=lambda exception: path.index(exception.freeze_domain))
    return Restrictions(
        get_inherited_freezes(state_view, domain, widest.freeze_domain), widest.expire_time.ToMilliseconds()
    )


def get_excepted_groups(state_view: StateView, domain: str, name: str, now_ms: int) -> set[str]:
    """Returns the names of the redundancy groups whose limit a policy or job may ignore in a domain.

    See `get_restrictions` for the arguments.
    """
    return {
        group
        for ancestor in path_to(state_view, domain)
        if (write := _find_exception(state_view, ancestor, name)) and now_ms < write.body().expire_time.ToMilliseconds()
        for group in write.body().groups
    }


def get_exception_end_times(state_view: StateView, domain: str) -> dict[str, int]:
    """Maps each policy and job that has an exception on a domain's path to the time when its last exception expires.

    Policies and jobs are identified by resource name. Times are in milliseconds since the epoch, and may have passed.
    """
    end_times_ms: dict[str, int] = {}
    for ancestor in path_to(state_view, domain):
        for subject in committed_state(state_view).iter_subjects(ancestor, EXCEPTIONS):
            domain_rollout = parse_exception_subject(ancestor, subject)
            if domain_rollout and (exception := ROLLOUT_EXCEPTION.read(state_view, ancestor, subject)):
                end_times_ms[domain_rollout.name] = max(
                    end_times_ms.get(domain_rollout.name, 0), exception.expire_time.ToMilliseconds()
                )
    return end_times_ms


def list_exceptions(state_view: StateView, domain_rollout: DomainRollout) -> list[RolloutException]:
    """Returns up to `MAX_LISTED` exceptions in the subtree of `domain_rollout.domain`, including expired ones.

    The exception that expires last comes first.
    """
    tree, subject = get_authority_table(state_view), exception_key(domain_rollout.domain, domain_rollout.name).subject
    domains = {domain_rollout.domain, *committed_state(state_view).domains_of_subject.get(subject, ())}
    exceptions = [
        RolloutException(
            reason=write.body().reason[:MAX_REASON_LENGTH],
            expire_time=timestamp(write.body().expire_time.ToMilliseconds()),
            freeze_domain=write.body().freeze_domain,
            groups=[group[:MAX_REASON_LENGTH] for group in write.body().groups[:MAX_GROUPS]],
            domain=domain,
            principal=write.principal,
        )
        for domain in sorted(domains)
        if tree.is_within(domain, domain_rollout.domain)
        and (write := _find_exception(state_view, domain, domain_rollout.name))
    ]
    exceptions.sort(key=lambda exception: -exception.expire_time.ToMilliseconds())
    return exceptions[:MAX_LISTED]


def _find_exception(state_view: StateView, domain: str, name: str) -> Write[RolloutException] | None:
    """Returns the write of a domain's exception for a policy or job, even if it has expired, or None.

    An exception that was granted to a deleted job does not apply to a new job with the same name.
    """
    write = state_view.winner(exception_key(domain, name))
    if write is None or not (exception := write.body()).HasField("job_create_time"):
        return write
    owner, _, subject = name.removeprefix("domains/").partition("/")
    existence = EXISTENCE.read(state_view, owner, subject)
    is_same_job = existence is not None and (
        existence.time.ToMilliseconds() == exception.job_create_time.ToMilliseconds()
    )
    return write if is_same_job else None
