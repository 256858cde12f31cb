"""A relay's scheduling of forwarded enrollment connections."""

from contextlib import AsyncExitStack

from souverix.node.relay.enrollment import MAX_PROXIED, MAX_PROXIED_PER_HOST, ProxySlots


async def test_free_slot_goes_to_the_newest_waiting_client() -> None:
    places = ProxySlots()
    async with AsyncExitStack() as waiting, AsyncExitStack() as carried:
        for number in range(MAX_PROXIED - 1):
            await carried.enter_async_context(places.request(f"host-{number}"))
        async with places.request("last") as last:
            assert last.is_set()
            older = await waiting.enter_async_context(places.request("older"))
            newer = await waiting.enter_async_context(places.request("newer"))
            async with places.request("gone") as gone:
                assert not gone.is_set()
        assert (older.is_set(), newer.is_set()) == (False, True)


async def test_one_machine_cannot_occupy_all_slots() -> None:
    places = ProxySlots()
    async with AsyncExitStack() as stack:
        granted = [await stack.enter_async_context(places.request("greedy")) for _ in range(MAX_PROXIED)]
        assert sum(grant.is_set() for grant in granted) == MAX_PROXIED_PER_HOST
        assert (await stack.enter_async_context(places.request("other"))).is_set()
