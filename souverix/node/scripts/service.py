"""Answers one request of the agent in the updater service: `python -P -m souverix.node.scripts.service FILE DIR`.

The arguments are the configuration file and the agent's state directory. The agent is untrusted, so the request can
only select a script and set its parameters. Everything else comes from files that the agent cannot write.
"""

import socket
import sys
from functools import partial
from pathlib import Path

from souverix.inputs.toml import read_toml
from souverix.node.errors import CommandRejected
from souverix.node.scripts.protocol import Operation, Reply, Request
from souverix.node.scripts.sources import ScriptSources
from souverix.node.scripts.supervisor import answer, supervise
from souverix.node.storage.tmpfs import resolve_tmpfs_root
from souverix.node.updates.declaration import get_service_directory, read_service_settings

#: What the agent's unit can write in addition to its state directory (deploy/systemd/souverix-node.service).
_SANDBOX_DIRECTORIES = ("/dev", "/etc/souverix/tls", "/proc", "/run", "/sys")


def load_sources(settings_file: Path, state_dir: Path) -> ScriptSources:
    """Returns the scripts that the configuration file allows the updater service to run. Raises ValueError."""
    settings = read_service_settings(settings_file)
    # The agent renews its certificate, so it can write the directories of its TLS files.
    tls = read_toml(settings_file).get("tls") or {}
    tls_directories = [Path(str(file)).parent for file in tls.values()] if isinstance(tls, dict) else [Path(str(tls))]
    secrets_directory = resolve_tmpfs_root(state_dir, settings.secrets_directory)
    agent_directories = (state_dir, secrets_directory, *tls_directories, *map(Path, _SANDBOX_DIRECTORIES))
    return ScriptSources(settings, get_service_directory(state_dir), agent_directories)


def _handle(settings_file: Path, state_dir: Path, request: Request, channel: socket.socket) -> Reply | None:
    try:
        sources = load_sources(settings_file, state_dir)
    except ValueError as error:
        return Reply(rejection=f"the updater service cannot read its configuration: {error}")
    if request.operation is Operation.LIST:
        return sources.list_scripts()
    try:
        script, invocation = sources.prepare(request)
    except CommandRejected as rejection:
        return Reply(rejection=str(rejection))
    return supervise(invocation, channel) if request.operation is Operation.RUN else Reply(scripts=(script,))


if __name__ == "__main__":
    answer(Request, partial(_handle, Path(sys.argv[1]), Path(sys.argv[2])))
