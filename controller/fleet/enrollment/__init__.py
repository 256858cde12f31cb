"""Machine enrollment: join tokens, enrollment stages and admission decisions. Performs no I/O."""
