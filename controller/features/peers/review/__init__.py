"""Describes a bundle before it takes effect, and pauses the rollouts that it would start."""
