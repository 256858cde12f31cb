"""All replicas of a controller get the keys that its leader makes, and nobody else does."""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from controller.eventlog.port import Leadership
from controller.features import access, peers, policies
from controller.pki.key_sharing import POLL_INTERVAL_S, RECORD_NAME
from controller.pki.key_store import KeyStore
from controller.pki.signing import Ed25519Signer
from souverix.v1 import signing_key_pb2
from tests.federation_fixture import ROOT
from tests.unit.controller.harness import Controller, as_caller
from tests.unit.controller.linked_federation import Tree
from tools.lab.waiting import until

FEATURES = (peers.install, access.install, policies.install)


@pytest.fixture
async def replicas(tmp_path: Path) -> AsyncIterator[list[Controller]]:
    """Three replicas on one log, with the same first key. Only the first one runs."""
    first = Tree(tmp_path).add(ROOT)
    made = []
    async with contextlib.AsyncExitStack() as stack:
        for name in ("r1", "r2", "r3"):
            own = dataclasses.replace(
                first.config.controller, replica=name, data_dir=tmp_path / name
            )
            listen = dataclasses.replace(first.config.listen, address="127.0.0.1:0")
            config = dataclasses.replace(first.config, controller=own, listen=listen)
            made.append(Controller(config, first.signer, FEATURES))
            made[-1].log_path = first.log_path
            stack.push_async_callback(made[-1].stop)
        await made[0].start()
        yield made


async def rotate(leader: Controller) -> signing_key_pb2.RotateSigningKeyResponse:
    request = signing_key_pb2.RotateSigningKeyRequest()
    reply: signing_key_pb2.RotateSigningKeyResponse = await leader.api.rotate_signing_key(
        request, as_caller()
    )
    return reply


async def test_a_standby_that_takes_over_at_once_has_the_new_key(
    replicas: list[Controller],
) -> None:
    leader, standby, _ = replicas
    await standby.start(standby=True)
    reply = await rotate(leader)

    await leader.stop()
    await until(lambda: standby.replica.is_leader, "the fail-over")

    assert standby.replica.signer.key_id == reply.key_id != reply.old_key_id
    assert not standby.replica.signing_blocked


async def test_a_replica_that_was_down_gets_all_that_it_missed(replicas: list[Controller]) -> None:
    leader, _, absent = replicas
    await leader.replica.keys.share(leader.replica.journal(), {"kept": b"1", "removed": b"2"})
    replies = [await rotate(leader) for _ in range(3)]
    await leader.replica.keys.share(leader.replica.journal(), {"removed": None})
    await leader.stop()

    await absent.start()

    assert (await rotate(absent)).old_key_id == replies[-1].key_id
    assert dict(KeyStore(absent.directory).shared.entries) == {
        "kept": b"1",
        "rotation-incarnation": b"1",
    }


async def test_a_standby_stores_new_keys_within_seconds(replicas: list[Controller]) -> None:
    leader, standby, _ = replicas
    await standby.start(standby=True)
    await leader.replica.keys.share(leader.replica.journal(), {"entry": b"1"})
    await standby.clock.advance(seconds=POLL_INTERVAL_S)
    await until(lambda: KeyStore(standby.directory).get("entry") == b"1", "the entry")


async def test_rotations_at_the_same_time_follow_each_other(replicas: list[Controller]) -> None:
    leader = replicas[0]
    first, second = await asyncio.gather(rotate(leader), rotate(leader))
    earlier, later = (first, second) if second.old_key_id == first.key_id else (second, first)
    assert later.old_key_id == earlier.key_id
    assert leader.replica.signer.key_id == later.key_id


async def test_a_leader_puts_back_a_record_that_was_lost(replicas: list[Controller]) -> None:
    leader, _, absent = replicas
    reply = await rotate(leader)
    await leader.log.put_record(
        Leadership(leader.replica.journal().fencing_token), RECORD_NAME, b""
    )
    await leader.stop()
    await leader.start()
    await leader.idle()
    await leader.stop()

    await absent.start()

    assert absent.replica.signer.key_id == reply.key_id


async def test_a_replica_that_joins_needs_only_what_the_leader_exports(
    replicas: list[Controller],
) -> None:
    leader, joined, _ = replicas
    joined.signer = Ed25519Signer.generate()
    KeyStore(joined.directory).install(
        await leader.replica.keys.export(leader.replica.journal(), None)
    )
    reply = await rotate(leader)
    await leader.stop()

    await joined.start()

    assert joined.replica.signer.key_id == reply.key_id


async def test_no_private_key_is_in_the_store_in_clear(replicas: list[Controller]) -> None:
    leader = replicas[0]
    await rotate(leader)
    key = leader.replica.signer.current.pem.splitlines()[1]
    stored = b"".join(path.read_bytes() for path in leader.log_path.parent.glob("log.sqlite*"))
    assert (await leader.log.get_record(RECORD_NAME))[:32] in stored
    assert key not in stored
    assert b"PRIVATE KEY" not in stored
