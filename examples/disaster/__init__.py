"""`make disaster` runs the steps of docs/disaster-recovery.md."""
