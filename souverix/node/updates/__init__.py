"""Updates the components of a node, in a process of its own.

The process calls the components' updaters (docs/use/applications.md). It needs the rights to install; the agent
does not. After any restart it continues the update. As a service of its own, it also goes on while the agent is
restarted.

Both know each other only by the files in `records`. This package must not import gRPC, protobuf or asyncio: they would
triple the process's memory.
"""
