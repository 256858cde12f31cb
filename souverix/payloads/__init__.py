"""Payloads: the content of artifacts, as files. Controllers, relays and agents use the same code.

`files` stores them, `download` gets one from a server, `limited_link` keeps this to the limits of a link, and
`transfers` fetches each one once for all who ask. `deltas` offers and caches the differences between releases,
`rebuilding` turns them into payloads, and `delta_codec` is the process that computes for both.
"""
