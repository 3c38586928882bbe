"""What the results of health checks and monitors mean.

- `verdict`, `monitors`, `trials`: when a result counts
- `listeners`: whether a service that fails them is gone
"""
