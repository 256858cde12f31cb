"""Lists a node's logs and builds the command that prints one. Only numeric query fields become command arguments.

Container logs are read from the journal, because podman cannot run inside the agent's systemd sandbox.
"""

from contextlib import suppress
from pathlib import Path

from grpc import StatusCode

from souverix.node.settings import Settings
from souverix.node.updates.declaration import UpdaterServiceSettings
from souverix.node.updates.installation import Installation
from souverix.tunnels.frames import TunnelError
from souverix.v1.tunnel_pb2 import TunnelRequest

OWN_LOG = "souverix"
"""The name of the combined log of the agent, relay and updater service."""

_OWN_UNITS = ("souverix-node", "souverix-relay", "souverix-updates")
_CONTAINER_PREFIX, _PROJECT_PREFIX = "container:", "compose:"


def build_log_command(settings: Settings, request: TunnelRequest) -> list[str]:
    """Returns the command that prints the requested log. Blocks on disk I/O. Raises `TunnelError`, `OSError`."""
    query, tunnels = request.logs, settings.tunnels
    has_defaults = request.role_checked if tunnels.default_logs is None else tunnels.default_logs
    sources = (_get_default_sources(settings) if has_defaults else {}) | tunnels.logs
    name = query.component or OWN_LOG
    if name not in sources and tunnels.default_logs is None and not request.role_checked:
        raise TunnelError(
            f"default logs are disabled on {settings.node} because RBAC is not enforced; enable RBAC "
            "or set `tunnels.default_logs = true` on the node; available logs: "
            f"{', '.join(sorted(sources)) or 'none'}",
            StatusCode.FAILED_PRECONDITION,
        )
    if name not in sources:
        raise TunnelError(
            f"{settings.node} has no log {name!r}; add it to `tunnels.logs` on the node; available "
            f"logs: {', '.join(sorted(sources)) or 'none'}",
            StatusCode.NOT_FOUND,
        )
    source, lines = sources[name], str(query.tail_lines) if query.HasField("tail_lines") else ""
    if source.startswith("/"):
        if query.HasField("start_time"):
            raise TunnelError(
                f"log {name} on {settings.node} is a plain file and cannot be filtered by time; "
                "request a number of lines instead",
                StatusCode.INVALID_ARGUMENT,
            )
        return ["tail", "-n", lines or "+1", *["-F"] * query.follow, source]
    command = ["journalctl", "--no-pager", "--all", "--output=short-iso"]
    command += [f"--lines={lines}" if lines else "--no-tail", *["--follow"] * query.follow]
    if query.HasField("start_time"):
        command.append(f"--since=@{max(query.start_time.seconds, 0)}")
    if source.startswith(_CONTAINER_PREFIX):
        return [*command, f"CONTAINER_NAME={source.removeprefix(_CONTAINER_PREFIX)}"]
    if not source.startswith(_PROJECT_PREFIX):
        return [*command, *(f"--unit={unit}" for unit in source.split())]
    if containers := _list_project_containers(Path(source.removeprefix(_PROJECT_PREFIX))):
        return [*command, *(f"CONTAINER_NAME={container}" for container in containers)]
    raise TunnelError(f"{name} has not started any containers on {settings.node}", StatusCode.NOT_FOUND)


def _get_default_sources(settings: Settings) -> dict[str, str]:
    components = dict(settings.components)
    service_settings = UpdaterServiceSettings(components=settings.components, applications=settings.applications)
    for name in settings.applications.list_added():
        installation = Installation(name, service_settings)
        with suppress(OSError, ValueError):  # The component's status reports this error.
            components.setdefault(name, installation.settings(installation.read().current))
    sources = {OWN_LOG: " ".join(_OWN_UNITS)} | {log: log for log in settings.logs}
    for name, component in components.items():
        match component.updater, component.environment:
            case "systemd", {"UNIT": unit} if unit.strip() and "/" not in unit:
                sources[name] = unit
            case "podman", {"NAME": container}:
                sources[name] = _CONTAINER_PREFIX + container
            case "compose", {"DIRECTORY": directory}:
                sources[name] = _PROJECT_PREFIX + directory
    return sources


def _list_project_containers(directory: Path) -> list[str]:
    """Returns the container names that the `compose` updater recorded. The journal does not know their project."""
    try:
        return (directory / ".containers").read_text(errors="replace").split()
    except FileNotFoundError:
        return []
