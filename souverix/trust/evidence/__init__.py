"""Reads and checks what builders and manufacturers sign. Nodes, controllers and the command line share it."""
