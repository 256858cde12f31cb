"""Tests that blob groups list the same references as reading every node."""

import random
from collections.abc import Iterable

from hypothesis import given
from hypothesis import strategies as st

from controller.readmodel.blob_groups import iter_blob_groups
from federation.events.aspects import EXISTENCE, INVENTORY, PLACEMENT
from federation.events.codec import Write
from federation.events.identifiers import Key
from federation.writes.proposal import Proposal
from tests.support.examples import examples
from tests.unit.controller.readmodel.column_checks import Follower
from tests.unit.controller.readmodel.fleets import DOMAINS, controller_with_domains


def list_chunks(inventories: Iterable[Write]) -> set[tuple[str, str]]:
    blobs = (blob for write in inventories for blob in write.body().blobs)
    return {(blob.digest, chunk.digest) for blob in blobs for chunk in blob.chunks}


@examples(percent=25)
@given(seed=st.integers(0, 100_000))
def test_groups_cover_every_inventory_even_if_the_read_model_is_behind(seed: int) -> None:
    rng, follower = random.Random(seed), Follower(controller_with_domains())
    state, domains = follower.state, DOMAINS[:2]

    def change(proposal: Proposal) -> None:
        number = rng.randrange(8)
        domain, subject = domains[number % 2 if number else rng.randrange(2)], f"nodes/n{number}"
        if rng.random() < 0.5:
            placement = PLACEMENT.message(domain=domain, epoch=1)
            proposal.write(domain, subject, PLACEMENT, placement, principal="user:a")
            proposal.write(domain, subject, EXISTENCE, EXISTENCE.message(exists=True), principal="user:a")
        inventory = INVENTORY.message()
        if rng.random() < 0.8:
            inventory.blobs.add(digest=rng.choice("ab")).chunks.add(digest=rng.choice("xy"))
        proposal.write(domain, subject, INVENTORY, inventory, principal="user:a")

    for _ in range(40):
        follower.controller.submit(change)
        follower.follow()
        if rng.random() < 0.4:
            follower.settle()
        for domain in domains:
            # A node that has changed is listed again after its former group.
            found = {
                subject: list_chunks(group.inventories)
                for group in iter_blob_groups(state, follower.live, domain)
                for subject in group.subjects
            }
            for subject in state.iter_subjects(domain, "nodes"):
                expected = list_chunks(state.siblings(Key(domain, subject, INVENTORY)))
                assert found.get(subject, set()) == expected
