"""Policy revisions: immutable snapshots, their order, approvals, and the decisions that control their rollouts.

Start with `history.py`, which reads these records. `edits.py` and `../rollouts/controls.py` write them.
"""
