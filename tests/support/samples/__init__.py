"""Sample configurations, reports and replies."""
