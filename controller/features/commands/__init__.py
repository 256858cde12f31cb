"""Commands that users send to nodes."""

from controller.features.commands.api import CommandService
from controller.features.commands.catalogs import ScriptCatalogs
from controller.rpc.host import Host
from souverix.v1 import command_pb2


def install(host: Host) -> None:
    """Registers CommandService. The commands themselves are delivered over node links."""
    host.serve(command_pb2, CommandService(host.replica), ScriptCatalogs(host.replica, host.blobs))
