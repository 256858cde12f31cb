"""Shared RPC infrastructure: listeners, request validation, pagination, watches and writes."""
