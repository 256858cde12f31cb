"""Which logs a node has, and the command that prints one. Of a query, only numbers become arguments.

Containers are read from the journal, because podman cannot run within the limits of the agent's unit.
"""

from __future__ import annotations

import subprocess
from contextlib import suppress

from grpc import StatusCode

from souverix.node.settings import Settings
from souverix.node.updates.declaration import UpdaterServiceSettings
from souverix.node.updates.installation import Installation
from souverix.tunnels.frames import TunnelError
from souverix.v1.tunnel_pb2 import TunnelRequest

OWN_LOG = "souverix"
"""The name of the log of the agent, the relay and the updating process."""

_OWN_UNITS = ("souverix-node", "souverix-relay", "souverix-updates")
_CONTAINER, _PROJECT = "container:", "compose:"


def command_for(settings: Settings, request: TunnelRequest) -> list[str]:
    """Returns the command that prints the requested log. Blocks on the disk. Raises `TunnelError` and `OSError`."""
    query, tunnels = request.logs, settings.tunnels
    has_defaults = request.role_checked if tunnels.default_logs is None else tunnels.default_logs
    sources = (_default_sources(settings) if has_defaults else {}) | tunnels.logs
    name = query.component or OWN_LOG
    if name not in sources and tunnels.default_logs is None and not request.role_checked:
        raise TunnelError(
            f"no controller on the way enforces roles, so {settings.node} shows only the logs in `tunnels.logs`: "
            "enforce roles, or let its owner set `tunnels.default_logs = true`; "
            f"it has: {', '.join(sorted(sources)) or 'none'}",
            StatusCode.FAILED_PRECONDITION,
        )
    if name not in sources:
        raise TunnelError(
            f"{settings.node} has no log {name!r}, but its owner can name one in `tunnels.logs`; "
            f"it has: {', '.join(sorted(sources)) or 'none'}",
            StatusCode.NOT_FOUND,
        )
    source, lines = sources[name], str(query.tail_lines) if query.HasField("tail_lines") else ""
    if source.startswith("/"):
        if query.HasField("start_time"):
            raise TunnelError(
                f"the log {name} of {settings.node} is a file, whose lines have no known time: ask for its last lines",
                StatusCode.INVALID_ARGUMENT,
            )
        return ["tail", "-n", lines or "+1", *["-F"] * query.follow, source]
    command = ["journalctl", "--no-pager", "--all", "--output=short-iso"]
    command += [f"--lines={lines}" if lines else "--no-tail", *["--follow"] * query.follow]
    if query.HasField("start_time"):
        command.append(f"--since=@{max(query.start_time.seconds, 0)}")
    if source.startswith(_CONTAINER):
        return [*command, f"CONTAINER_NAME={source.removeprefix(_CONTAINER)}"]
    if not source.startswith(_PROJECT):
        return [*command, *(f"--unit={unit}" for unit in source.split())]
    if containers := _containers_of(source, list(sources.values())):
        return [*command, *(f"CONTAINER_NAME={each}" for each in containers)]
    raise TunnelError(
        f"the journal of {settings.node} has no container of {name}: they need the logging driver journald",
        StatusCode.NOT_FOUND,
    )


def _default_sources(settings: Settings) -> dict[str, str]:
    components = dict(settings.components)
    declared = UpdaterServiceSettings(
        components=settings.components, applications=settings.applications
    )
    for name in settings.applications.added():
        installation = Installation(name, declared)
        with suppress(OSError, ValueError):  # The component's report tells what is wrong.
            components.setdefault(name, installation.settings(installation.read().current))
    sources = {OWN_LOG: " ".join(_OWN_UNITS)} | {each: each for each in settings.logs}
    for name, component in components.items():
        match component.updater, component.environment:
            case "systemd", {"UNIT": unit} if unit.strip() and "/" not in unit:
                sources[name] = unit
            case "podman", {"NAME": container}:
                sources[name] = _CONTAINER + container
            case "compose", _:
                sources[name] = f"{_PROJECT}souverix-{name}"
    return sources


def _containers_of(project: str, sources: list[str]) -> list[str]:
    """Compose names a container after its project. The name of another project may begin with that of this one."""
    command = ("timeout", "60", "journalctl", "--field=CONTAINER_NAME")
    printed = subprocess.run(command, capture_output=True, check=False).stdout
    others = tuple(f"{each}-" for each in sources if each.startswith(f"{project}-"))
    return [
        name
        for name in sorted(printed.decode(errors="replace").split())
        if (_PROJECT + name).startswith(f"{project}-") and not (_PROJECT + name).startswith(others)
    ]
