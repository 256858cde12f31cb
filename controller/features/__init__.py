"""Controller features. Each package contains one feature's API, reconcilers and internal logic."""
