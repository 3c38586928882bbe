"""What to tell operators and their hooks: `alerts`, `events` and `event_names`, and a `history_entry`."""
