"""The parts of `test_restore_drill.py`: the site and its operator, the services, and the checker that judges them."""
