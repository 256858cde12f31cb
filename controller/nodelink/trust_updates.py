"""Sends the current trust bundle (root and intermediate CAs) to agents whose bundle is outdated."""

import asyncio

from controller.auth.client_identity import CertificateAuthenticator
from controller.nodelink.link import Link
from controller.nodelink.links import Links
from controller.scheduling.sliced_scan import SLICE_SIZE
from souverix.agent.v1 import nodelink_pb2
from souverix.trust.root_ca_rotation import is_bundle_installed
from souverix.v1.trust_pb2 import TrustBundle

#: Rate limit for trust updates. Each updated agent reconnects, and may renew its certificate first.
AGENTS_PER_S = 100


class TrustUpdates:
    """Distributes the trust bundle over a replica's links. `authenticator` is None without TLS."""

    def __init__(self, links: Links, authenticator: CertificateAuthenticator | None) -> None:
        self._links = links
        self._authenticator = authenticator
        self._change_event = asyncio.Event()
        if authenticator is not None:
            authenticator.on_recheck.append(self._change_event.set)

    def link_opened(self, link: Link) -> None:
        """Sends the trust bundle to a newly connected agent, if the agent needs it."""
        if link.installed_trust is not None:
            _send_bundle(link, self._get_current_bundle())

    async def run(self) -> None:
        """Sends the trust bundle to the connected agents whenever it changes, until cancelled."""
        distributed_bundle = None
        while True:
            await self._change_event.wait()
            self._change_event.clear()
            if (bundle := self._get_current_bundle()) != distributed_bundle:
                distributed_bundle = bundle if await self._distribute(bundle) else None

    async def _distribute(self, bundle: TrustBundle | None) -> bool:
        """Sends a trust bundle to the agents that need it. Returns False if a newer bundle interrupted the pass."""
        sent_count = 0
        for scanned_count, link in enumerate(self._links, 1):
            if _send_bundle(link, bundle) and (sent_count := sent_count + 1) % AGENTS_PER_S == 0:
                await asyncio.sleep(1)
            elif scanned_count % SLICE_SIZE == 0:
                await asyncio.sleep(0)
            if self._change_event.is_set():
                if self._get_current_bundle() != bundle:
                    return False
                self._change_event.clear()
        return True

    def _get_current_bundle(self) -> TrustBundle | None:
        return self._authenticator.trust_bundle() if self._authenticator is not None else None


def _send_bundle(link: Link, bundle: TrustBundle | None) -> bool:
    """Sends a trust bundle unless the agent already has it. Returns whether the bundle was sent."""
    if bundle is None or link.installed_trust is None or bundle == link.sent_trust:
        return False
    if link.sent_trust is None and is_bundle_installed(link.installed_trust, bundle):
        return False
    link.sent_trust = bundle
    return link.send(nodelink_pb2.ConnectResponse(trust=bundle))
