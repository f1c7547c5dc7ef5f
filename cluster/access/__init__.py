"""Access control: grants, certificates, and the identification of callers.

`api/rights.py` applies them to calls.
"""
