"""A controller that prunes its history on demand, because a benchmark cannot wait days for events to expire.

After SIGUSR2, retention runs as it does when the disk is nearly full. A second signal restores normal retention.
"""

import signal
from itertools import cycle

from controller.main import main
from controller.replica import retention

_PRESSURE_FRACTIONS = cycle([0.0, retention.DISK_PRESSURE_FRACTION])


def _toggle_disk_pressure(*_: object) -> None:
    retention.DISK_PRESSURE_FRACTION = next(_PRESSURE_FRACTIONS)


if __name__ == "__main__":
    retention.INTERVAL_S = 2.0
    signal.signal(signal.SIGUSR2, _toggle_disk_pressure)
    main()
