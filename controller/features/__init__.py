"""One package for each feature, with its API, its reconcilers and the logic that only it needs."""
