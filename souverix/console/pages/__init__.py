"""Console pages, and the components that they share."""
