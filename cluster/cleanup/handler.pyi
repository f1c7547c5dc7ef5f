# For type checkers of plug-ins, which do not read `garbagetruck/moved.py`.
from garbagetruck.cluster.handlers.interface import *  # noqa: F403
