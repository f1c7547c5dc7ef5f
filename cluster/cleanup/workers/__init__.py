"""The leader's side of workers: programs that dial in, and delete what the leader tells them to.

`handler.py` names targets, `roster.py` holds the connected workers and their tasks, `assignment.py` turns one attempt
into tasks, and `dispatch.py` matches waiting cleanups with workers. All of it is in the leader's memory: only claims
and reports are durable. `inherited.py` takes the answers to the tasks of earlier leaders.
"""
