"""Tells people what a command waits for, and warns if it will expire before it arrives."""

from __future__ import annotations

import math

from souverix.cli.output.times import format_time
from souverix.cli.results import due
from souverix.cli.session import Session
from souverix.formatting import counted, format_exact_duration, format_whole_duration
from souverix.v1 import command_pb2

#: Most causes that are shown. Those that need action come first.
SHOWN_WAITS = 5

#: Seconds that a suggested ttl adds to the expected arrival, for a link that is late.
TTL_MARGIN_S = 300


def wait_text(wait: command_pb2.CommandWait) -> str:
    """Returns who waits, why, and until when."""
    text = f"{counted(wait.node_count, 'node')} of {wait.domain} ({wait.cause})"
    if not wait.HasField("delivery_time"):
        return f"{text}: it is not known when the command arrives"
    arrival, result = due(wait, "delivery_time"), due(wait, "result_time")
    if arrival == "now":
        return f"{text}: the result is expected {result}"
    return f"{text}: the command can arrive {arrival}" + (
        "" if wait.expires_first or result == arrival else f", the result {result}"
    )


def note_waits(session: Session, command: command_pb2.Command) -> None:
    """Prints what a command waits for. It is a warning if the command will expire unsent, or may."""
    waits = sorted(
        command.waits, key=lambda each: (not each.expires_first, each.HasField("delivery_time"))
    )
    ttl_ms = command.expire_time.ToMilliseconds() - command.issue_time.ToMilliseconds()
    expires = f"lives for {format_whole_duration(ttl_ms / 1000)}, until {format_time(command.expire_time)}"
    for wait in waits[:SHOWN_WAITS]:
        if wait.expires_first:
            needed_s = wait.delivery_time.seconds - command.issue_time.seconds + TTL_MARGIN_S
            ttl = format_exact_duration(math.ceil(needed_s / 60) * 60)
            session.output.warn(
                f"the command will expire unsent for {wait_text(wait)}, but it {expires}. Issue it again for these "
                f"nodes with --ttl {ttl}"
            )
        elif wait.HasField("delivery_time"):
            session.output.note(f"waiting for {wait_text(wait)}; it {expires}")
        else:
            session.output.warn(
                f"waiting for {wait_text(wait)}, and it {expires}; see the link with `souverixctl federation status`; "
                "a longer --ttl outlasts the outage"
            )
    if len(waits) > SHOWN_WAITS:
        more = counted(len(waits) - SHOWN_WAITS, "more cause")
        session.output.note(f"{more}: souverixctl describe command {command.id}")


def result_expected_s(command: command_pb2.Command) -> float:
    """Returns the seconds from the issue of a command until it has expired, and all expected results are here."""
    times = (command.expire_time, *(wait.result_time for wait in command.waits))
    end_ms: int = max(each.ToMilliseconds() for each in times)
    return max(0.0, (end_ms - command.issue_time.ToMilliseconds()) / 1000)
