"""The properties of a chaos run, as pure functions. Each takes a history, and yields one message per violation."""

from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from itertools import pairwise

from tools.chaos.history import (
    BackupStarted,
    Certified,
    Completed,
    Contested,
    Elected,
    Event,
    Executed,
    FaultKind,
    Imported,
    Injected,
    Invoked,
    LoadStopped,
    Outcome,
    Restored,
    Revoked,
    Snapshot,
    select,
)
from tools.chaos.schedule import DOMAINS, ETCD_MEMBERS, REGION, SITE

#: The minimum number of acknowledged policies, and of executed commands, for each client that sends them.
MIN_POLICIES = 10
MIN_COMMANDS = 3
#: The minimum number of certificate renewals for each replica and node.
MIN_RENEWALS = 3

#: These attention items report past events, and by design stay open for longer than a run.
HISTORICAL_ALERTS = frozenset({"COMMAND_UNSUCCESSFUL", "LOG_ROLLED_BACK", "NODE_FLAPPING"})


def lost_writes(events: Sequence[Event]) -> Iterator[str]:
    """Every acknowledged write, and every write that survived the restore elsewhere, is on every replica."""
    required = _keys(events, Outcome.ACKNOWLEDGED) - _unprotected(events)
    required.update(key for restore in select(events, Restored) for key in restore.surviving)
    keys_by_replica = {snapshot.replica: snapshot.keys for snapshot in select(events, Snapshot)}
    for key in sorted(required):
        if missing := [replica for replica, keys in keys_by_replica.items() if key not in keys]:
            yield f"{key} is missing on {', '.join(missing)}"


def _unprotected(events: Sequence[Event]) -> set[str]:
    """Returns the writes that were stored only by the restored controller, and possibly after its backup.

    A write takes effect between its invocation and its completion. It is therefore safe if it completed before the
    backup started, or was invoked after the restore.
    """
    durable_at = {other_event.key: other_event.durable_at for other_event in select(events, Completed)}
    unprotected: set[str] = set()
    backup_index = 0
    for index, event in enumerate(events):
        if isinstance(event, BackupStarted):
            backup_index = index
        elif isinstance(event, Restored):
            invoked = {other_event.key for other_event in select(events[:index], Invoked)}
            backed_up = _keys(events[:backup_index], Outcome.ACKNOWLEDGED)
            unprotected.update(key for key in invoked - backed_up if durable_at.get(key) == (event.domain,))
    return unprotected


def phantom_writes(events: Sequence[Event]) -> Iterator[str]:
    """A write that was reported as failed is on no replica, and has not run on a node."""
    seen = set(_executions(events)).union(*(event.keys for event in select(events, Snapshot)))
    for write in select(events, Completed):
        if write.outcome is Outcome.FAILED and write.key in seen:
            yield f"{write.key} took effect, although its client was told: {write.error}"


def miscounted_commands(events: Sequence[Event]) -> Iterator[str]:
    """No command has run twice, and every command that is shown as succeeded has run."""
    executions = _executions(events)
    yield from (f"{key} ran {count} times" for key, count in executions.items() if count > 1)
    for snapshot in select(events, Snapshot):
        for key, state in snapshot.commands.items():
            if state == "succeeded" and not executions[key]:
                yield f"{key} never ran, but {snapshot.replica} shows it as succeeded"


def mishandled_conflicts(events: Sequence[Event]) -> Iterator[str]:
    """Every replica has recorded both sides of every conflict, and has the version that the operator chose."""
    for snapshot in select(events, Snapshot):
        for conflict in select(events, Contested):
            recorded = snapshot.conflicts.get(conflict.key, ())
            if recorded != conflict.versions:
                yield f"{snapshot.replica} has recorded the versions {recorded} of {conflict.key}"
            version = snapshot.policies.get(conflict.key, "").partition(" ")[0]
            if version != conflict.chosen:
                yield f"{conflict.key} is {version!r} on {snapshot.replica}, not {conflict.chosen!r}"


def incomplete_bundles(events: Sequence[Event]) -> Iterator[str]:
    """After a successful import, the recipient has every policy that the exporter had for it."""
    for bundle in select(events, Imported):
        if bundle.missing:
            yield f"{bundle.domain} lacks {', '.join(bundle.missing)} after an import"


def broken_revocations(events: Sequence[Event]) -> Iterator[str]:
    """The site's ancestors report its revocation, keep its earlier writes, and have none of its later writes."""
    for revocation in select(events, Revoked):
        for snapshot in select(events, Snapshot):
            if snapshot.site_policies is None:
                continue
            if snapshot.site_policies != revocation.valid:
                yield f"{snapshot.replica} has {snapshot.site_policies} instead of {revocation.valid}"
            if not any(_is_site_revocation(*alert) for alert in snapshot.alerts):
                yield f"{snapshot.replica} does not report the revocation"


def _is_site_revocation(kind: str, cause: str) -> bool:
    return kind == "CONTROLLER_REVOKED" and cause.startswith(f"controllers/{SITE}-control:")


