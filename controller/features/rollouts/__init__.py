"""Rollouts: staged changes of many nodes."""
