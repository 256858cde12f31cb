"""Enrollment: join tokens, the first certificate of a machine, its renewal, and wiping."""
