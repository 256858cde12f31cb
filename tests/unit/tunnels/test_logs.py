"""Log sources that a node exposes through tunnels."""

from pathlib import Path

import pytest

from souverix.node.settings import parse_settings
from souverix.node.tunnels.log_sources import build_log_command
from souverix.node.updates.declaration import UpdaterServiceSettings
from souverix.node.updates.installation import Installation, ReleaseSetup, ReleaseSetups
from souverix.tunnels.frames import TunnelError
from souverix.v1.tunnel_pb2 import TunnelRequest

COMPONENTS = {
    "web": {"updater": "systemd", "environment": {"UNIT": "nginx.service"}},
    "db": {"updater": "systemd", "environment": {"UNIT": "db.service"}},
    "box": {"updater": "podman", "environment": {"NAME": "box-1"}},
}


@pytest.mark.parametrize(
    ("name", "argument"),
    [
        ("", "--unit=souverix-node"),
        ("web", "--unit=nginx.service"),
        ("box", "CONTAINER_NAME=box-1"),
        ("added", "--unit=redis.service"),
        ("db", "/var/log/db"),
        ("cron", "--unit=cron"),
    ],
)
def test_components_and_applications_have_logs(tmp_path: Path, name: str, argument: str) -> None:
    settings = parse_settings(
        components=COMPONENTS,
        logs=["cron"],
        applications={"directory": str(tmp_path)},
        tunnels={"logs": {"db": "/var/log/db"}},
    )
    setup = ReleaseSetup(updater="systemd", environment={"UNIT": "redis.service"})
    Installation("added", UpdaterServiceSettings(applications=settings.applications)).write(
        ReleaseSetups(current=setup)
    )
    assert argument in build_log_command(settings, TunnelRequest(logs={"component": name}, role_checked=True))


def test_compose_log_covers_the_recorded_containers(tmp_path: Path) -> None:
    shop = {"updater": "compose", "environment": {"DIRECTORY": str(tmp_path)}}
    settings = parse_settings(components={"shop": shop})
    request = TunnelRequest(logs={"component": "shop"}, role_checked=True)
    with pytest.raises(TunnelError, match="has not started any containers"):
        build_log_command(settings, request)
    tmp_path.joinpath(".containers").write_text("web\ndb\n")
    assert build_log_command(settings, request)[-2:] == ["CONTAINER_NAME=web", "CONTAINER_NAME=db"]


def test_owner_can_disable_the_default_logs() -> None:
    settings = parse_settings(components=COMPONENTS, logs=["cron"], tunnels={"default_logs": False})
    with pytest.raises(TunnelError, match="available logs: none"):
        build_log_command(settings, TunnelRequest(logs={"component": "web"}, role_checked=True))


def test_without_rbac_logs_must_be_enabled_by_the_owner() -> None:
    request = TunnelRequest(logs={"component": "web"})
    with pytest.raises(TunnelError, match="because RBAC is not enforced"):
        build_log_command(parse_settings(components=COMPONENTS), request)
    for tunnels in ({"default_logs": True}, {"logs": {"web": "nginx.service"}}):
        settings = parse_settings(components=COMPONENTS, tunnels=tunnels)
        assert "--unit=nginx.service" in build_log_command(settings, request)
