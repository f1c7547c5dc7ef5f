"""Small real applications, which are filled through their own code, and say themselves which files they need.

They know nothing of GarbageTruck. `application.py` describes how they are run.
"""
