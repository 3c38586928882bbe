"""When this host may run the resources (P6).

- `role`: coordinates the others, and tells the core whether this host may lead
- `takeover`, `switchover`, `departure`: taking over from another host, and handing over to one
- `maintenance`: `pause` and `resume`
- `handback`: returning the leadership to a host with frozen units
- `duplicate_exchange`, `follower_runs`: what the servers share about their units and their `follower` hook
"""
