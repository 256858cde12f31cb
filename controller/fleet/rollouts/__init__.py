"""Rollouts: strategies, gates, user controls and jobs. Does no I/O."""
