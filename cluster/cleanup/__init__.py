"""Runs cleanups on the leader: the executor, the registry of handlers, and the leader's side of workers.

`executor.py` picks the due resources, `pipeline.py` takes their attempts through the steps in groups, and `attempt.py`
decides what each answer means.

Terms:

- The *ledger* is the interface through which the executor reads the state and proposes operations.
- A *slot* is the permission to run one attempt.
- A *pace* is the measured speed of a handler or worker, which earns it more attempts.
"""
