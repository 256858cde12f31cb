"""Rollouts in a simulated fleet. `docs/develop/simulation.md` lists their invariants, each with its exceptions.

The controllers decide with the product's code (`leaders.py`). People declare things (`people.py`), and nodes carry them
out (`nodes.py`). What they really did is noted outside of all logs (`model.py`), and `checks.py` compares with that.
"""
