"""What follows from findings: attention items with the command that fixes them, plans, and the severity limit."""
