"""Destroys a controller's host, and rebuilds the controller from its parent."""

import shutil

from tests.fleet.fleet import Controller, Fleet


def parent_of(zone: Controller) -> Controller:
    assert isinstance(zone.upstream, Controller)
    return zone.upstream


def replacement_token(zone: Controller) -> str:
    return parent_of(zone).create_token("--child", zone.name, "--replace", "--reason", "flood")


def destroy(zone: Controller) -> None:
    zone.stop()
    shutil.rmtree(zone.directory)


def rebuild(fleet: Fleet, zone: Controller) -> str:
    """Rebuilds a zone on an empty host with the same address. Returns what `join` printed."""
    destroy(zone)
    output = zone.install("join", replacement_token(zone)).err
    zone.start()
    fleet.advance(seconds=10)
    return output
