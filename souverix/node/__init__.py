"""The reference node agent. It keeps one stream to its controller, and keeps its state across outages.

The agent knows only the protocol (`proto/`). It must never import the controller or the federation.
"""
