"""Exceptions that are reported to clients, and the gRPC status of each."""
