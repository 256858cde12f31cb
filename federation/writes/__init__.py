"""How events are made and received: proposals, receipt, transfers and repair."""
