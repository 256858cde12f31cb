"""Rollout strategies, gates, user actions and jobs. This package performs no I/O."""
