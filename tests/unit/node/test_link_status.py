"""The agent's link status over time."""

from souverix.node.link.dialling import DialPlan
from souverix.node.link.effects import LinkClosed
from souverix.node.link.link import Link
from souverix.node.link.link_states import LinkTrigger
from souverix.node.link.link_status import SCHEDULE_GRACE_S, LinkWatch


def test_outage_is_measured_from_disconnection_and_shows_the_last_cause() -> None:
    watch = LinkWatch(Link(DialPlan(["a:1"], lambda: 0.0), None, 5.0), 0.0)
    watch.record_close(LinkClosed("a:1", LinkTrigger.SILENCE, "silent", was_established=True), 100.0)
    watch.record_close(LinkClosed("a:1", LinkTrigger.STREAM_ENDED, "refused", was_established=False), 130.0)
    assert watch.status(145.0) == (False, "disconnected for 45s: refused")


def test_scheduled_link_is_healthy_until_the_next_connection_is_overdue() -> None:
    plan = DialPlan(["a:1"], lambda: 0.0)
    link = Link(plan, None, 5.0)
    watch = LinkWatch(link, 0.0)
    plan.pause_until(700.0)
    watch.record_close(LinkClosed("a:1", LinkTrigger.SCHEDULED_DISCONNECT, "", was_established=True), 100.0)
    assert watch.status(100.0) == (True, "idle; next scheduled connection in 10m")
    link.tick(700.0)
    assert watch.status(701.0).is_healthy
    overdue = watch.status(700.0 + SCHEDULE_GRACE_S)
    assert overdue == (False, "disconnected for 10s: a:1 has not responded yet")
