"""The updater service: a separate process that updates a node's components.

The service runs each component's updater (docs/use/applications.md), so it needs permission to install software, while
the agent does not. It resumes an interrupted update after any restart. When installed as its own system service, it
also keeps running while the agent restarts.

The agent and the service communicate through files (see `records`), except about scripts (see `script_socket`). This
package must not import gRPC, protobuf or asyncio, which would triple the memory use of the process.
"""
