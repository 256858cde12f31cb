"""Agent sessions: authentication, backlog replay and live traffic."""
