"""The effective sync mode of a controller whose first sync is manual."""

from unittest import mock

import pytest

from controller.config.sections import ParentSection, SyncSection
from controller.sync.strategy import get_effective_sync_strategy
from souverix.v1.authority_pb2 import SYNC_MODE_CONTINUOUS, SYNC_MODE_MANUAL, SYNC_MODE_PERIODIC, AuthorityRecord

JOINED = AuthorityRecord(controller="zone-control", sync={"mode": SYNC_MODE_CONTINUOUS})


@pytest.mark.parametrize(
    ("first_sync", "record", "section", "mode"),
    [
        ("automatic", None, None, SYNC_MODE_CONTINUOUS),
        ("manual", None, None, SYNC_MODE_MANUAL),
        ("manual", None, SyncSection("periodic"), SYNC_MODE_MANUAL),
        ("manual", AuthorityRecord(domain="zone"), None, SYNC_MODE_MANUAL),
        ("manual", JOINED, None, SYNC_MODE_CONTINUOUS),
        ("manual", JOINED, SyncSection("periodic"), SYNC_MODE_PERIODIC),
    ],
)
def test_a_manual_first_sync_applies_until_the_record_names_a_controller(
    first_sync: str, record: AuthorityRecord | None, section: SyncSection | None, mode: int
) -> None:
    replica = mock.Mock()
    replica.config.controller.domain, replica.config.sync = "zone", section
    replica.config.parent = ParentSection("global-control", ("hq.example:7443",), first_sync=first_sync)
    replica.state.authority.records = {"zone": record} if record else {}

    assert get_effective_sync_strategy(replica).mode == mode
