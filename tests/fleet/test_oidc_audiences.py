"""Tests the warning about controllers that accept each other's OIDC tokens."""

from tests.fleet.fleet import LOOPBACK, RECONNECT_TIME_S, Controller, Fleet
from tests.support.fakes.memory_channel import PORTS
from tests.support.fakes.tokens import ISSUER, PROVIDER, Provider

KIND = "OIDC_AUDIENCE_SHARED"


def set_audience(fleet: Fleet, audience: str, *controllers: Controller) -> None:
    keys = Provider().write(fleet.directory / "jwks.json")
    oidc = {"name": PROVIDER, "issuer": ISSUER, "audience": audience, "jwks": str(keys)}
    for controller in controllers:
        controller.stop()
        controller.configure({"listen.user_address": f"{LOOPBACK}:{next(PORTS)}", "access.oidc": oidc})
        controller.start()
    fleet.advance(seconds=RECONNECT_TIME_S + 30)


def test_shared_audience_is_reported_until_each_controller_has_its_own(fleet: Fleet) -> None:
    root, north, south = fleet.root, fleet.add_controller("north"), fleet.add_controller("south")

    set_audience(fleet, "souverix", root, north, south)
    [item] = root.attention(KIND)
    assert "of global, north, south accept" in item.cause
    [item] = north.attention(KIND)
    assert "of global, north accept" in item.cause

    set_audience(fleet, "souverix-global", root)
    [item] = root.attention(KIND)
    assert (item.domain, "of north, south accept" in item.cause) == ("global", True)

    set_audience(fleet, "souverix-north", north)
    assert not root.attention(KIND)
