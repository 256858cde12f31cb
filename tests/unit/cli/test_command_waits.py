"""The warning for a command that expires before it can arrive."""

from unittest.mock import Mock

from souverix.cli.commands.fleet.commands import print_delivery_delays
from souverix.v1 import command_pb2


def test_warning_shows_a_very_short_ttl_and_suggests_a_longer_one() -> None:
    command, session = command_pb2.Command(), Mock()
    command.issue_time.GetCurrentTime()
    now_ms = command.issue_time.ToMilliseconds()
    command.expire_time.FromMilliseconds(now_ms + 14 * 86_400_000)  # For other targets, behind an air gap.
    wait = command.waits.add(domain="zone", node_count=1, expires_first=True)
    wait.expire_time.FromMilliseconds(now_ms + 1000)
    wait.delivery_time.FromMilliseconds(now_ms + 600_000)
    print_delivery_delays(session, command)
    (warning,) = session.output.warn.call_args.args
    assert "TTL is 1s (expires at 20" in warning
    assert warning.endswith("with --ttl 15m")
