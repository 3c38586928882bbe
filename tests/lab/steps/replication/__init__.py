"""The site, the databases and the steps of `replication`."""
