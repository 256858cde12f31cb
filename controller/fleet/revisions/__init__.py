"""Policy revisions: immutable snapshots, their order, approvals, and the marks that control their rollouts.

Start at `history.py`, which reads these facts. `edits.py` and `rollout/controls.py` write them.
"""
