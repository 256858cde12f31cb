"""The modes of nodes with long round trips."""

import pytest

from controller.fleet.connectivity.due import CONNECT_ROUND_TRIPS, MAX_CONNECT_S
from controller.fleet.connectivity.spectrum import AUTONOMOUS_AFTER_S, Mode
from controller.fleet.connectivity.table import MAX_RTT_S, ConnectivityTable, Disconnect


@pytest.mark.parametrize("backlog", [0, 100])
@pytest.mark.parametrize(("rtt_s", "mode"), [(0.6, Mode.LIVE), (5.0, Mode.DELAYED)])
def test_handshake_determines_the_initial_mode(backlog: int, rtt_s: float, mode: Mode) -> None:
    table = ConnectivityTable()
    changes = [table.record_connect("n1", "zone", backlog, 0.0, rtt_s), table.record_replay_complete("n1", 1.0, rtt_s)]
    modes = [change.mode for change in changes if change]
    assert modes == ([Mode.RETURNING, mode] if backlog else [mode])


@pytest.mark.parametrize(
    ("rtt_s", "more_s"), [(0.0, 0.0), (5.0, 5.0 * CONNECT_ROUND_TRIPS), (MAX_RTT_S, MAX_CONNECT_S)]
)
def test_reconnect_timeout_allows_for_the_required_round_trips(rtt_s: float, more_s: float) -> None:
    table = ConnectivityTable()
    table.record_connect("n1", "zone", 0, 0.0, rtt_s)
    table.record_disconnect("n1", Disconnect("connection_lost", ""), 0.0, stopped=False)
    assert list(table.sweep(AUTONOMOUS_AFTER_S + more_s - 0.1)) == [[]]
    [[change]] = table.sweep(AUTONOMOUS_AFTER_S + more_s)
    assert change.mode is Mode.AUTONOMOUS
