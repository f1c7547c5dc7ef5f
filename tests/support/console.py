"""Hostile names, and a token for each role, for the tests of the console."""

from garbagetruck.cluster.access.grants import new_token, token_proof

MARKUP = "\"'><marquee onstart=alert(1)>{{7*7}}&amp;"
HOSTILE = (MARKUP, "\u202egpj.exe שלום", "é" * 512, "../a//b/.", " a%2Fb+c?d#e\\%25 ")

SCOPES = {
    "admin": 'namespaces = ["*"]\ncleanups = ["*"]\nholders = ["*"]',
    "operator": 'namespaces = ["default"]\nresources = ["uploads/"]',
    "viewer": 'namespaces = ["*"]',
    "monitor": 'namespaces = ["*"]',
}
TOKENS = {role: new_token() for role in SCOPES}
GRANTS = "\n".join(
    f'[{role}]\nrole = "{role}"\nproofs = ["{token_proof(TOKENS[role])}"]\n{scope}' for role, scope in SCOPES.items()
)
