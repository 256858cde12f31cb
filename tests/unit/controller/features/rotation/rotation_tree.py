"""Three in-process controllers with mTLS, which reload their files and keys without delay."""

import asyncio
import contextlib
from collections.abc import AsyncIterator, Callable, Mapping
from pathlib import Path
from typing import Any

import pytest

from controller.app import assemble
from controller.config.file import load_config
from controller.fleet.trust import read_domain_trust
from controller.nodelink.agent_keys import draft_pin, draft_trust_chain
from controller.rpc.host import Host
from federation.writes.proposal import Proposal
from souverix.client import ApiError
from souverix.node.link.joining import recover
from souverix.trust.certificates import to_der
from souverix.trust.files import Credentials, TrustFiles
from souverix.trust.identity import Kind
from souverix.trust.keys import SigningKey, new_tls_key
from souverix.trust.root_ca_rotation import summarize_installed_trust
from souverix.v1 import access_pb2, node_pb2, reconnect_pb2
from tools.lab.federation import LocalFederation
from tools.lab.layout import DomainPlan, Setup
from tools.lab.rotation import Operator
from tools.lab.waiting import until

ROOT, REGION, ZONE = "global", "region-a", "edge-zone-a1"
PLANS = [
    DomainPlan(ROOT, kind="global", level="global", log="sqlite"),
    DomainPlan(REGION, ROOT, kind="region", level="regional", log="sqlite"),
    DomainPlan(ZONE, REGION, log="sqlite"),
]
WHO_AM_I = access_pb2.WhoAmIRequest()
INTERVALS = (
    "controller.features.rotation.users.WRITE_INTERVAL_S",
    "controller.features.rotation.reconciler.SEARCH_INTERVAL_S",
    "controller.pki.renewal.RETRY_S",
    "controller.scheduling.work_queue.RETRY_S",
)


class RotationTree:
    """The controllers that run, by domain, and the operator of the root's domain."""

    def __init__(self, federation: LocalFederation) -> None:
        self.federation = federation
        self.operator = Operator(federation, ROOT)
        self.hosts: dict[str, Host] = {}
        self._stacks: dict[str, contextlib.AsyncExitStack] = {}

    async def start(self, domain: str) -> None:
        stack = self._stacks[domain] = contextlib.AsyncExitStack()
        config = load_config(self.federation.config_path(domain))
        host = self.hosts[domain] = await stack.enter_async_context(assemble(config))
        host.start()
        await host.wait_until_serving()
        state = host.replica.state
        await until(lambda: read_domain_trust(state, domain), "the domain's CA")
        await until(lambda: host.replica.is_leader, "the leadership")

    async def stop(self, domain: str) -> None:
        await self._stacks.pop(domain).aclose()
        del self.hosts[domain]

    def credentials(self, domain: str) -> Credentials:
        """Returns the credentials that a controller currently presents."""
        reloaded = self.hosts[domain].replica.credentials
        assert reloaded is not None
        return reloaded.current

    async def stragglers(self, domain: str) -> dict[str, int]:
        status = await asyncio.to_thread(self.operator.status, domain)
        return {entry.principal: entry.state for entry in status.stragglers.listed}

    async def lists_only(self, domain: str, principal: str) -> bool:
        return list(await self.stragglers(domain)) == [principal]

    async def until_stragglers(self, domain: str, expected: Mapping[str, int]) -> None:
        async def are_listed() -> bool:
            return await self.stragglers(domain) == expected

        await until(are_listed, f"the stragglers {expected}")

    async def add_node(self, domain: str, node: str, *, follows: bool = True) -> tuple[Credentials, SigningKey]:
        """Writes the records of a previously connected node. Returns its certificate and key."""
        creation = node_pb2.CreateNodeRequest(domain=domain, node_id=node)
        await asyncio.to_thread(self.operator.call, creation, domain)
        directory = self.federation.certificates.leaf(domain, Kind.NODE, node)
        own, key = TrustFiles.in_directory(directory).read(), SigningKey.generate()
        host = self.hosts[domain]
        assert host.authenticator is not None
        owner = host.authenticator.authenticate_der(to_der(own.leaf))

        def record(proposal: Proposal) -> None:
            public_key, installed_trust = (
                key.public_key().public_bytes_raw(),
                summarize_installed_trust(own) if follows else None,
            )
            draft_pin(proposal, domain, node, public_key, reconnect_pb2.EncryptionKey(), owner)
            draft_trust_chain(proposal, domain, node, owner, own.certificates, installed_trust)

        await host.replica.journal().submit(record)
        return own, key


@contextlib.asynccontextmanager
async def run_rotation_tree(directory: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[RotationTree]:
    """Runs all three controllers. The root's CA file is also its trust list."""
    for interval in INTERVALS:
        monkeypatch.setattr(interval, 0.25)
    domains = [plan.domain for plan in PLANS]
    federation = LocalFederation(directory, PLANS, setup=Setup.OFFLINE_CA, enrolling=domains)
    federation.lay_out()
    certificates, config = federation.certificates, federation.config_path(ROOT)
    files = (certificates.authority_file(ROOT), certificates.authority(ROOT) / "ca.pem")
    config.write_text(config.read_text().replace(str(files[0]), str(files[1])))
    tree = RotationTree(federation)
    try:
        for plan in PLANS:
            if plan.parent:
                await asyncio.to_thread(tree.operator.call, federation.registration(plan.domain), plan.parent)
            await tree.start(plan.domain)
        await until(lambda: read_domain_trust(tree.hosts[ROOT].replica.state, ZONE), "the zone at the root")
        yield tree
    finally:
        for domain in reversed(list(tree.hosts)):
            await tree.stop(domain)


async def expect_api_error(call: Callable[..., object], *arguments: Any, **fields: Any) -> ApiError:
    """Runs a blocking call that must fail, and returns its error."""
    with pytest.raises(ApiError) as exc_info:
        await asyncio.to_thread(call, *arguments, **fields)
    return exc_info.value


async def recover_credentials(tree: RotationTree, own: Credentials, agent_key: SigningKey | None) -> Credentials:
    key, addresses = new_tls_key(), [tree.federation.enrollment_address(own.identity.domain)]
    issued = await recover(addresses, own, key, agent_key.sign if agent_key else None)
    return Credentials(key, issued.certificates, issued.roots)
