"""What follows from findings: attention items with the rollout that fixes them, plans, and the severity limit."""
