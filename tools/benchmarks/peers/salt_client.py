"""Sends `test.ping` through Salt's Python API. It runs in Salt's virtual environment, which lacks this project.

Usage: `salt_client.py MASTER_CONFIG TIMEOUT_S MINION...`. For each input line `COUNT PER_S`, it prints the latencies in
seconds as a JSON list. The `salt` command would add its own startup to every ping, and `LocalClient.cmd` sleeps between
polls, so this client reads the results from the master's event bus.
"""

import json
import sys
import time
from collections.abc import Sequence

from salt.client import LocalClient
from salt.exceptions import SaltException

RETRY_S = 1.0


def connect(config: str, minions: Sequence[str], timeout_s: float) -> LocalClient:
    """Returns a client once all minions answer. Raises `TimeoutError`."""
    end_s, answers = time.monotonic() + timeout_s, None
    while time.monotonic() < end_s:
        time.sleep(RETRY_S)
        try:
            client = LocalClient(config)
            answers = client.cmd(list(minions), "test.ping", tgt_type="list")
        except SaltException as error:
            answers = error
        if answers == dict.fromkeys(minions, True):
            # Otherwise, the first result could be published before the client subscribes.
            client.event.connect_pub(timeout=timeout_s)
            return client
    raise TimeoutError(f"not all minions have answered within {timeout_s:g} s: {answers}")


def ping(client: LocalClient, minions: Sequence[str], count: int, per_s: float, timeout_s: float) -> list[float]:
    """Returns the latencies of `count` pings. Raises `TimeoutError` unless all succeed."""
    began_s = time.perf_counter()
    sent_s_by_job: dict[str, float] = {}
    latencies_s: list[float] = []

    def receive(until_s: float) -> None:
        while len(latencies_s) < count and (wait_s := until_s - time.perf_counter()) > 0:
            event = client.event.get_event(wait=wait_s, tag="salt/job/")
            if event and event.get("return") is True and event["jid"] in sent_s_by_job:
                latencies_s.append(time.perf_counter() - sent_s_by_job.pop(event["jid"]))

    for number in range(count):
        sent_s = time.perf_counter()
        sent_s_by_job[client.cmd_async(minions[number % len(minions)], "test.ping")] = sent_s
        receive(began_s + (number + 1) / per_s)
    receive(time.perf_counter() + timeout_s)
    if len(latencies_s) < count:
        raise TimeoutError(f"only {len(latencies_s)} of {count} pings have succeeded")
    return latencies_s


def main(config: str, timeout_s: str, *minions: str) -> None:
    """Answers requests until the input ends."""
    client = connect(config, minions, float(timeout_s))
    for line in sys.stdin:
        count, per_s = line.split()
        print(json.dumps(ping(client, minions, int(count), float(per_s), float(timeout_s))), flush=True)


if __name__ == "__main__":
    main(*sys.argv[1:])
