"""What the results of health checks and monitors mean: their `verdict`, `monitors`, and `trials`."""
