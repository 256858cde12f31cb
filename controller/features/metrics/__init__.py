"""Gauges about the fleet and this controller."""
