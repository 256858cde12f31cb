"""The reference node agent. It maintains a single stream to its controller and persists its state across outages.

The agent depends only on the protocol (`proto/`). It must never import `controller` or `federation`.
"""
