"""Trace contexts, spans and metrics for all binaries, and their export through OpenTelemetry.

The OpenTelemetry packages are optional, and are imported only if telemetry is enabled.
"""
