"""The controller, which runs the control plane of one domain."""
