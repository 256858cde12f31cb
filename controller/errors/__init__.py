"""Client-facing exceptions and their gRPC status codes."""
