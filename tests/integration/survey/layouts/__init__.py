"""The ways in which applications name their files, as tables of templates from which places are drawn with their truth.

`model.py` says how to read a table. `well_known.py` has real applications, and `hostile.py` has hard cases.
"""
