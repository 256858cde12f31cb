"""Explains why a command's delivery is delayed, and warns if the command will expire first."""

from __future__ import annotations

import math

from souverix.cli.output.times import format_time
from souverix.cli.results import due
from souverix.cli.session import Session
from souverix.formatting import counted, format_exact_duration, format_whole_duration
from souverix.v1 import command_pb2

#: The maximum number of delays to print. Delays that require user action are printed first.
MAX_DELAYS_SHOWN = 5

#: Added to the expected delivery time when suggesting a TTL, in case the link comes up late.
TTL_MARGIN_S = 300


def format_delivery_delay(wait: command_pb2.CommandWait) -> str:
    """Describes a delivery delay: the affected nodes, the cause and the expected times."""
    text = f"{counted(wait.node_count, 'node')} in {wait.domain} ({wait.cause})"
    if not wait.HasField("delivery_time"):
        return f"{text}: delivery time unknown"
    arrival, result = due(wait, "delivery_time"), due(wait, "result_time")
    if arrival == "now":
        return f"{text}: result expected {result}"
    return f"{text}: delivery expected {arrival}" + (
        "" if wait.expires_first or result == arrival else f", result {result}"
    )


def print_delivery_delays(session: Session, command: command_pb2.Command) -> None:
    """Prints a command's delivery delays, as warnings if the command could expire before it is delivered."""
    waits = sorted(
        command.waits, key=lambda wait: (not wait.expires_first, wait.HasField("delivery_time"))
    )
    ttl_ms = command.expire_time.ToMilliseconds() - command.issue_time.ToMilliseconds()
    ttl_description = f"TTL is {format_whole_duration(ttl_ms / 1000)} (expires at {format_time(command.expire_time)})"
    for wait in waits[:MAX_DELAYS_SHOWN]:
        if wait.expires_first:
            needed_s = wait.delivery_time.seconds - command.issue_time.seconds + TTL_MARGIN_S
            ttl = format_exact_duration(math.ceil(needed_s / 60) * 60)
            session.output.warn(
                f"the command will expire before it reaches {format_delivery_delay(wait)}, but its {ttl_description}. "
                f"Reissue it for these nodes with --ttl {ttl}"
            )
        elif wait.HasField("delivery_time"):
            session.output.note(
                f"waiting for {format_delivery_delay(wait)}; the command's {ttl_description}"
            )
        else:
            session.output.warn(
                f"waiting for {format_delivery_delay(wait)}; the command's {ttl_description}. Check the link with "
                "`souverixctl federation status`, and use a longer --ttl if the outage may continue"
            )
    if len(waits) > MAX_DELAYS_SHOWN:
        omitted = counted(len(waits) - MAX_DELAYS_SHOWN, "more delay")
        session.output.note(f"{omitted} not shown; see: souverixctl describe command {command.id}")


def estimate_completion_s(command: command_pb2.Command) -> float:
    """Returns the seconds from a command's issue time to its expiry or its last expected result, whichever is later."""
    times = (command.expire_time, *(wait.result_time for wait in command.waits))
    end_ms: int = max(timestamp.ToMilliseconds() for timestamp in times)
    return max(0.0, (end_ms - command.issue_time.ToMilliseconds()) / 1000)
