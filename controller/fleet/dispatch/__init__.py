"""Offers and withdraws changes, as the gate (`controller/fleet/gate/`) decides.

- `desired_state` builds what a node is sent, and `deliverer` schedules its commands.
- `permits` admits a disruption in a redundancy group.
- `tracking` advances a step through its states, and withdraws one that must wait.
"""
