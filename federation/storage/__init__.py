"""Persistence for the replicated state: checkpoints and log pruning."""
