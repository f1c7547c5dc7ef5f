"""`make disaster` runs the steps of docs/operations/disaster-recovery.md."""
