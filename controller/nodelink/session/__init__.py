"""The session of one agent: identification, the return after an absence, and live traffic."""
