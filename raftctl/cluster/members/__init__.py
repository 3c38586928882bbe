"""How a node gets its cluster, and how members join and leave (P7).

- `bootstrap`, `formation`: forming a cluster, or joining the configured one
- `membership`: additions, replacements and removals
- `merge`: moving a running node to another cluster
"""
