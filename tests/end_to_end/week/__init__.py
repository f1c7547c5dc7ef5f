"""The parts of `test_short_week.py`: its time scale, Prometheus, the pods, and the site that runs them."""
