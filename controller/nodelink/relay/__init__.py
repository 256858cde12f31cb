"""The streams of relays, each of which carries the frames of many nodes."""
