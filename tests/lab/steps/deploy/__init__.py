"""The site and the steps of `deploy`."""
