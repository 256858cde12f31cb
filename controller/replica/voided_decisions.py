"""Lists the revocations, retirements and role changes that the replacement of the root's keys has voided.

The root never receives void events, so it relies on its descendants' reports. A revoked child would not report its own
revocation, but its siblings report the encrypted copy (`federation.writes.membership_copies`).

Nothing is reinstated automatically, because the thief could write both decisions and copies.
"""

import shlex
from collections.abc import Iterator, Sequence
from contextlib import suppress
from datetime import UTC, datetime
from typing import NamedTuple

from google.protobuf.message import DecodeError

from controller.fleet import log_rollback
from controller.fleet.state_view import get_resource_name
from controller.pki.storage_cipher import StorageCipher
from controller.replica.replica import Replica
from controller.replica.root_replacement import FORMER_STORAGE_KEY_PREFIX, read_replacement
from federation.events.aspects import (
    CERTIFICATE_AUTHORITY,
    DROPPED_EVENTS,
    EXISTENCE,
    RETIREMENT,
    REVOCATION,
    ROLE_BINDING,
    STREAM_REVOKED,
)
from federation.events.clock import hlc_to_ms
from federation.events.identifiers import Aspect, Key, StreamId
from federation.state import dropped_events
from federation.state.state import FederationState
from souverix.internal.v1 import event_pb2
from souverix.internal.v1.records_pb2 import DroppedEvents
from souverix.v1.backup_pb2 import LOSS_KIND_VOIDED_DECISION, Loss

#: Length at which reported names are truncated. Only a compromised controller reports longer ones.
MAX_NAME_LENGTH = 200

#: The listed decisions and their descriptions, by subject collection and aspect.
_DESCRIPTIONS: dict[tuple[str, str], tuple[Aspect, str]] = {
    (collection, aspect): (aspect, description)
    for collection, aspect, description in (
        ("controllers", STREAM_REVOKED, "controller revocation"),
        ("domains", RETIREMENT, "retirement"),
        ("domains", CERTIFICATE_AUTHORITY, "CA change"),
        ("revocations", REVOCATION, "certificate revocation"),
        ("bindings", EXISTENCE, "role binding change"),
        ("bindings", ROLE_BINDING, "role binding change"),
    )
}


class _Event(NamedTuple):
    domain: str
    subject: str
    aspect: str
    principal: str
    hlc: int
    summary: str = ""


def scan_voided_decisions(replica: Replica) -> Iterator[Loss | None]:
    """Yields a `Loss` for each voided decision that has not been repeated, and None wherever the caller can pause."""
    ciphers = [
        StorageCipher(bytes.fromhex(key.decode()))
        for name, key in replica.keys.store.shared.entries.items()
        if name.startswith(FORMER_STORAGE_KEY_PREFIX)
    ]
    if read_replacement(replica.keys.store) is None:
        return
    state, seen = replica.state, set[_Event]()
    for reporter, report in _iter_reports(state, replica.identity.domain):
        events = [
            _Event(report.domain, event.subject, event.aspect, event.principal, event.hlc, event.summary)
            for event in report.events
            if event.controller == state.controller
        ]
        is_incomplete = bool(events) and report.truncated
        for ciphertext in report.membership_copies:
            copied_event = _decrypt_copy(ciphertext, ciphers)
            events += [copied_event] if copied_event else []
            is_incomplete |= copied_event is None
            yield None
        for event in events:
            loss = None if event in seen else _describe(state, event, reporter)
            if loss is not None:
                seen.add(event)
            yield loss
        if is_incomplete:
            yield Loss(
                kind=LOSS_KIND_VOIDED_DECISION,
                domain=report.domain,
                resource=f"domains/{report.domain}",
                message=f"{reporter} has more voided changes than can be listed; check your own "
                "records for further revocations and retirements",
                fix="souverixctl get audit --action events.voided",
            )


def _iter_reports(state: FederationState, root_domain: str) -> Iterator[tuple[str, DroppedEvents]]:
    """Yields the reports of voided events that have arrived since the last restore, with their writers."""
    restore = log_rollback.get_latest_record(state, root_domain)
    restore_ms = restore.start_time.ToMilliseconds() if restore else 0
    for domain, subject in sorted(state.iter_subjects_in_all_domains("drops")):
        for write in state.siblings(Key(domain, subject, DROPPED_EVENTS)):
            index = state.streams[StreamId(domain, write.origin, DROPPED_EVENTS.lane)].index
            report = write.body()
            if (
                report.voided
                and write.sequence > index.last_before(restore_ms)
                and state.authority.is_within(domain, report.domain)
            ):
                yield write.origin.controller, report


def _decrypt_copy(ciphertext: bytes, ciphers: Sequence[StorageCipher]) -> _Event | None:
    for plaintext in filter(None, (cipher.decrypt(ciphertext) for cipher in ciphers if ciphertext)):
        with suppress(DecodeError):
            content = event_pb2.MembershipCopy.Content.FromString(plaintext)
            event = event_pb2.Event.FromString(content.event)
            aspect = event.WhichOneof("body") or ""
            return _Event(content.domain, event.subject, aspect, event.principal, event.hlc)
    return None


def _describe(state: FederationState, event: _Event, reporter: str) -> Loss | None:
    """Returns the loss for a voided event, or None if there is nothing to repeat."""
    domain, subject = event.domain, event.subject[:MAX_NAME_LENGTH]
    collection, _, name = subject.partition("/")
    if (collection, event.aspect) not in _DESCRIPTIONS or domain not in state.authority.records:
        return None
    aspect, description = _DESCRIPTIONS[collection, event.aspect]
    if collection == "bindings":
        if not event.summary:  # A new binding is listed for its spec, not also for its existence.
            return None
        description += f" ({event.summary[: dropped_events.MAX_NAME_LENGTH]!r})"
    revoked_incarnation = state.validity.restrictions.revoked_incarnation(state.controller)
    if any(
        write.origin.controller == state.controller and write.origin.incarnation > revoked_incarnation
        for write in state.siblings(Key(domain, subject, aspect))
    ):
        return None
    time = "an invalid time"
    with suppress(ValueError):
        time = f"{datetime.fromtimestamp(hlc_to_ms(event.hlc) // 1000, UTC):%Y-%m-%dT%H:%M:%SZ}"
    return Loss(
        kind=LOSS_KIND_VOIDED_DECISION,
        domain=domain,
        resource=get_resource_name(domain, subject),
        message=f"the {description} by {event.principal[:MAX_NAME_LENGTH]!r} at {time} is void "
        f"(reported by {reporter}); repeat it unless the attacker made it",
        fix=f"souverixctl {_build_command(aspect, domain, name)}",
    )


def _build_command(aspect: Aspect, domain: str, name: str) -> str:
    """Returns the arguments that repeat a decision, or else show the current value. `name` is untrusted."""
    if aspect == STREAM_REVOKED:
        return f"federation revoke-controller {shlex.quote(name.lstrip('-'))} --reason repeated"
    if aspect == RETIREMENT:
        return f"federation confirm-membership --exclude {domain} --reason repeated"
    if aspect == CERTIFICATE_AUTHORITY:
        return f"get rotation {domain}"
    if aspect == REVOCATION:
        kind, _, value = name.partition("-")
        options = {"sha256": f"--fingerprint={value}", "serial": f"--serial={value}"}
        target = options.get(kind, value.replace("-", ":", 1))
        return f"pki revoke {shlex.quote(target)} --domain {domain} --reason repeated"
    # A binding whose creation is void cannot be looked up by name.
    return f"get role-bindings --domain {domain}"
