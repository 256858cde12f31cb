"""Relay streams, each of which multiplexes the frames of many nodes."""
