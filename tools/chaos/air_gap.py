"""Operates the air-gapped site of a chaos run: carries its bundles, and finally revokes its controller."""

import itertools
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass

from souverix.v1.policy_pb2 import CreatePolicyRequest
from tools.chaos.cluster import Cluster, Retry
from tools.chaos.history import History, Imported, Revoked
from tools.chaos.observation import list_policies
from tools.chaos.schedule import REGION, ROOT, SITE


@dataclass(frozen=True, slots=True)
class Bundle:
    """An exported bundle, and the policies that its recipient must have after the import."""

    recipient: str
    files: tuple[str, ...]
    policies: tuple[str, ...]


class AirGap:
    """The operator of the site. Its methods raise `TimeoutError` if an operation keeps failing."""

    def __init__(self, cluster: Cluster, history: History, retry: Retry) -> None:
        self._cluster = cluster
        self._history = history
        self._retry = retry
        self._numbers: Iterator[int] = itertools.count()
        #: The bundle that the site has exported after its revocation.
        self._revoked_bundle: Bundle | None = None

    def export(self, recipient: str, *options: str) -> Bundle:
        """Exports a bundle for the region or the site. The site first writes a new policy."""
        sender, domains = (SITE, {SITE}) if recipient == REGION else (REGION, {ROOT, REGION})
        if sender == SITE:
            key = f"{SITE}-{next(self._numbers)}"
            request = CreatePolicyRequest(
                request_id=key, policy_id=key, domain=SITE, spec={"version": key, "tags": ["unused"]}
            )
            self._retry(lambda: self._cluster.call(SITE, request))
        policies = self._retry(lambda: list_policies(self._cluster, sender, domains))

        def write_files() -> tuple[str, ...]:
            directory = self._cluster.federation.directory / f"bundle-{next(self._numbers)}"
            self._cluster.ctl(sender, "bundle", "export", f"--to={recipient}", f"--out={directory}", *options)
            return tuple(map(str, directory.iterdir()))

        return Bundle(recipient, self._retry(write_files), policies)

    def try_import(self, bundle: Bundle) -> None:
        """Attempts an import that may be interrupted or rejected."""
        with suppress(AssertionError):
            self._import(bundle, timeout_s=10)

    def deliver(self, bundle: Bundle) -> None:
        """Repeats an import until it succeeds, and records the policies that the recipient still lacks."""
        self._retry(lambda: self._import(bundle, timeout_s=60))
        policies = self._retry(lambda: list_policies(self._cluster, bundle.recipient, {ROOT, REGION, SITE}))
        self._history.record(Imported(bundle.recipient, tuple(sorted({*bundle.policies} - {*policies}))))

    def _import(self, bundle: Bundle, timeout_s: int) -> None:
        self._cluster.ctl(bundle.recipient, "bundle", "import", "--yes", *bundle.files, timeout_s=timeout_s)

    def revoke(self) -> None:
        """Revokes the site's controller, which does not know of it and keeps writing."""
        last_valid = self.export(REGION)
        self.deliver(last_valid)
        revoke = ("federation", "revoke-controller", f"{SITE}-control", "--reason=stolen")
        options = ("--request-id=revocation", f"--wait-durable={ROOT}")
        self._retry(lambda: self._cluster.ctl(REGION, *revoke, *options))
        self._history.record(Revoked(last_valid.policies))
        self._revoked_bundle = self.export(REGION, "--full")
        self.try_import(self._revoked_bundle)

    def resync(self) -> None:
        """Exchanges full bundles after a restore, as the recovery guide says. A revoked site tries that too."""
        if self._revoked_bundle is not None:
            self.try_import(self._revoked_bundle)
        else:
            for recipient in (REGION, SITE):
                self.deliver(self.export(recipient, "--full"))
