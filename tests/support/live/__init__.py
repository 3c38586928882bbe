"""Real daemons and event loops, and the networks, disks and applications around them."""
