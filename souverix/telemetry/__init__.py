"""Telemetry for all programs of the project: trace contexts, spans, metrics, and their export to OpenTelemetry.

It imports no other package of the project. While telemetry is off, no OpenTelemetry package is imported, and none needs
to be installed.
"""
