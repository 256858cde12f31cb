"""Attention kinds that are based on a controller's local observations, and the probes that detect them."""
