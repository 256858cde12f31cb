import asyncio

from controller.replica.durability import DurabilityTracker
from federation.events.identifiers import Lane, Origin, StreamId

STATE = StreamId("edge-a1", Origin("edge-a1-control", "1"), Lane.STATE)
CONTROL = STATE._replace(lane=Lane.CONTROL)


async def test_level_is_durable_up_to_the_highest_acknowledged_sequence() -> None:
    durability = DurabilityTracker()
    assert durability.durable_sequence("global", STATE) == 0
    await durability.advance("global", {STATE: 5})
    await durability.advance("global", {STATE: 3, CONTROL: 1})
    assert durability.durable_sequence("global", STATE) == 5
    assert durability.durable_sequence("region-a", STATE) == 0


async def test_write_is_durable_in_a_domain_only_when_all_its_positions_are() -> None:
    durability = DurabilityTracker()
    await durability.advance("region-a", {STATE: 5, CONTROL: 2})
    await durability.advance("global", {STATE: 5})
    positions = [(STATE, 5), (CONTROL, 1)]
    assert durability.durable_domains(positions, ["region-a", "global"]) == ["region-a"]
    assert durability.durable_domains([(STATE, 6)], ["region-a", "global"]) == []


async def test_waiting_ends_when_all_positions_are_acknowledged() -> None:
    durability = DurabilityTracker()
    waiting = asyncio.ensure_future(durability.wait("global", [(STATE, 5), (CONTROL, 1)], 10))
    await asyncio.sleep(0)
    await durability.advance("global", {STATE: 5})
    await durability.advance("region-a", {CONTROL: 9})
    await asyncio.sleep(0)
    assert not waiting.done()
    await durability.advance("global", {CONTROL: 1})
    assert await asyncio.wait_for(waiting, 60) is True


async def test_already_durable_write_does_not_wait() -> None:
    durability = DurabilityTracker()
    await durability.advance("global", {STATE: 5})
    assert await durability.wait("global", [(STATE, 5)], 0) is True


async def test_wait_times_out() -> None:
    assert await DurabilityTracker().wait("global", [(STATE, 1)], 0.01) is False


async def test_concurrent_waiters_can_wait_for_different_sequences() -> None:
    durability = DurabilityTracker()
    waits = [asyncio.ensure_future(durability.wait("global", [(STATE, n)], 10)) for n in (1, 2, 3)]
    await asyncio.sleep(0)
    await durability.advance("global", {STATE: 2})
    done, pending = await asyncio.wait(waits, timeout=0.05)
    assert (len(done), pending) == (2, {waits[2]})
    await durability.advance("global", {STATE: 3})
    assert await asyncio.wait_for(waits[2], 60) is True
