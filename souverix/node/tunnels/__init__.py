"""The node's end of tunnels: its logs, and the ports that its owner has named."""