def divergences(events: Sequence[Event]) -> Iterator[str]:
    """All replicas of all levels hold the same policies, commands and streams, and all commands have finished."""
    states = {
        event.replica: {**event.policies, **event.commands, **event.streams} for event in select(events, Snapshot)
    }
    if len(states) < 2:
        yield "the history has no final states to compare"
    for key in sorted({key for state in states.values() for key in state}):
        values = {replica: state.get(key) for replica, state in states.items()}
        distinct = set(values.values())
        if len(distinct) > 1:
            yield f"{key} differs: {values}"
        elif distinct <= {"pending", "dispatched"}:
            yield f"{key} is still {distinct.pop()}"


def unverified_peers(events: Sequence[Event]) -> Iterator[str]:
    """Both ends of every link have verified each other's state after the last write, and nobody reports a mismatch."""
    snapshots = select(events, Snapshot)
    for snapshot in snapshots:
        for peer in snapshot.mismatched_peers:
            yield f"{snapshot.replica} reports a state mismatch with {peer}"
    verified = {
        (snapshot.domain, peer)
        for stop in select(events, LoadStopped)
        for snapshot in snapshots
        for peer, time_ms in snapshot.verified_ms.items()
        if time_ms >= stop.time_ms
    }
    for domain, peer in (*pairwise(DOMAINS), *pairwise(reversed(DOMAINS))):
        if (domain, peer) not in verified:
            yield f"{domain} has not verified the state of {peer} since the last write"


def open_alerts(events: Sequence[Event]) -> Iterator[str]:
    """No replica reports a current problem, except for the revoked site."""
    for snapshot in select(events, Snapshot):
        for kind, cause in snapshot.alerts:
            if kind not in HISTORICAL_ALERTS and not _is_site_revocation(kind, cause):
                yield f"{snapshot.replica} reports {kind}: {cause}"


def missing_faults(events: Sequence[Event]) -> Iterator[str]:
    """Every kind of fault has been injected, and every other disruption has happened."""
    injected = {fault.kind for fault in select(events, Injected) if fault.target not in ETCD_MEMBERS}
    yield from (f"no {kind}" for kind in FaultKind if kind not in injected)
    if len(set(select(events, Elected))) < 2:
        yield "no failover"
    if not any(fault.target in ETCD_MEMBERS for fault in select(events, Injected)):
        yield "no fault of an etcd member"
    if len(select(events, Restored)) < 2:
        yield "fewer than two restores"
    if not select(events, Contested):
        yield "no conflict"
    if not select(events, Revoked):
        yield "no revocation"
    importers = {bundle.domain for bundle in select(events, Imported)}
    yield from (f"no bundle for {domain}" for domain in (REGION, SITE) if domain not in importers)


def missing_work(events: Sequence[Event]) -> Iterator[str]:
    """Every client has succeeded often enough, and every certificate has been renewed several times."""
    acknowledged, executions = _keys(events, Outcome.ACKNOWLEDGED), _executions(events)
    policies, commands = Counter[str](), Counter[str]()
    for write in select(events, Invoked):
        if write.is_command:
            commands[write.client] += write.key in acknowledged and write.key in executions
        else:
            policies[write.client] += write.key in acknowledged
    certificates = Counter(event.holder for event in select(events, Certified))
    renewals = {holder: count - 1 for holder, count in certificates.items()}
    yield from _shortfalls("acknowledged policies", policies, MIN_POLICIES)
    yield from _shortfalls("executed commands", commands, MIN_COMMANDS)
    yield from _shortfalls("certificate renewals", renewals, MIN_RENEWALS)


def _shortfalls(what: str, counts: Mapping[str, int], minimum: int) -> Iterator[str]:
    if not counts:
        yield f"no {what}"
    for name, count in counts.items():
        if count < minimum:
            yield f"{name} has {count} of {minimum} {what}"


def _keys(events: Sequence[Event], outcome: Outcome) -> set[str]:
    return {write.key for write in select(events, Completed) if write.outcome is outcome}


def _executions(events: Sequence[Event]) -> Counter[str]:
    return Counter(event.key for event in select(events, Executed))


Property = Callable[[Sequence[Event]], Iterator[str]]

#: Each property with its title. The last two keep a run from passing because nothing has happened.
PROPERTIES: Mapping[Property, str] = {
    lost_writes: "no acknowledged write is lost",
    phantom_writes: "no failed write takes effect",
    miscounted_commands: "no at-most-once command runs twice",
    mishandled_conflicts: "conflicts are recorded and resolved everywhere",
    incomplete_bundles: "bundles are complete",
    broken_revocations: "the revocation holds, and voids no earlier write",
    divergences: "all levels converge",
    unverified_peers: "connected controllers verify each other's state",
    open_alerts: "alerts clear",
    missing_faults: "every kind of fault happened",
    missing_work: "enough operations and renewals succeeded",
}


def check(events: Sequence[Event]) -> dict[Property, list[str]]:
    """Returns the violated properties with their messages. The result is empty if the run has passed."""
    return {check: messages for check in PROPERTIES if (messages := list(check(events)))}
