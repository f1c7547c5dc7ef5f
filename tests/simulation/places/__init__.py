"""A simulation of one place, in which an application races the cluster's deletions (I19).

The machine, the executor, the surveyor, the gate and the rounds are the product's. The log, the bucket, the databases
and time are simulated. `run.py` plays one seed, `oracle.py` judges it, and `mutants.py` shows that the oracle can tell.
"""
