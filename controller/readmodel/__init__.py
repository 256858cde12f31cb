"""Read models over all nodes: columns, filters, orderings and totals.

Only `live_columns`, `changes`, `grouping`, `subset` and `store/` do I/O, read clocks or use asyncio. All other modules
are pure.
"""
