import pytest

from controller.fleet.drift_waivers import (
    MAX_WAIVER_DAYS,
    MAX_WAIVERS,
    Waivers,
    check_waiver,
    with_waiver,
    without_waiver,
)
from federation.errors import InvalidWrite, NotFound, WrongState
from souverix.internal.v1 import records_pb2
from souverix.v1 import drift_pb2

NOW_MS = 1_700_000_000_000
DAY_MS = 86_400_000


def waiver(field: str, expire_ms: int = NOW_MS + DAY_MS, any_value: bool = True) -> drift_pb2.DriftWaiver:
    waiver = drift_pb2.DriftWaiver(field=field, reason="r", any_value=any_value)
    waiver.expire_time.FromMilliseconds(expire_ms)
    return waiver


def drift_waivers(*waivers: drift_pb2.DriftWaiver) -> records_pb2.DriftWaivers:
    return records_pb2.DriftWaivers(waivers=waivers)


@pytest.mark.parametrize(
    "field",
    [
        "components.app.target_version",
        "policy_version",
        "components.app.configuration",
        "components.app.configuration.stir.mode",
    ],
)
def test_drift_fields_can_be_waived(field: str) -> None:
    check_waiver(field, "r", NOW_MS + 1, NOW_MS)
    check_waiver(field, "r", NOW_MS + MAX_WAIVER_DAYS * DAY_MS, NOW_MS)


@pytest.mark.parametrize(
    ("field", "reason", "expire_ms", "named"),
    [
        ("", "r", NOW_MS + 1, "field"),
        ("target_version", "r", NOW_MS + 1, "field"),
        ("stir.mode", "r", NOW_MS + 1, "field"),
        ("components.app.target_version", "", NOW_MS + 1, "reason"),
        ("components.app.target_version", "r", None, "expire_time"),
        ("components.app.target_version", "r", NOW_MS, "expire_time"),
        ("components.app.target_version", "r", NOW_MS + MAX_WAIVER_DAYS * DAY_MS + 1, "expire_time"),
    ],
)
def test_invalid_waiver_is_rejected(field: str, reason: str, expire_ms: int | None, named: str) -> None:
    with pytest.raises(InvalidWrite) as exc_info:
        check_waiver(field, reason, expire_ms, NOW_MS)
    assert exc_info.value.metadata["field"] == named


def test_object_waiver_covers_nested_fields_but_not_siblings() -> None:
    waivers = Waivers(drift_waivers(waiver("components.app.configuration.a")), NOW_MS)
    assert waivers.find_matching("components.app.configuration.a", 1.0) is not None
    assert waivers.find_matching("components.app.configuration.a.b", 1.0) is not None
    assert waivers.find_matching("components.app.configuration.ab", 1.0) is None
    assert waivers.find_matching("components.app.target_version", "1") is None


def test_waiver_ends_at_its_expiry_time() -> None:
    held = drift_waivers(waiver("components.app.target_version", NOW_MS + 5))
    assert Waivers(held, NOW_MS + 4).find_matching("components.app.target_version", "1") is not None
    assert Waivers(held, NOW_MS + 5).find_matching("components.app.target_version", "1") is None
    assert Waivers(None, NOW_MS).active() == []


def test_waiver_accepts_the_current_value() -> None:
    standing = {"components.app.configuration.a": 2.0, "components.app.configuration.gone": None}
    held = with_waiver(None, waiver("components.app.configuration.a", any_value=False), standing, NOW_MS)
    assert held.waivers[0].accepted_value.number_value == 2
    assert held.waivers[0].time.ToMilliseconds() == NOW_MS
    held = with_waiver(held, waiver("components.app.configuration.gone", any_value=False), standing, NOW_MS)
    accepted = Waivers(held, NOW_MS)
    assert accepted.find_matching("components.app.configuration.gone", None) is not None
    assert accepted.find_matching("components.app.configuration.gone", 1.0) is None
    assert accepted.find_matching("components.app.configuration.a", "2") is not None


def test_field_without_drift_can_be_waived_only_for_any_value() -> None:
    with pytest.raises(WrongState, match=r"configuration\.a"):
        with_waiver(
            None,
            waiver("components.app.target_version", any_value=False),
            {"components.app.configuration.a": 1.0},
            NOW_MS,
        )
    assert with_waiver(None, waiver("components.app.target_version"), {}, NOW_MS).waivers[0].any_value


def test_new_waiver_replaces_the_one_for_its_field_and_prunes_expired_ones() -> None:
    held = drift_waivers(waiver("components.app.target_version"), waiver("components.app.configuration.old", NOW_MS))
    again = waiver("components.app.target_version", NOW_MS + 2 * DAY_MS)
    (only,) = with_waiver(held, again, {}, NOW_MS).waivers
    assert only.expire_time == again.expire_time


def test_waivers_per_node_are_limited() -> None:
    held = drift_waivers(*(waiver(f"components.app.configuration.f{n}") for n in range(MAX_WAIVERS)))
    with pytest.raises(WrongState, match="revoke a waiver"):
        with_waiver(held, waiver("components.app.target_version"), {}, NOW_MS)
    assert len(with_waiver(held, waiver("components.app.configuration.f1"), {}, NOW_MS).waivers) == MAX_WAIVERS


def test_waiver_is_revoked_by_field() -> None:
    held = drift_waivers(waiver("components.app.target_version"), waiver("components.app.configuration.a"))
    assert [w.field for w in without_waiver(held, "components.app.target_version", NOW_MS).waivers] == [
        "components.app.configuration.a"
    ]
    with pytest.raises(NotFound, match=r"target_version, components\.app\.configuration\.a"):
        without_waiver(held, "components.app.configuration.b", NOW_MS)
