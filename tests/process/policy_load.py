"""A client that writes continuously while a test disrupts the controller or its log."""

import threading

import grpc

from tools.lab.clients import Clients
from tools.lab.federation import LocalFederation

#: The status codes that a client retries during a log outage or a failover.
RETRIED = (grpc.StatusCode.UNAVAILABLE, grpc.StatusCode.DEADLINE_EXCEEDED)


class PolicyLoad:
    """Writes policies sequentially to the current leader, retrying each request ID until it is acknowledged."""

    def __init__(self, federation: LocalFederation, domain: str) -> None:
        self.acknowledged: list[str] = []
        #: Errors after which the write was retried.
        self.refusals: list[grpc.RpcError] = []
        self.unexpected: list[grpc.RpcError] = []
        self._domain = domain
        self._stop = threading.Event()
        self._clients = [federation.clients(domain, n + 1) for n in range(federation.plan(domain).replicas)]
        self._thread = threading.Thread(target=self._run)

    def __enter__(self) -> PolicyLoad:
        self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._stop.set()
        self._thread.join()
        for client in self._clients:
            client.__exit__()
        assert not self.unexpected, self.unexpected

    def _run(self) -> None:
        number = 0
        while not self._stop.is_set():
            policy = f"load-{number}"
            if self._write(policy):
                self.acknowledged.append(policy)
                number += 1

    def _write(self, policy: str) -> bool:
        for client in self._clients:
            try:
                client.create_policy(self._domain, policy, "v1", request_id=f"request-{policy}")
            except grpc.RpcError as error:
                if error.code() in RETRIED:
                    self.refusals.append(error)
                else:
                    self.unexpected.append(error)
                    self._stop.set()
            else:
                return True
        return False


def all_policies(client: Clients, domain: str) -> list[str]:
    """Returns the ids of a domain's policies, from all pages."""
    names = []
    token = ""
    while True:
        page = client.list_policies(domain, token)
        names += [policy.id for policy in page.policies]
        token = page.next_page_token
        if not token:
            return names
