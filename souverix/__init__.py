"""The CLI, node agent, console, Python client and the libraries that they share with the controller.

The packages `v1`, `agent`, `internal` and `etcdrpc` are generated from proto/.
"""
