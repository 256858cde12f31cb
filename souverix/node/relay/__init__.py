"""The relay: carries the streams of a site's nodes, and stores their reports while the controller is away."""
