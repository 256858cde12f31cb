"""Everything that Souverix ships besides the controller and its core.

`v1`, `agent`, `internal` and `etcdrpc` are generated from proto/.
"""
