"""Payloads: artifact content stored as files. Controllers, relays and agents share this code.

- `files` stores payloads on disk.
- `download` fetches a payload from a server, and `limited_link` applies uplink limits.
- `transfers` shares one upstream download among all concurrent readers.
- `deltas` creates and caches binary deltas between releases, and `rebuilding` reconstructs payloads from them. Both run
  `delta_codec` as a subprocess.
"""
