"""A controller rebuilds its state when a stream revocation invalidates events that it has already applied."""

import asyncio
import sys
from collections.abc import Iterator
from functools import partial
from pathlib import Path

import pytest

from controller.app import run_replica
from controller.config.file import load_config
from controller.pki.signing import Ed25519Signer
from controller.replica.journal import RebuildRequired
from controller.replica.replica import Replica
from federation.events import aspects
from federation.events.aspects import STREAM_REVOKED
from federation.events.identifiers import Key
from federation.rules.restrictions import KnownInvalidations
from federation.state.state import FederationState
from federation.writes.domains import DomainDeclaration, declare_domain
from federation.writes.proposal import Proposal
from federation.writes.stream_revocation import build_revocation
from souverix.v1 import authority_pb2, domain_pb2
from tests.support.fakes.memory_controller import MemoryController
from tests.support.processes.starter import ProcessStarter, accepts_connections, free_port
from tools.lab.federation import LocalFederation
from tools.lab.layout import DomainPlan, Setup
from tools.lab.waiting import until

ROOT = DomainPlan("global", kind="global", level="global", log="sqlite")
ZONE = "edge-a1"
POLICY = Key(ZONE, "policies/p1", aspects.POLICY)


@pytest.fixture
def laid_out(tmp_path: Path) -> Iterator[LocalFederation]:
    with LocalFederation(tmp_path / "files", [ROOT], setup=Setup.PLAINTEXT) as federation:
        yield federation


def declare(proposal: Proposal, zone: MemoryController) -> None:
    declaration = DomainDeclaration(
        domain=ZONE,
        spec=domain_pb2.DomainSpec(parent="global"),
        master_of_record=zone.name,
        level=authority_pb2.AUTHORITY_LEVEL_LOCAL,
        controller=zone.name,
        public_key=zone.signer.public_key,
    )
    term = proposal.state.authority.get_term("global")
    declare_domain(partial(proposal.write, principal="x"), declaration, term, proposal.wall_ms)


def revoke(proposal: Proposal, zone: MemoryController) -> str:
    revocation = build_revocation(proposal.state, zone.name, ZONE, {}, "taken over")
    proposal.write(ZONE, f"controllers/{zone.name}", STREAM_REVOKED, revocation, principal="x")
    return "revoked"


def is_leader_of_root(replica: Replica) -> bool:
    return replica.is_leader and "global" in replica.state.authority.records


async def test_revocation_request_succeeds_and_the_rebuilt_state_omits_invalidated_events(
    laid_out: LocalFederation, start_process: ProcessStarter
) -> None:
    config = load_config(laid_out.config_path("global"))
    answers: list[str] = []
    zone = MemoryController("edge-a1-control", ZONE, Ed25519Signer.load(laid_out.root_key))
    known_invalidations: KnownInvalidations | None = None
    try:
        async with run_replica(config) as replica:
            await until(lambda: is_leader_of_root(replica), "leadership")
            journal = replica.journal()
            await journal.submit(lambda p: declare(p, zone))
            for commit in await replica.read_commits(0, 1 << 20):
                for batch in commit.batches:
                    zone.receive("global-control", batch)
            zone.write_policy(ZONE, "evil")
            [batch] = [r for r in zone.commits[-1].batches if r.stream.controller == zone.name]
            await journal.submit(lambda p: p.receive(zone.name, batch))
            assert replica.state.winner(POLICY) is not None
            answers.append((await journal.submit(lambda p: revoke(p, zone))).value)
            await asyncio.Event().wait()
    except RebuildRequired as outdated:
        known_invalidations = outdated.known_invalidations
        task = asyncio.current_task()
        assert task is not None
        task.uncancel()
    assert answers == ["revoked"]
    assert known_invalidations is not None

    async with run_replica(config, known_invalidations) as replica:
        await until(lambda: is_leader_of_root(replica), "leadership")
        state: FederationState = replica.state
        assert state.winner(POLICY) is None
        assert state.validity.is_final
    # From now on, the files next to the log record the same state.
    async with run_replica(config) as replica:
        await until(lambda: is_leader_of_root(replica), "leadership")
        assert replica.state.winner(POLICY) is None
    # Without these files, a process derives the same state from the log, and restarts at the same addresses.
    for kept in config.controller.data_dir.glob("store.sqlite*"):
        kept.unlink()
    path = laid_out.config_path("global")
    admin = f"127.0.0.1:{free_port()}"
    text = path.read_text()
    path.write_text(text.replace("[listen]", f'[listen]\nadmin_address = "{admin}"'))
    command = [sys.executable, "-m", "controller.main", "run", "--config", str(path)]
    process = start_process("global-controller", command)
    process.wait_for_log('"serving"')
    for address in (config.listen.address, admin):
        assert accepts_connections(int(address.rpartition(":")[2]))
