"""The work behind `garbagetruck init`: the operator's folder, and in it a folder for each machine."""
