"""The leader's side of workers: external programs that connect to the cluster and carry out cleanups for it.

`handler.py` derives targets, `roster.py` tracks the connected workers and their tasks, `assignment.py` turns one
attempt into tasks, and `dispatch.py` matches waiting cleanups with workers. Workers and tasks exist only in the
leader's memory, while claims and reports are durable. `absences.py` records in the log which hosts have no worker, and
discards their resources. `inherited.py` handles the results of tasks that an earlier leader assigned.

Terms:

- The *roster* is the list of the workers that are connected to the leader.
- A *task* is one request to one of them.
"""
