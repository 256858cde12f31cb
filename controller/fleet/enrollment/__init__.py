"""Machine enrollment: join tokens, enrollment stages and join decisions. Performs no I/O."""
