"""Who may do what: grants, certificates and their issuing, and a node's guard. `api/rights.py` applies them."""
