"""Lists the data that a restored or rebuilt controller could not recover from its peers."""

import asyncio
from collections.abc import Iterable, Iterator

from controller.fleet import log_rollback
from controller.fleet.commands.targets import delivering_controller
from controller.fleet.declared_secrets import iter_subject_secrets, list_secret_holders
from controller.fleet.secret_keys import get_key_names
from controller.fleet.state_view import get_resource_name
from controller.fleet.supply.missing_content import describe_missing, missing_content, upload_command
from controller.pki.domain_keys import DomainKeys
from controller.replica.replica import Replica
from controller.replica.revoked_writes import list_revoked_writes
from controller.replica.voided_decisions import scan_voided_decisions
from controller.scheduling.sliced_scan import iter_in_slices
from federation.events.codec import stream_from_message
from federation.events.identifiers import Origin, StreamId
from federation.state.audit_gaps import AuditGapFinder
from federation.state.recovery import rollback_record_key
from federation.state.state import FederationState
from souverix.formatting import format_count
from souverix.trust.secret_values import parse_key_domain
from souverix.v1 import backup_pb2
from souverix.v1.backup_pb2 import Loss

#: Bytes of the log to scan before yielding to the event loop.
READ_BYTES = 256 * 1024


async def list_losses(replica: Replica) -> list[Loss]:
    """Lists the data lost in the last restore: voided decisions, audit entries, artifact content and secret keys.

    The list starts with the writes of revoked users, and can grow while events are still being recovered from peers.
    The caller must filter the list by the user's permissions. Raises `LogError`.
    """
    audit_gaps = await _find_audit_gaps(replica)
    own_domains = replica.state.authority.find_domains_represented_by(replica.state.controller)
    secrets = [loss async for loss in iter_in_slices(scan_secrets(replica, own_domains)) if loss is not None]
    decisions = [loss async for loss in iter_in_slices(scan_voided_decisions(replica)) if loss is not None]
    return [*await list_revoked_writes(replica), *decisions, *audit_gaps, *_find_missing_content(replica), *secrets]


def scan_secrets(replica: Replica, key_domains: Iterable[str]) -> Iterator[Loss | None]:
    """Yields a `Loss` for each policy whose secrets cannot be decrypted, because a key of `key_domains` was lost.

    Yields None for every other policy that it reads, so that the caller can pause.
    """
    state = replica.state
    keys = DomainKeys(replica.keys.store, state, replica.config.controller)
    lost_names = {name for domain in key_domains for name in get_key_names(state, domain) if keys.is_lost(name)}
    if not lost_names:
        return
    for domain in sorted(state.authority.records):
        for subject in list_secret_holders(state, domain):
            secrets = list(iter_subject_secrets(state, domain, subject, lost_names.__contains__))
            if not secrets:
                yield None
                continue
            first_secret, *other_secrets = secrets
            count_suffix = f" and {len(other_secrets)} more" if other_secrets else ""
            policy_id = subject.partition("/")[2]
            holder = delivering_controller(state.authority, parse_key_domain(first_secret.key))
            yield Loss(
                kind=backup_pb2.LOSS_KIND_SECRET_KEY,
                domain=domain,
                resource=first_secret.resource,
                message=f"{holder} has lost the decryption key for secret "
                f"{first_secret.field[:80]}{count_suffix}; set the value again",
                fix=f"souverixctl set policy {domain}/{policy_id} --secret FIELD=-",
            )


def _find_missing_content(replica: Replica) -> Iterator[Loss]:
    state, own_domain = replica.state, replica.config.controller.domain
    ancestors = (state.authority.get_path(own_domain) or ())[:-1]
    for domain in (*ancestors, *state.authority.list_subtree(own_domain)):
        for subject in sorted(state.iter_subjects(domain, "artifacts")):
            if missing := missing_content(state, domain, subject, own_domain):
                yield Loss(
                    kind=backup_pb2.LOSS_KIND_ARTIFACT_CONTENT,
                    domain=own_domain if domain in ancestors else domain,
                    resource=get_resource_name(domain, subject),
                    message=describe_missing(domain, subject, missing),
                    fix=upload_command(domain, subject),
                )


async def _find_audit_gaps(replica: Replica) -> list[Loss]:
    """Finds writes that were recovered from peers without their audit entries."""
    state, domain = replica.state, replica.config.controller.domain
    origin = Origin(state.controller, state.get_own_incarnation(replica.incarnation))
    finder = AuditGapFinder(state, domain, [origin])
    offsets = _recovered_offsets(state, domain, origin)
    while offsets and (commits := await replica.read_commits(offsets[0], READ_BYTES)):
        for commit in commits:
            for batch in commit.batches:
                finder.add(stream_from_message(batch.stream), batch)
        offsets = range(commits[-1].offset + 1, offsets.stop)
        await asyncio.sleep(0)
    return [
        Loss(
            kind=backup_pb2.LOSS_KIND_AUDIT_ENTRIES,
            domain=gap.domain,
            resource=f"domains/{gap.domain}",
            message=f"recovered {format_count(gap.write_count, 'write')} without audit entries (gap {gap.id})",
            fix=f"souverixctl audit verify --domain {gap.domain}",
        )
        for gap in finder.gaps().values()
    ]


def _recovered_offsets(state: FederationState, domain: str, current_origin: Origin) -> range:
    """Returns the log offsets of the events that were recovered or re-appended after the last restore."""
    since_ms, offsets = 0, []
    if (write := state.winner(rollback_record_key(domain, current_origin.controller))) is not None:
        record = write.body()
        since_ms = record.time.ToMilliseconds() - (record.repeats + 1) * log_rollback.REPEAT_WINDOW_MS
        index = state.streams[StreamId(domain, write.origin, write.aspect.lane)].index
        offsets.append(index.require_offset(write.sequence))
    for stream, stream_state in state.streams.items():
        if stream.origin.controller == current_origin.controller and stream.origin != current_origin:
            first_sequence = stream_state.index.first_after(since_ms)
            if first_sequence <= stream_state.received:
                offsets += map(stream_state.index.require_offset, (first_sequence, stream_state.received))
    return range(min(offsets), max(offsets) + 1) if offsets else range(0)
