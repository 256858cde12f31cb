"""The node's side of tunnels: log streaming, and forwarding to the ports that the node's owner has configured."""
