"""Tells agents which roots to trust and which authorities to present, if they hold others."""

from __future__ import annotations

import asyncio

from controller.auth.client_identity import CertificateAuthenticator
from controller.nodelink.link import Link
from controller.nodelink.links import Links
from controller.scheduling.sliced_scan import SLICE_SIZE
from souverix.agent.v1 import nodelink_pb2
from souverix.trust.succession import holds
from souverix.v1.trust_pb2 import TrustBundle

#: Agents that are told in a second. Each then connects again, and may first renew its certificate.
AGENTS_PER_S = 100


class TrustUpdates:
    """The updates of one replica's links. `authenticator` is None without TLS."""

    def __init__(self, links: Links, authenticator: CertificateAuthenticator | None) -> None:
        self._links = links
        self._authenticator = authenticator
        self._changed = asyncio.Event()
        if authenticator is not None:
            authenticator.on_recheck.append(self._changed.set)

    def link_opened(self, link: Link) -> None:
        """Tells an agent that has just connected."""
        if link.installed_trust is not None:
            _tell(link, self._bundle())

    async def run(self) -> None:
        """Tells the connected agents after each change, until cancelled."""
        while True:
            await self._changed.wait()
            self._changed.clear()
            bundle, told_count = self._bundle(), 0
            for visited, link in enumerate(self._links if bundle is not None else (), 1):
                if _tell(link, bundle) and (told_count := told_count + 1) % AGENTS_PER_S == 0:
                    await asyncio.sleep(1)
                elif visited % SLICE_SIZE == 0:
                    await asyncio.sleep(0)
                if self._changed.is_set():
                    break

    def _bundle(self) -> TrustBundle | None:
        return self._authenticator.trust_bundle() if self._authenticator is not None else None


def _tell(link: Link, bundle: TrustBundle | None) -> bool:
    """Sends a bundle, unless the agent holds it or was sent it last. Returns whether it was sent."""
    if bundle is None or link.installed_trust is None or bundle == link.told_trust:
        return False
    if link.told_trust is None and holds(link.installed_trust, bundle):
        return False
    link.told_trust = bundle
    return link.send(nodelink_pb2.ConnectResponse(trust=bundle))
