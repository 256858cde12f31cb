"""Key generations and restore numbers increase, and are never chosen twice."""

import pytest

from controller.fleet.log_rollback import get_latest_record, has_unrecorded_restore
from controller.pki.signing import Ed25519Signer
from federation.errors import WrongState
from federation.events.incarnations import (
    FIRST_INCARNATION,
    LAST_INCARNATION,
    choose_generation,
    choose_restored_incarnation,
    get_generation,
    get_generation_end,
    get_start_time_ms,
    get_waiting_incarnation,
    is_valid_incarnation,
)
from federation.state.recovery import rollback_record_key
from souverix.internal.v1.records_pb2 import LogRolledBack
from tests.support.fakes.memory_controller import START_MS, MemoryController

CLOCKS_MS = [-1, 0, START_MS, START_MS + 10**12, 2**42 - 1, 2**60]


@pytest.mark.parametrize("first_ms", CLOCKS_MS)
@pytest.mark.parametrize("second_ms", CLOCKS_MS)
def test_incarnations_increase_with_any_clock(first_ms: int, second_ms: int) -> None:
    history = [FIRST_INCARNATION]
    for grant_ms in (first_ms, second_ms):
        for restore_ms in (first_ms, second_ms):
            history.append(choose_restored_incarnation(history[-1], restore_ms, b""))
        end = get_generation_end(history[-1])
        history += [end, choose_generation(end, grant_ms, b"")]
        assert end < get_waiting_incarnation(end) < history[-1]

    assert history == sorted(set(history))
    assert all(map(is_valid_incarnation, history))


@pytest.mark.parametrize("wall_ms", CLOCKS_MS)
def test_restores_of_one_backup_differ_even_if_the_clock_has_stopped(wall_ms: int) -> None:
    backup = choose_restored_incarnation(FIRST_INCARNATION, START_MS, b"")

    assert len({choose_restored_incarnation(backup, wall_ms, bytes(n)) for n in range(100)}) == 100


def test_numbers_do_not_wrap_around() -> None:
    for choose in (choose_generation, choose_restored_incarnation):
        with pytest.raises(WrongState, match="no number is left"):
            choose(LAST_INCARNATION, START_MS, b"")


def test_restored_parent_does_not_grant_a_generation_again(root: MemoryController, region: MemoryController) -> None:
    root.revoke_controller(region.name)
    backup, generations = len(root.commits), set()

    for _ in range(2):
        root.grant_key(region.name, Ed25519Signer.generate().public_key)
        generations.update(root.state.keys.list_generations(region.name))
        root.set_back(backup)

    assert len(generations) == 2


def test_restore_while_waiting_for_a_key_is_recorded_in_the_new_generation(
    root: MemoryController, region: MemoryController
) -> None:
    root.revoke_controller(region.name)
    region.receive_from(root)
    restored = choose_restored_incarnation(region.state.get_own_incarnation(), START_MS, b"")
    root.grant_key(region.name, Ed25519Signer.generate().public_key)
    region.receive_from(root)

    region.start_incarnation(region.state.get_own_incarnation(restored))

    [generation] = root.state.keys.list_generations(region.name)
    assert get_generation(region.identity.incarnation) == generation
    assert has_unrecorded_restore(region.state, region.identity)


def test_restore_record_with_a_malformed_incarnation_is_ignored(
    root: MemoryController, region: MemoryController
) -> None:
    key = rollback_record_key("region-a", region.name)
    region.submit(lambda p: p.write(*key, LogRolledBack(incarnation="1" * 1000), principal="user:x"))
    root.receive_from(region)

    assert root.state.siblings(key)
    assert get_latest_record(root.state, "region-a") is None


def test_a_restored_placeholder_starts_at_its_restore() -> None:
    restored = choose_restored_incarnation(get_waiting_incarnation(FIRST_INCARNATION), START_MS, b"")
    assert get_start_time_ms(restored) == START_MS
