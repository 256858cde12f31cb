"""What a session needs on a link that may be far or thin: packets, heartbeats, and the clock of the peer."""
