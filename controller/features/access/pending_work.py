"""Finds the unfinished commands and jobs of users who lose their access, so that the response can name them."""

from collections.abc import Callable, Iterator
from itertools import chain
from typing import Final, NamedTuple

from controller.auth.caller import Caller
from controller.fleet.commands.cancellations import read_cancellations
from controller.fleet.rollouts.domain_rollouts import DomainRollout
from controller.fleet.rollouts.jobs import Job, read_job
from controller.fleet.state_view import get_resource_name
from controller.replica.replica import Replica
from controller.scheduling.sliced_scan import iter_in_slices
from controller.scheduling.steady_clock import wall_clock_ms
from federation.events.aspects import COMMAND
from federation.events.identifiers import Key
from federation.state.state import FederationState
from souverix.internal.v1.records_pb2 import IssuerCertificate
from souverix.v1.command_pb2 import Action, PendingWork
from souverix.v1.rollout_pb2 import ROLLOUT_STATE_COMPLETED

#: The maximum length of `PendingWork.items`.
MAX_ITEMS: Final = 100


class IssuedWork(NamedTuple):
    """An unfinished job, or the unfinished part of a command in one domain."""

    name: str
    domain: str
    action: Action
    principal: str
    certificate: IssuerCertificate


async def find_pending_work(replica: Replica, caller: Caller, is_affected: Callable[[IssuedWork], bool]) -> PendingWork:
    """Returns the unfinished jobs and commands for which `is_affected` is true, and which the caller may read."""
    is_visible = replica.authorizer.build_visibility_predicate(caller)
    pending_work, names = PendingWork(), set[str]()
    async for work in iter_in_slices(chain(_iter_jobs(replica.state), _iter_commands(replica.state))):
        if work is not None and work.name not in names and is_affected(work) and is_visible(work.domain):
            names.add(work.name)
            if len(names) <= MAX_ITEMS:
                action = work.action.WhichOneof("action")
                pending_work.items.add(name=work.name, principal=work.principal, action=action)
    pending_work.omitted_count = len(names) - len(pending_work.items)
    return pending_work


def _iter_jobs(state: FederationState) -> Iterator[IssuedWork | None]:
    """Yields the unfinished jobs. Yields None for every other job, so that the caller can pause."""
    for domain, subject in sorted(state.iter_subjects_in_all_domains("jobs")):
        job = read_job(state, get_resource_name(domain, subject))
        if job and is_unfinished(state, job):
            certificate = job.issuer_certificate or IssuerCertificate()
            yield IssuedWork(job.name, domain, job.spec.action, job.author, certificate)
        else:
            yield None


def is_unfinished(state: FederationState, job: Job) -> bool:
    """Returns whether a job can still start on a node."""
    if job.decisions.has_abort or job.has_expired(wall_clock_ms()):
        return False
    owner = job.rollout.owner
    record = DomainRollout(owner, owner, f"jobs/{job.rollout.name}").key_in(owner).read(state)
    return record is None or (record.revision, record.state) != (job.revision, ROLLOUT_STATE_COMPLETED)


def _iter_commands(state: FederationState) -> Iterator[IssuedWork | None]:
    """Like `_iter_jobs`, for the commands that are neither cancelled nor part of a job."""
    commands = state.table.commands
    for domain in commands.list_domains():
        for subject in commands.list_unfinished(domain):
            write = state.winner(Key(domain, subject, COMMAND))
            if write and not (record := write.body()).job and not read_cancellations(state, domain, subject).for_all:
                yield IssuedWork(subject, domain, record.action, write.principal, record.issuer_certificate)
            else:
                yield None
