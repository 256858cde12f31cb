"""The vertices and declared edges of the fleet graph. Performs no I/O."""
