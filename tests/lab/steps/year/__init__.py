"""The steps of `year` that run its database. Each takes a `Year`, and leaves the site healthy."""
