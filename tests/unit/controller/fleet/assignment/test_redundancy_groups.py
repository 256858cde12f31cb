"""A change waits for the partners that cannot take over the working components that it touches."""

import pytest

from controller.fleet.assignment.redundancy_groups import Member, MemberFacts, Touched, find_unavailability
from souverix.v1 import node_pb2

OK, FAILED, UNKNOWN = node_pb2.RUNTIME_HEALTH_OK, node_pb2.RUNTIME_HEALTH_FAILED, node_pb2.RUNTIME_HEALTH_UNKNOWN
SIP, EXPORTER, WHOLE_NODE = ["sip"], ["exporter"], None


def build_member(sip: int = OK, exporter: int = OK, **flags: bool) -> Member:
    healths, has_failed = (("exporter", exporter), ("sip", sip)), FAILED in (sip, exporter)
    defaults = dict.fromkeys(("is_out_of_service", "is_changing", "is_draining", "has_broken_step"), False)
    defaults.update(has_reported=True, is_connected=True, has_failed=has_failed, has_serving_health=not has_failed)
    return Member(find_unavailability(MemberFacts(**defaults | flags, component_healths=healths)), healths)


MEMBERS = {
    "healthy": build_member(),
    "offline": build_member(is_connected=False),
    "changing": build_member(is_changing=True),
    "no exporter": build_member(exporter=FAILED),
    "stuck exporter": build_member(exporter=FAILED, has_broken_step=True),
    "in repair": build_member(exporter=FAILED, is_changing=True),
    "no sip": build_member(sip=FAILED),
    "unknown sip": build_member(sip=UNKNOWN, exporter=FAILED),
    "down": build_member(FAILED, FAILED),
    "failed host": build_member(has_failed=True),
    "opaque failure": build_member(UNKNOWN, UNKNOWN, has_failed=True),
}


@pytest.mark.parametrize(
    ("own", "touched", "partner", "waits"),
    [
        # Repairs.
        ("no exporter", EXPORTER, "offline", False),
        ("no exporter", EXPORTER, "changing", False),
        ("no exporter", EXPORTER, "in repair", True),
        ("down", WHOLE_NODE, "offline", False),
        ("down", WHOLE_NODE, "in repair", True),
        ("opaque failure", SIP, "offline", False),
        # Changes that can interrupt a working component.
        ("no exporter", SIP, "offline", True),
        ("stuck exporter", SIP, "offline", True),
        ("unknown sip", SIP, "offline", True),
        ("no exporter", [*SIP, *EXPORTER], "offline", True),
        ("no exporter", WHOLE_NODE, "offline", True),
        ("no exporter", ["document"], "offline", True),
        ("no exporter", SIP, "changing", True),
        ("no exporter", SIP, "in repair", True),
        ("no exporter", SIP, "no sip", True),
        ("no exporter", SIP, "unknown sip", True),
        ("unknown sip", SIP, "no sip", True),
        ("no exporter", SIP, "healthy", False),
        ("no exporter", SIP, "no exporter", False),
        ("no exporter", WHOLE_NODE, "no exporter", False),
        ("healthy", SIP, "no exporter", False),
        ("healthy", EXPORTER, "no exporter", True),
        ("healthy", WHOLE_NODE, "no exporter", True),
        ("healthy", SIP, "failed host", True),
        ("failed host", SIP, "failed host", False),
        # Nothing is interrupted.
        ("healthy", [], "offline", False),
        ("offline", SIP, "offline", False),
    ],
)
def test_a_change_waits_for_a_partner_that_cannot_take_over(
    own: str, touched: Touched, partner: str, waits: bool
) -> None:
    assert MEMBERS[own].waits_for(MEMBERS[partner], touched) is waits


@pytest.mark.parametrize("health", [OK, FAILED, UNKNOWN])
@pytest.mark.parametrize("flags", [{}, {"has_failed": True}, {"has_serving_health": False}])
def test_a_change_that_may_start_is_not_withdrawn_because_it_has_started(health: int, flags: dict[str, bool]) -> None:
    idle, changing = (build_member(health, **flags, is_changing=is_changing) for is_changing in (False, True))
    for partner in (*MEMBERS.values(), idle):
        assert changing.waits_for(partner, SIP) is idle.waits_for(partner, SIP)


def test_the_reason_names_the_failed_components() -> None:
    why = MEMBERS["no sip"].why
    assert why is not None
    assert why.reason == "is not healthy (sip failed)"
