"""Fleets in which a parent is restored after zones have joined, were retired or were revoked.

`play` runs the scenario, `fleet` runs the product's recovery code, `administrator` makes the decisions, and `checks`
describes the invariants I30 to I33.
"""
