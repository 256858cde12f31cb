"""The CLI, node agent, console, Python client and the libraries that they share with the controller.

Programs:

- `cli`: `souverixctl`.
- `node`: the node agent, `souverix-node`.
- `console`: the web console, `souverix-console`.
- `export`: the Kafka exporter, `souverix-export`.
- `fleetsim`: the fleet simulator, `souverix-fleetsim`.

Libraries, besides the single-purpose modules in this directory:

- API access: `client`, `join`.
- Networking: `dial`, `transport`, `tunnels`.
- Security: `trust`, `pkix`, `pkcs11`, `tpm`.
- Files and releases: `formats`, `manifest`, `payloads`, `templates`.
- Program infrastructure: `settings`, `telemetry`, `diagnosis`, `state_machine`.

Generated from proto/:

- `v1`: the public API.
- `agent`: the protocol between agents and controllers. The agent itself is `node`.
- `internal`: events, stored formats and the sync protocol.
- `etcdrpc`: the part of etcd's API that the controller uses.
"""
