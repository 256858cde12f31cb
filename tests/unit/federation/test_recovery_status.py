"""The phases of a recovery, and what each forbids."""

from functools import partial

import pytest

from controller.fleet import recovery
from federation.errors import InRecoveryMode
from federation.state.recovery import FORBIDDEN_AT_START, FORBIDDEN_BY_PHASE, Action, Phase, RecoveryStatus
from tests.support.fakes.memory_controller import MemoryController, child_controller, root_controller


def get_status(controller: MemoryController) -> RecoveryStatus:
    return RecoveryStatus(controller.state, controller.identity)


@pytest.mark.parametrize(
    ("has_parent", "has_child", "phase"),
    [
        (False, False, Phase.LONE_ROOT_UNCONFIRMED),
        (False, True, Phase.ROOT_UNCONFIRMED),
        (True, False, Phase.LEAF_CATCHING_UP),
        (True, True, Phase.REGION_CATCHING_UP),
    ],
)
def test_a_recovery_lasts_from_the_restore_until_its_confirmation(
    has_parent: bool, has_child: bool, phase: Phase
) -> None:
    controller = root_controller()
    if has_parent:
        controller = child_controller(controller, "region-control", "region")
    if has_child:
        child_controller(controller, "zone-control", "zone")
    assert get_status(controller).phase is Phase.INTACT

    controller.continue_after_incarnation(controller.identity.incarnation)
    assert get_status(controller).phase is phase, "the phase starts before the restore is recorded"
    controller.submit(recovery.record_restore)
    assert get_status(controller).phase is phase
    assert get_status(controller).is_recovery_mode == has_child

    controller.submit(lambda p: recovery.confirm(partial(p.write, principal="user:test"), p, replace_key=False))
    assert get_status(controller).phase is Phase.RECOVERED

    controller.continue_after_incarnation(controller.identity.incarnation)
    assert get_status(controller).phase is phase, "a confirmation covers only one restore"


def test_the_tables_cover_every_phase_and_action() -> None:
    assert FORBIDDEN_BY_PHASE.keys() == set(Phase)
    assert set(Action).difference(*FORBIDDEN_BY_PHASE.values()) == FORBIDDEN_AT_START


def test_a_forbidden_action_is_named_in_the_error() -> None:
    root = root_controller()
    child_controller(root, "zone-control", "zone")
    get_status(root).require(Action.ADMIT_CONTROLLER)
    root.continue_after_incarnation(root.identity.incarnation)

    with pytest.raises(InRecoveryMode, match=r"global-control is in recovery mode .* cannot admit controllers"):
        get_status(root).require(Action.ADMIT_CONTROLLER)


def test_only_the_actions_that_wait_for_the_parent_start_its_timeout() -> None:
    root, calls = root_controller(), []

    def has_waited_for_parent() -> bool:
        calls.append(True)
        return False

    status = RecoveryStatus(root.state, root.identity, has_waited_for_parent)

    assert {action for action in Action if status.forbids(action)} == FORBIDDEN_AT_START
    assert len(calls) == len(FORBIDDEN_AT_START)
